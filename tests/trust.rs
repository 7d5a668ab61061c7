//! Whom a shoal trusts, on real hosts: roles, tokens, roots, locked managers, and who can open which secret.
//!
//! Each test has a shoal of its own, and shows what the other side got and what the operator saw. Needs root.

#![expect(clippy::print_stdout, reason = "these tests are their own harness")]

#[path = "support/hosts.rs"]
#[allow(dead_code, reason = "other tests use the rest of it")]
mod hosts;
#[path = "trust/secrets.rs"]
mod secrets;
#[allow(dead_code, reason = "other tests use the rest of it")]
mod support;

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use hosts::{Host, Hosts};
use secrets::{
    a_worker_gets_the_keys_that_it_may_need_and_no_other, other_bytes_of_a_secret_roll_one_service_and_signal_another,
};
use support::harness::{self, named_by_function};
use support::{PROGRAM, docker, text, tools, until};

const TESTS: &[(&str, harness::Test<()>)] = named_by_function![
    roles_change_while_tasks_run_and_the_last_manager_stays,
    what_a_demoted_manager_wrote_behind_a_cut_does_not_count,
    tokens_end_by_rotation_by_time_and_by_use,
    a_rotation_of_the_root_waits_for_a_dead_node_and_restarts_nothing,
    the_root_is_the_operators_own_or_signed_by_an_offline_one,
    after_a_theft_the_old_token_and_the_old_disk_open_nothing,
    certificates_are_renewed_and_a_year_of_sleep_ends_nobody,
    a_locked_manager_needs_another_one_or_the_key,
    a_worker_gets_the_keys_that_it_may_need_and_no_other,
    other_bytes_of_a_secret_roll_one_service_and_signal_another,
    keys_are_neither_in_open_directories_nor_in_core_files,
];

/// The options and the image of a service that does not mind being killed.
const QUICK: &str = "--stop-signal KILL --update-monitor 100ms tools:1";
const SEED: &str = "198.18.106.1:7946";

fn main() -> ExitCode {
    harness::run(TESTS, || Ok(()))
}

/// Returns a shoal whose second and third node have these roles, with `web` on each node.
fn shoal(roles: [&str; 2]) -> Result<(Hosts, Vec<String>)> {
    let mut hosts = Hosts::make(Path::new(PROGRAM))?;
    hosts.found_with(roles)?;
    let archive = tools::archive(&hosts.path("tools"), "tools:1", &json!({ "Env": ["PATH=/bin"] }))?;
    hosts.hosts[0].ok(&format!("image load {}", archive.display()))?;
    hosts.hosts[0].ok(&format!("service create --name web --replicas 3 {QUICK} sleep 1000"))?;
    let tasks = hosts.settle("web", 3)?;
    Ok((hosts, tasks))
}

/// Waits until what a command prints on a host, whether it succeeds or not, has these words.
fn says(host: &Host, line: &str, words: &str) -> Result<String> {
    until(&format!("`shoal {line}` on {} says `{words}`", host.node.name), || {
        let said = text(&host.node.command(line)?);
        ensure!(said.contains(words), "{said}");
        Ok(said)
    })
}

fn logs(host: &Host, words: &str) -> Result<()> {
    until(&format!("{} logs `{words}`", host.node.name), || {
        ensure!(host.said().contains(words), "{}", host.said());
        Ok(())
    })
}

fn has_role(hosts: &Hosts, node: &str, role: &str) -> Result<()> {
    let line = format!("node inspect --format {{{{.Spec.Role}}}} {node}");
    hosts.hosts.iter().try_for_each(|host| says(host, &line, role).map(drop))
}

fn token(host: &Host, options: &str) -> Result<String> {
    Ok(host.ok(&format!("join-token --quiet {options}"))?.trim().to_owned())
}

/// Has a further machine try a token, which must not get it in; returns what it was told.
fn turned_away(hosts: &mut Hosts, token: &str) -> Result<String> {
    hosts.add(Path::new(PROGRAM))?;
    let mut stranger = hosts.hosts.pop().context("just added")?;
    stranger.launch(&["--seed", SEED, "--token", token])?;
    let ended = until("the stranger gives up", || stranger.has_ended()?.then_some(()).context("it runs"));
    let (said, got) = (stranger.said(), identity(&stranger).join("node.crt").exists());
    stranger.remove();
    hosts.unplug(hosts.hosts.len())?;
    ensure!(ended.is_ok() && !got, "{said}");
    fs::remove_dir_all(&stranger.node.directory)?;
    Ok(said)
}

fn join(hosts: &mut Hosts, token: &str) -> Result<()> {
    hosts.add(Path::new(PROGRAM))?;
    hosts.hosts.last_mut().context("just added")?.up(&["--seed", SEED, "--token", token])?;
    hosts.ready()
}

