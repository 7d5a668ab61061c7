//! Tests roles, join tokens, root certificates, autolock and access to secrets on real hosts.
//!
//! These tests need root. Each test creates its own cluster.

mod secrets;
mod versions;
pub(crate) mod workers;

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use crate::support::harness::{self, named_by_function};
use crate::support::hosts::{Host, Hosts};
use crate::support::{PROGRAM, docker, text, tools, until};
use secrets::{secret_update_rolls_or_signals, worker_gets_only_needed_keys};
use versions::{
    removed_secret_is_erased_after_a_restart, rollbacks_restore_contents_until_destroyed,
    secret_update_waits_for_its_services, update_resumes_after_a_slot_was_given_up,
};

const TESTS: &[(&str, harness::Test<()>)] = named_by_function![
    roles_change_while_tasks_run,
    demoted_managers_late_writes_are_ignored,
    tokens_rotate_expire_and_run_out,
    root_rotation_waits_for_dead_node,
    custom_and_intermediate_roots_work,
    distrust_locks_out_stolen_node,
    expired_certificates_are_renewed,
    locked_manager_needs_peer_or_key,
    worker_gets_only_needed_keys,
    secret_update_rolls_or_signals,
    secret_update_waits_for_its_services,
    update_resumes_after_a_slot_was_given_up,
    rollbacks_restore_contents_until_destroyed,
    removed_secret_is_erased_after_a_restart,
    keys_avoid_open_dirs_and_core_files,
];

/// The options and image of a service that stops and updates quickly.
const QUICK: &str = "--stop-signal KILL --update-monitor 100ms tools:1";
const SEED: &str = "198.18.106.1:7946";

pub(crate) fn tests() -> Vec<harness::Trial> {
    harness::sharing(TESTS, || Ok(()))
}

/// Creates a cluster whose second and third nodes have these roles, with `web` on each node.
fn create_cluster(roles: [&str; 2]) -> Result<(Hosts, Vec<String>)> {
    let mut hosts = Hosts::create(Path::new(PROGRAM))?;
    hosts.create_cluster_with(roles)?;
    let archive = tools::archive(&hosts.path("tools"), "tools:1", &json!({ "Env": ["PATH=/bin"] }))?;
    hosts.hosts[0].ok(&format!("image load {}", archive.display()))?;
    hosts.hosts[0].ok(&format!("service create --name web --replicas 3 {QUICK} sleep 1000"))?;
    let tasks = hosts.settle("web", 3)?;
    Ok((hosts, tasks))
}

/// Waits until the output of a command contains these words. The command may fail.
fn wait_for_output(host: &Host, line: &str, words: &str) -> Result<String> {
    until(&format!("`shoal {line}` on {} prints `{words}`", host.node.name), || {
        let printed = text(&host.node.command(line)?);
        ensure!(printed.contains(words), "{printed}");
        Ok(printed)
    })
}

fn logs(host: &Host, words: &str) -> Result<()> {
    until(&format!("{} logs `{words}`", host.node.name), || {
        ensure!(host.log().contains(words), "{}", host.log());
        Ok(())
    })
}

fn has_role(hosts: &Hosts, node: &str, role: &str) -> Result<()> {
    let line = format!("node inspect --format {{{{.Spec.Role}}}} {node}");
    hosts.hosts.iter().try_for_each(|host| wait_for_output(host, &line, role).map(drop))
}

fn token(host: &Host, options: &str) -> Result<String> {
    Ok(host.ok(&format!("join-token --quiet {options}"))?.trim().to_owned())
}

/// Tries to join a new host with a token that must be rejected, and returns that host's log.
fn rejected_join(hosts: &mut Hosts, token: &str) -> Result<String> {
    hosts.add(Path::new(PROGRAM))?;
    let mut outsider = hosts.hosts.pop().context("the added host is missing")?;
    outsider.launch(&["--seed", SEED, "--token", token])?;
    let ended = until("the joining daemon exits", || {
        outsider.has_exited()?.then_some(()).context("the daemon is still running")
    });

    let printed = outsider.log();
    let got = identity(&outsider).join("node.crt").exists();
    outsider.remove();
    hosts.unplug(hosts.hosts.len())?;
    ensure!(ended.is_ok() && !got, "{printed}");

    fs::remove_dir_all(&outsider.node.directory)?;
    Ok(printed)
}

fn join(hosts: &mut Hosts, token: &str) -> Result<()> {
    hosts.add(Path::new(PROGRAM))?;
    hosts.hosts.last_mut().context("the added host is missing")?.up(&["--seed", SEED, "--token", token])?;
    hosts.ready()
}

fn identity(host: &Host) -> PathBuf {
    host.node.directory.join("data/identity")
}

/// Waits until OpenSSL verifies each node's certificate against this root.
fn wait_for_root(hosts: &Hosts, root: &str) -> Result<()> {
    fs::write(hosts.path("present.pem"), root)?;
    hosts.hosts.iter().try_for_each(|host| {
        let root = hosts.path("present.pem");
        let leaf = identity(host).join("node.crt");
        let verify = format!("openssl verify -partial_chain -CAfile {} {}", root.display(), leaf.display());
        until("the certificate is signed by the root", || host.shell(&verify).map(drop))
    })
}

fn roles_change_while_tasks_run(_: &mut ()) -> Result<()> {
    let (mut hosts, tasks) = create_cluster(["worker"; 2])?;
    wait_for_output(&hosts.hosts[0], "node demote node1", "the last manager")?;
    wait_for_output(&hosts.hosts[1], "node promote node2", "manager")?;

    has_role(&hosts, "node2", "worker")?;

    hosts.hosts[0].ok("node promote node2")?;
    docker(&hosts.hosts[0].node, &["node", "promote", "node3"])?;
    has_role(&hosts, "node3", "manager")?;
    until("a new manager has the keys", || docker(&hosts.hosts[2].node, &["node", "demote", "node1"]))?;

    has_role(&hosts, "node1", "worker")?;
    logs(&hosts.hosts[1], "no longer a manager")?;
    for line in ["service scale web=1", "join-token", "ca rotate", "node promote node1"] {
        let output = hosts.hosts[0].node.command(line)?;
        ensure!(!output.status.success() && text(&output).contains("manager"), "{line}: {}", text(&output));
    }

    until("the demoted node has deleted its keys", || {
        ensure!(["ca.key", "tokens"].iter().all(|file| !identity(&hosts.hosts[0]).join(file).exists()));
        Ok(())
    })?;

    // Promoted managers can admit nodes, even after a restart.
    hosts.hosts[1].restart(Path::new(PROGRAM))?;

    hosts.ready()?;
    ensure!(hosts.settle("web", 3)? == tasks);
    let token = token(&hosts.hosts[1], "worker")?;
    hosts.add(Path::new(PROGRAM))?;
    hosts.hosts[3].up(&["--seed", "198.18.106.2:7946", "--token", &token])?;
    hosts.ready()?;
    has_role(&hosts, "node4", "worker")
}

fn demoted_managers_late_writes_are_ignored(_: &mut ()) -> Result<()> {
    let (hosts, _) = create_cluster(["manager"; 2])?;
    hosts.hosts[2].run_with(Path::new(PROGRAM), "config create early -", "stays")?;
    hosts.agree()?;
    hosts.set_link(2, "down")?;
    hosts.hosts[0].ok("node demote node3")?;
    hosts.hosts[2].run_with(Path::new(PROGRAM), "config create late -", "goes")?;
    hosts.hosts[2].ok("service scale --detach web=7")?;

    hosts.set_link(2, "up")?;
    has_role(&hosts, "node3", "worker")?;
    wait_for_output(&hosts.hosts[0], "conflicts", "set aside")?;
    wait_for_output(&hosts.hosts[0], "status", "A change to late was discarded [write-discarded]")?;

    hosts.settle("web", 3)?;
    hosts.agree()?;
    let configs = hosts.hosts[1].ok("config ls")?;
    ensure!(configs.contains("early") && !configs.contains("late"), "{configs}");
    Ok(())
}