fn identity(host: &Host) -> PathBuf {
    host.node.directory.join("data/identity")
}

/// Waits until OpenSSL finds that each node's certificate is by this root.
fn are_certified_by(hosts: &Hosts, root: &str) -> Result<()> {
    fs::write(hosts.path("present.pem"), root)?;
    hosts.hosts.iter().try_for_each(|host| {
        let (root, leaf) = (hosts.path("present.pem"), identity(host).join("node.crt"));
        let verify = format!("openssl verify -partial_chain -CAfile {} {}", root.display(), leaf.display());
        until("the certificate is by the root", || host.shell(&verify).map(drop))
    })
}

fn roles_change_while_tasks_run_and_the_last_manager_stays(_: &mut ()) -> Result<()> {
    let (mut hosts, tasks) = shoal(["worker"; 2])?;
    says(&hosts.hosts[0], "node demote node1", "the last manager")?;
    says(&hosts.hosts[1], "node promote node2", "manager")?;
    has_role(&hosts, "node2", "worker")?;

    hosts.hosts[0].ok("node promote node2")?;
    docker(&hosts.hosts[0].node, &["node", "promote", "node3"])?;
    has_role(&hosts, "node3", "manager")?;
    until("a new manager has the keys", || docker(&hosts.hosts[2].node, &["node", "demote", "node1"]))?;
    has_role(&hosts, "node1", "worker")?;
    logs(&hosts.hosts[1], "no manager any more")?;
    for line in ["service scale web=1", "join-token", "ca rotate", "node promote node1"] {
        let output = hosts.hosts[0].node.command(line)?;
        ensure!(!output.status.success() && text(&output).contains("manager"), "{line}: {}", text(&output));
    }
    until("the founder has dropped its keys", || {
        ensure!(["ca.key", "tokens"].iter().all(|file| !identity(&hosts.hosts[0]).join(file).exists()));
        Ok(())
    })?;

    // Those who were workers admit others, also after a restart.
    hosts.hosts[1].restart(Path::new(PROGRAM))?;
    hosts.ready()?;
    ensure!(hosts.settle("web", 3)? == tasks);
    let token = token(&hosts.hosts[1], "worker")?;
    hosts.add(Path::new(PROGRAM))?;
    hosts.hosts[3].up(&["--seed", "198.18.106.2:7946", "--token", &token])?;
    hosts.ready()?;
    has_role(&hosts, "node4", "worker")
}

fn what_a_demoted_manager_wrote_behind_a_cut_does_not_count(_: &mut ()) -> Result<()> {
    let (hosts, _) = shoal(["manager"; 2])?;
    hosts.hosts[2].by(Path::new(PROGRAM), "config create early -", "stays")?;
    hosts.agree()?;
    hosts.cable(2, "down")?;
    hosts.hosts[0].ok("node demote node3")?;
    hosts.hosts[2].by(Path::new(PROGRAM), "config create late -", "goes")?;
    hosts.hosts[2].ok("service scale --detach web=7")?;
    hosts.cable(2, "up")?;
    has_role(&hosts, "node3", "worker")?;
    says(&hosts.hosts[0], "conflicts", "set aside")?;
    hosts.settle("web", 3)?;
    hosts.agree()?;
    let configs = hosts.hosts[1].ok("config ls")?;
    ensure!(configs.contains("early") && !configs.contains("late"), "{configs}");
    Ok(())
}

fn tokens_end_by_rotation_by_time_and_by_use(_: &mut ()) -> Result<()> {
    let mut hosts = Hosts::make(Path::new(PROGRAM))?;
    hosts.found_with(["manager", "worker"])?;
    let (old, of_managers) = (token(&hosts.hosts[0], "worker")?, token(&hosts.hosts[0], "manager")?);
    let new = docker(&hosts.hosts[1].node, &["swarm", "join-token", "--rotate", "--quiet", "worker"])?;
    says(&hosts.hosts[0], "join-token worker", new.trim())?;
    ensure!(new.trim() != old && token(&hosts.hosts[0], "manager")? == of_managers);
    let (brief, once) = (token(&hosts.hosts[0], "worker --expires 1ms")?, token(&hosts.hosts[0], "worker --uses 1")?);
    join(&mut hosts, &once)?;
    for token in [&old, &brief, &once] {
        let said = turned_away(&mut hosts, token)?;
        ensure!(said.contains("token"), "{said}");
    }
    logs(&hosts.hosts[0], "198.18.106.5")?;
    join(&mut hosts, new.trim())?;
    has_role(&hosts, "node5", "worker")
}