fn tokens_rotate_expire_and_run_out(_: &mut ()) -> Result<()> {
    let mut hosts = Hosts::create(Path::new(PROGRAM))?;
    hosts.create_cluster_with(["manager", "worker"])?;
    let old = token(&hosts.hosts[0], "worker")?;
    let manager_token = token(&hosts.hosts[0], "manager")?;
    let new = docker(&hosts.hosts[1].node, &["swarm", "join-token", "--rotate", "--quiet", "worker"])?;
    wait_for_output(&hosts.hosts[0], "join-token worker", new.trim())?;
    ensure!(new.trim() != old && token(&hosts.hosts[0], "manager")? == manager_token);

    let brief = token(&hosts.hosts[0], "worker --expires 1ms")?;
    let once = token(&hosts.hosts[0], "worker --uses 1")?;
    join(&mut hosts, &once)?;

    for token in [&old, &brief, &once] {
        let printed = rejected_join(&mut hosts, token)?;
        ensure!(printed.contains("token"), "{printed}");
    }

    logs(&hosts.hosts[0], "198.18.106.5")?;
    join(&mut hosts, new.trim())?;
    has_role(&hosts, "node5", "worker")
}

fn root_rotation_waits_for_dead_node(_: &mut ()) -> Result<()> {
    let (mut hosts, tasks) = create_cluster(["manager", "worker"])?;
    let first = hosts.hosts[0].ok("ca show --pem")?;
    let progress = docker(&hosts.hosts[1].node, &["swarm", "ca", "--rotate"])?;
    let second = docker(&hosts.hosts[0].node, &["swarm", "ca"])?;
    ensure!(second.trim() != first.trim() && progress.contains(second.trim()), "{progress}");

    wait_for_root(&hosts, &second)?;
    ensure!(hosts.settle("web", 3)? == tasks);

    hosts.hosts[2].die();
    wait_for_output(&hosts.hosts[0], "ca show", "down")?;

    let leaf = identity(&hosts.hosts[0]).join("node.crt");
    let before = fs::read(&leaf)?;
    let printed = hosts.hosts[0].ok("ca rotate")?;
    ensure!(printed.contains("2 of 3 nodes") && printed.contains("the old root is trusted"), "{printed}");

    // The rotation must finish even if the manager that started it dies before saving its own new certificate.
    hosts.hosts[0].die();
    fs::write(&leaf, before)?;
    hosts.hosts[2].up(&[])?;
    until("the old root is no longer trusted", || {
        let ca = hosts.hosts[1].get("/shoal/ca")?;
        ensure!(ca["earlier"] == 0, "{ca}");
        Ok(())
    })?;

    hosts.hosts[0].up(&[])?;
    wait_for_root(&hosts, &hosts.hosts[1].ok("ca show --pem")?)?;
    hosts.agree()
}

fn custom_and_intermediate_roots_work(_: &mut ()) -> Result<()> {
    let mut hosts = Hosts::create(Path::new(PROGRAM))?;
    let here = hosts.path("");
    let openssl = |host: &Host, line: &str| host.shell(&format!("cd {} && openssl {line}", here.display()));
    let file = |name: &str| here.join(name).display().to_string();
    openssl(
        &hosts.hosts[0],
        "req -x509 -newkey rsa:2048 -nodes -subj /CN=Ours -days 90 -keyout ours.key -out ours.pem",
    )?;

    hosts.hosts[0].up(&["--ca-cert", &file("ours.pem"), "--ca-key", &file("ours.key")])?;
    for (number, role) in [(1, "manager"), (2, "worker")] {
        let token = token(&hosts.hosts[0], role)?;
        hosts.hosts[number].up(&["--seed", SEED, "--token", &token])?;
    }

    hosts.ready()?;
    wait_for_root(&hosts, &fs::read_to_string(file("ours.pem"))?)?;

    fs::write(file("request.pem"), hosts.hosts[0].ok("ca request")?)?;
    fs::write(file("ca.ext"), "basicConstraints=critical,CA:true\nkeyUsage=keyCertSign\n")?;
    let sign = "x509 -req -in request.pem -CA ours.pem -CAkey ours.key -days 60";
    openssl(&hosts.hosts[0], &format!("{sign} -out leaf.pem"))?;

    openssl(&hosts.hosts[0], &format!("{sign} -extfile ca.ext -out signed.pem"))?;
    wait_for_output(&hosts.hosts[0], &format!("ca rotate --ca-cert {}", file("leaf.pem")), "CA:TRUE")?;
    wait_for_output(&hosts.hosts[1], &format!("ca rotate --ca-cert {}", file("signed.pem")), "3 of 3 nodes")?;

    wait_for_root(&hosts, &fs::read_to_string(file("signed.pem"))?)?;
    let leaf = identity(&hosts.hosts[2]).join("node.crt");
    openssl(&hosts.hosts[0], &format!("verify -CAfile ours.pem -untrusted signed.pem {}", leaf.display()))?;
    hosts.hosts[2].restart(Path::new(PROGRAM))?;
    hosts.agree()
}

fn distrust_locks_out_stolen_node(_: &mut ()) -> Result<()> {
    let (mut hosts, _) = create_cluster(["manager"; 2])?;
    hosts.hosts[0].run_with(Path::new(PROGRAM), "secret create password -", "sesame")?;
    hosts.agree()?;
    let old = token(&hosts.hosts[2], "manager")?;
    let mut stolen = hosts.hosts.remove(2);
    stolen.die();
    let printed = text(&hosts.hosts[0].node.command("node rm --force node3")?);
    ensure!(printed.contains("secrets: password") && printed.contains("--distrust-old"), "{printed}");

    hosts.hosts[0].ok("ca rotate --distrust-old")?;
    hosts.hosts[0].run_with(Path::new(PROGRAM), "secret update --detach password -", "another")?;

    let tried = stolen.up(&[]).and_then(|()| logs(&hosts.hosts[0], "198.18.106.3"));
    let _ = stolen.node.command("service scale --detach web=9");
    let seen = stolen.get("/secrets/password").map(|secret| secret["Version"]["Index"].clone());
    stolen.remove();

    tried?;
    ensure!(seen.ok() != Some(hosts.hosts[0].get("/secrets/password")?["Version"]["Index"].clone()));
    hosts.unplug(2)?;
    fs::remove_dir_all(&stolen.node.directory)?;
    let printed = rejected_join(&mut hosts, &old)?;
    ensure!(printed.contains("token"), "{printed}");

    hosts.settle("web", 3)?;
    Ok(())
}

fn expired_certificates_are_renewed(_: &mut ()) -> Result<()> {
    let (mut hosts, _) = create_cluster(["worker"; 2])?;
    wait_for_output(&hosts.hosts[0], "ca show", "valid for 3 months")?;
    docker(&hosts.hosts[0].node, &["swarm", "update", "--cert-expiry", "10s"])?;
    let mut seen = Vec::new();
    until("the certificate is renewed twice", || {
        seen.push(fs::read(identity(&hosts.hosts[2]).join("node.crt"))?);
        seen.dedup();
        ensure!(seen.len() > 2);
        Ok(())
    })?;

    // Start only the workers, 400 days later.
    let ids = hosts.hosts[0].ok("node ls --quiet")?;

    let later = hosts.path("later");
    let faketime = format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
    let line = format!("LD_PRELOAD={faketime} FAKETIME=+400d FAKETIME_DONT_FAKE_MONOTONIC=1 exec {PROGRAM} \"$@\"");
    fs::write(&later, format!("#!/bin/sh\n{line}\n"))?;
    fs::set_permissions(&later, fs::Permissions::from_mode(0o755))?;
    for host in &mut hosts.hosts {
        host.die();
    }

    let mut wake = |number: usize| {
        hosts.hosts[number].program.clone_from(&later);
        hosts.hosts[number].up(&[])
    };

    wake(1)?;
    wake(2)?;
    until("the workers reconnect", || {
        let status = hosts.hosts[1].get("/shoal/status")?;
        ensure!(status["tasks_running"] == 3 && status["members"][2]["said"]["agrees"] == true, "{status}");
        Ok(())
    })?;

    let ended = fs::read(identity(&hosts.hosts[2]).join("node.crt"))?;
    hosts.hosts[0].program.clone_from(&later);
    hosts.hosts[0].up(&[])?;
    hosts.ready()?;
    ensure!(hosts.hosts[0].ok("node ls --quiet")? == ids);
    until("the manager renews the certificate", || {
        ensure!(fs::read(identity(&hosts.hosts[2]).join("node.crt"))? != ended);
        Ok(())
    })
}