fn a_rotation_of_the_root_waits_for_a_dead_node_and_restarts_nothing(_: &mut ()) -> Result<()> {
    let (mut hosts, tasks) = shoal(["manager", "worker"])?;
    let first = hosts.hosts[0].ok("ca show --pem")?;
    let progress = docker(&hosts.hosts[1].node, &["swarm", "ca", "--rotate"])?;
    let second = docker(&hosts.hosts[0].node, &["swarm", "ca"])?;
    ensure!(second.trim() != first.trim() && progress.contains(second.trim()), "{progress}");
    are_certified_by(&hosts, &second)?;
    ensure!(hosts.settle("web", 3)? == tasks);

    hosts.hosts[2].die();
    says(&hosts.hosts[0], "ca show", "down")?;
    let leaf = identity(&hosts.hosts[0]).join("node.crt");
    let before = fs::read(&leaf)?;
    let said = hosts.hosts[0].ok("ca rotate")?;
    ensure!(said.contains("2 of 3 nodes") && said.contains("the old root is trusted"), "{said}");
    // Who began it need not see it through, nor live until its own new certificate is in the file.
    hosts.hosts[0].die();
    fs::write(&leaf, before)?;
    hosts.hosts[2].up(&[])?;
    until("the old root has ended", || {
        let ca = hosts.hosts[1].get("/shoal/ca")?;
        ensure!(ca["earlier"] == 0, "{ca}");
        Ok(())
    })?;
    hosts.hosts[0].up(&[])?;
    are_certified_by(&hosts, &hosts.hosts[1].ok("ca show --pem")?)?;
    hosts.agree()
}

fn the_root_is_the_operators_own_or_signed_by_an_offline_one(_: &mut ()) -> Result<()> {
    let mut hosts = Hosts::make(Path::new(PROGRAM))?;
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
    are_certified_by(&hosts, &fs::read_to_string(file("ours.pem"))?)?;

    fs::write(file("request.pem"), hosts.hosts[0].ok("ca request")?)?;
    fs::write(file("ca.ext"), "basicConstraints=critical,CA:true\nkeyUsage=keyCertSign\n")?;
    let sign = "x509 -req -in request.pem -CA ours.pem -CAkey ours.key -days 60";
    openssl(&hosts.hosts[0], &format!("{sign} -out leaf.pem"))?;
    openssl(&hosts.hosts[0], &format!("{sign} -extfile ca.ext -out signed.pem"))?;
    says(&hosts.hosts[0], &format!("ca rotate --ca-cert {}", file("leaf.pem")), "CA:TRUE")?;
    says(&hosts.hosts[1], &format!("ca rotate --ca-cert {}", file("signed.pem")), "3 of 3 nodes")?;
    are_certified_by(&hosts, &fs::read_to_string(file("signed.pem"))?)?;
    let leaf = identity(&hosts.hosts[2]).join("node.crt");
    openssl(&hosts.hosts[0], &format!("verify -CAfile ours.pem -untrusted signed.pem {}", leaf.display()))?;
    hosts.hosts[2].restart(Path::new(PROGRAM))?;
    hosts.agree()
}

fn after_a_theft_the_old_token_and_the_old_disk_open_nothing(_: &mut ()) -> Result<()> {
    let (mut hosts, _) = shoal(["manager"; 2])?;
    hosts.hosts[0].by(Path::new(PROGRAM), "secret create password -", "sesame")?;
    hosts.agree()?;
    let (old, mut stolen) = (token(&hosts.hosts[2], "manager")?, hosts.hosts.remove(2));
    stolen.die();
    let said = text(&hosts.hosts[0].node.command("node rm --force node3")?);
    ensure!(said.contains("secrets: password") && said.contains("--distrust-old"), "{said}");
    hosts.hosts[0].ok("ca rotate --distrust-old")?;
    hosts.hosts[0].by(Path::new(PROGRAM), "secret update password -", "another")?;

    let tried = stolen.up(&[]).and_then(|()| logs(&hosts.hosts[0], "198.18.106.3"));
    let _ = stolen.node.command("service scale --detach web=9");
    let seen = stolen.get("/secrets/password").map(|secret| secret["Version"]["Index"].clone());
    stolen.remove();
    tried?;
    ensure!(seen.ok() != Some(hosts.hosts[0].get("/secrets/password")?["Version"]["Index"].clone()));
    hosts.unplug(2)?;
    fs::remove_dir_all(&stolen.node.directory)?;
    let said = turned_away(&mut hosts, &old)?;
    ensure!(said.contains("token"), "{said}");
    hosts.settle("web", 3).map(drop)
}

fn certificates_are_renewed_and_a_year_of_sleep_ends_nobody(_: &mut ()) -> Result<()> {
    let (mut hosts, _) = shoal(["worker"; 2])?;
    says(&hosts.hosts[0], "ca show", "valid for 3 months")?;
    docker(&hosts.hosts[0].node, &["swarm", "update", "--cert-expiry", "10s"])?;
    let mut seen = Vec::new();
    until("the first certificate, a short one, and the next", || {
        seen.push(fs::read(identity(&hosts.hosts[2]).join("node.crt"))?);
        seen.dedup();
        ensure!(seen.len() > 2);
        Ok(())
    })?;

    // Only the workers wake up, 400 days later.
    let (ids, later) = (hosts.hosts[0].ok("node ls --quiet")?, hosts.path("later"));
    let faketime = format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
    let line = format!("LD_PRELOAD={faketime} FAKETIME=+400d FAKETIME_DONT_FAKE_MONOTONIC=1 exec {PROGRAM} \"$@\"");
    fs::write(&later, format!("#!/bin/sh\n{line}\n"))?;
    fs::set_permissions(&later, fs::Permissions::from_mode(0o755))?;
    hosts.hosts.iter_mut().for_each(Host::die);
    let mut wake = |number: usize| {
        hosts.hosts[number].program.clone_from(&later);
        hosts.hosts[number].up(&[])
    };
    wake(1)?;
    wake(2)?;
    until("they find each other", || {
        let status = hosts.hosts[1].get("/shoal/status")?;
        ensure!(status["tasks_running"] == 3 && status["members"][2]["said"]["agrees"] == true, "{status}");
        Ok(())
    })?;
    let ended = fs::read(identity(&hosts.hosts[2]).join("node.crt"))?;
    hosts.hosts[0].program.clone_from(&later);
    hosts.hosts[0].up(&[])?;
    hosts.ready()?;
    ensure!(hosts.hosts[0].ok("node ls --quiet")? == ids);
    until("the manager renews", || {
        ensure!(fs::read(identity(&hosts.hosts[2]).join("node.crt"))? != ended);
        Ok(())
    })
}

fn a_locked_manager_needs_another_one_or_the_key(_: &mut ()) -> Result<()> {
    let (mut hosts, _) = shoal(["manager", "worker"])?;
    let said = docker(&hosts.hosts[0].node, &["swarm", "update", "--autolock"])?;
    let key = says(&hosts.hosts[1], "unlock-key --quiet", "SWMKEY-1-")?;
    ensure!(said.contains(key.trim()), "{said}");
    until("no key lies open", || {
        let is_open = |host: &Host| ["node.key", "ca.key", "tokens"].iter().any(|it| identity(host).join(it).exists());
        ensure!(!hosts.hosts[..2].iter().any(is_open));
        Ok(())
    })?;
    hosts.hosts[1].end()?;
    hosts.hosts[1].launch(&[])?;
    hosts.ready()?;

    hosts.hosts.iter_mut().for_each(Host::die);
    hosts.hosts.iter_mut().try_for_each(|host| host.launch(&[]))?;
    says(&hosts.hosts[2], "service ls", "3/3")?;
    says(&hosts.hosts[0], "service ls", "unlock")?;
    let info = docker(&hosts.hosts[0].node, &["info", "--format", "{{.Swarm.LocalNodeState}}"])?;
    let wrong = hosts.hosts[0].by(Path::new(PROGRAM), "unlock", &format!("SWMKEY-1-{}", "A".repeat(43)));
    ensure!(info.trim() == "locked" && wrong.is_err_and(|error| error.to_string().contains("invalid key")), "{info}");
    let socket = hosts.hosts[0].node.socket();
    hosts.hosts[0].shell(&format!("echo {} | docker -H unix://{} swarm unlock", key.trim(), socket.display()))?;
    hosts.ready()?;

    let second = hosts.hosts[1].ok("unlock-key --rotate --quiet")?;
    let (said, third) = (hosts.hosts[1].ok("ca rotate --distrust-old")?, hosts.hosts[1].ok("unlock-key --quiet")?);
    ensure!(key != second && second != third && said.contains(third.trim()), "{said}");
    hosts.hosts[1].ok("update --autolock=false")?;
    until("the keys lie open", || {
        ensure!(hosts.hosts[..2].iter().all(|host| !identity(host).join("locked").exists()));
        Ok(())
    })?;
    hosts.hosts.iter_mut().for_each(Host::die);
    hosts.hosts[0].up(&[])?;
    hosts.hosts[0].ok("service scale --detach web=1").map(drop)
}

fn keys_are_neither_in_open_directories_nor_in_core_files(_: &mut ()) -> Result<()> {
    let mut hosts = Hosts::make(Path::new(PROGRAM))?;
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
    let mend = host.said().split_once("run: ").map(|(_, command)| command.to_owned());
    host.shell(&mend.with_context(|| host.said())?)?;
    host.up(&[])
}