fn locked_manager_needs_peer_or_key(_: &mut ()) -> Result<()> {
    let (mut hosts, _) = create_cluster(["manager", "worker"])?;
    let printed = docker(&hosts.hosts[0].node, &["swarm", "update", "--autolock"])?;
    let key = wait_for_output(&hosts.hosts[1], "unlock-key --quiet", "SWMKEY-1-")?;
    ensure!(printed.contains(key.trim()), "{printed}");
    until("no key is stored unencrypted", || {
        let is_open = |host: &Host| ["node.key", "ca.key", "tokens"].iter().any(|it| identity(host).join(it).exists());
        ensure!(!hosts.hosts[..2].iter().any(is_open));
        Ok(())
    })?;

    hosts.hosts[1].end()?;
    hosts.hosts[1].launch(&[])?;
    hosts.ready()?;

    for host in &mut hosts.hosts {
        host.die();
    }

    for host in &mut hosts.hosts {
        host.launch(&[])?;
    }

    wait_for_output(&hosts.hosts[2], "failover now", "Taking over")?;
    wait_for_output(&hosts.hosts[2], "service ls", "3/3")?;
    wait_for_output(&hosts.hosts[0], "service ls", "unlock")?;
    let info = docker(&hosts.hosts[0].node, &["info", "--format", "{{.Swarm.LocalNodeState}}"])?;
    let wrong = hosts.hosts[0].run_with(Path::new(PROGRAM), "unlock", &format!("SWMKEY-1-{}", "A".repeat(43)));
    ensure!(info.trim() == "locked" && wrong.is_err_and(|error| error.to_string().contains("invalid key")), "{info}");

    let socket = hosts.hosts[0].node.socket();
    hosts.hosts[0].shell(&format!("echo {} | docker -H unix://{} swarm unlock", key.trim(), socket.display()))?;
    hosts.ready()?;

    let second = hosts.hosts[1].ok("unlock-key --rotate --quiet")?;
    let printed = hosts.hosts[1].ok("ca rotate --distrust-old")?;
    let third = hosts.hosts[1].ok("unlock-key --quiet")?;
    ensure!(key != second && second != third && printed.contains(third.trim()), "{printed}");

    hosts.hosts[1].ok("update --autolock=false")?;
    until("the keys are stored unencrypted", || {
        ensure!(hosts.hosts[..2].iter().all(|host| !identity(host).join("locked").exists()));
        Ok(())
    })?;

    for host in &mut hosts.hosts {
        host.die();
    }

    hosts.hosts[0].up(&[])?;
    hosts.hosts[0].ok("service scale --detach web=1")?;
    Ok(())
}

fn keys_avoid_open_dirs_and_core_files(_: &mut ()) -> Result<()> {
    let mut hosts = Hosts::create(Path::new(PROGRAM))?;
    let host = &mut hosts.hosts[0];
    let data = host.node.directory.join("data");
    host.up(&[])?;
    ensure!(fs::metadata(&data)?.mode() & 0o077 == 0);

    let pid = host.pid()?;
    let holds_memory = fs::read_to_string(format!("/proc/{pid}/coredump_filter"))?.trim() != "00000000";
    host.shell(&format!("prlimit --pid {pid} --core=$(ulimit -Hc)"))?;
    ensure!(!(host.abort()? && holds_memory), "a core file was written");

    fs::set_permissions(&data, fs::Permissions::from_mode(0o755))?;
    host.launch(&[])?;
    ensure!(!host.ended()?);

    let fix = host.log().split_once("run: ").map(|(_, command)| command.to_owned());
    host.shell(&fix.with_context(|| host.log())?)?;
    host.up(&[])
}
