//! Tests which nodes and clients a cluster admits or rejects, and how it reports that to operators.
//!
//! These tests need root and share one cluster.

pub(crate) mod joins;

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;

use crate::support::harness::{self, named_by_function};
use crate::support::hosts::{Host, Hosts, ip};
use crate::support::{Node, PROGRAM, signal, text, tools, until};

/// A test starts and ends with three nodes that agree, and with three replicas of the service `nap`.
type Test = harness::Test<Hosts>;

const TESTS: &[(&str, Test)] = named_by_function![
    removed_node_must_join_again,
    later_duplicate_node_runs_nothing,
    dns_rejects_unlisted_clients,
    seed_name_survives_renumbering,
];

pub(crate) fn tests() -> Vec<harness::Trial> {
    harness::sharing(TESTS, create_cluster)
}

fn create_cluster() -> Result<Hosts> {
    let mut hosts = Hosts::create(Path::new(PROGRAM))?;
    hosts.create_cluster()?;
    let archive = tools::archive(&hosts.path("image"), "nap:1", &json!({}))?;
    hosts.hosts[0].ok(&format!("image load {}", archive.display()))?;
    hosts.hosts[0].ok("service create --detach --name nap --replicas 3 --stop-grace-period 1s nap:1 sleep 1000")?;
    hosts.settle("nap", 3)?;
    Ok(hosts)
}

fn stop(host: &mut Host) -> Result<()> {
    signal(host.node.pid()?, Signal::SIGTERM)?;
    ensure!(host.ended()?, "{}", host.log());
    Ok(())
}

/// Waits until the node's status has a warning that contains this text.
fn warns(host: &Host, expected: &str) -> Result<()> {
    until(&format!("{} warns: {expected}", host.node.name), || {
        let status = host.get("/shoal/status")?;
        ensure!(status["warnings"].to_string().contains(expected), "{status}");
        Ok(())
    })
}

/// Runs a command that must fail against a node, and returns its output.
fn fails(host: &Host, line: &str) -> Result<String> {
    let output = host.node.command(line)?;
    ensure!(!output.status.success(), "shoal {line} succeeded: {}", text(&output));
    Ok(text(&output))
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    let output = Command::new("cp").arg("-a").arg(from).arg(to).output()?;
    ensure!(output.status.success(), "{}", text(&output));
    Ok(())
}

fn removed_node_must_join_again(hosts: &mut Hosts) -> Result<()> {
    let backup = hosts.path("backup");
    let [first, _, last] = &mut hosts.hosts[..] else { unreachable!("the cluster has three hosts") };
    let id = last.id()?;
    let data = last.node.directory.join("data");
    last.ok("volume create films")?;
    copy(&data, &backup)?;
    let printed = fails(first, "node rm node3")?;
    ensure!(printed.contains("--force"), "{printed}");

    let output = first.node.command("node rm --force node3")?;
    ensure!(output.status.success() && text(&output).contains("films"), "{}", text(&output));
    let started = Instant::now();
    warns(last, "was removed from its cluster: run `shoal leave`")?;
    until("the other nodes run the tasks", || {
        ensure!(last.node.running("nap").is_err(), "the removed node still serves stale state");
        ensure!(first.node.running("nap")?.len() == 3);
        Ok(())
    })?;
    println!("     the node saw its removal and its tasks moved after {:.1} s", started.elapsed().as_secs_f64());
    ensure!(fails(last, "service create nap:1")?.contains("was removed"));

    // Restore the machine from a backup that was made before the removal.
    last.die();
    std::fs::remove_dir_all(&data)?;
    std::fs::rename(&backup, &data)?;
    last.up(&[])?;
    warns(last, "was removed from its cluster")?;

    let tried = format!("node={id} name=\"node3\" address={}", last.node.address);
    until("the connection attempt is logged", || {
        let logged = |host: &Host| host.log().lines().any(|line| line.contains(&tried));
        ensure!(logged(first), "{}", first.log());
        Ok(())
    })?;

    last.ok("leave")?;
    ensure!(last.ended()?, "{}", last.log());
    let token = first.ok("join-token --quiet")?;
    let seed = format!("{}:7946", first.node.address);
    last.up(&["--seed", &seed, "--token", token.trim()])?;
    hosts.agree()?;
    let nodes = hosts.hosts[0].ok("node ls")?;
    ensure!(nodes.matches("node3").count() == 1 && !nodes.contains(&id), "{nodes}");

    hosts.settle("nap", 3)?;
    Ok(())
}

fn later_duplicate_node_runs_nothing(hosts: &mut Hosts) -> Result<()> {
    hosts.add(Path::new(PROGRAM))?;
    let mut duplicate = hosts.hosts.pop().context("the added host is missing")?;
    let done = check_duplicate_runs_nothing(hosts, &mut duplicate)
        .and_then(|()| check_first_daemon_wins(hosts, &mut duplicate));
    duplicate.remove();
    done?;
    let last = &mut hosts.hosts[2];
    std::fs::remove_file(last.node.directory.join("data/runs-elsewhere"))?;

    last.up(&[])?;
    hosts.agree()?;
    hosts.settle("nap", 3)?;
    Ok(())
}

fn check_duplicate_runs_nothing(hosts: &mut Hosts, duplicate: &mut Host) -> Result<()> {
    let last = &hosts.hosts[2];
    let here = format!("{}:7946", last.node.address);
    let there = format!("{}:7946", duplicate.node.address);
    let data = duplicate.node.directory.join("data");
    copy(&last.node.directory.join("data"), &data)?;

    // The lock file names the process that holds the data directory, which would not exist on another machine.
    std::fs::remove_file(data.join("lock"))?;
    duplicate.up(&[])?;
    let printed = fails(duplicate, "status")?;
    ensure!(printed.contains(&format!("runs at {here}")) && printed.contains("delete its data directory"), "{printed}");

    for host in &hosts.hosts {
        warns(host, &format!("node3 runs at {here} and was started again at {there}"))?;
    }

    let nodes = text(&hosts.hosts[0].node.command("node ls")?);
    ensure!(nodes.contains("warning: Node node3 runs on two machines"), "{nodes}");
    hosts.agree()?;
    hosts.settle("nap", 3)?;
    Ok(())
}

/// The copy takes over while the original machine is off, and then the original starts again.
fn check_first_daemon_wins(hosts: &mut Hosts, duplicate: &mut Host) -> Result<()> {
    let [first, _, last] = &mut hosts.hosts[..] else { unreachable!("the cluster has three hosts") };
    last.die();
    duplicate.die();
    std::fs::remove_file(duplicate.node.directory.join("data/runs-elsewhere"))?;
    duplicate.up(&[])?;
    until("the duplicate replaces the original", || {
        let status = first.get("/shoal/status")?;
        let mut members = status["members"].as_array().into_iter().flatten();
        let found = members.any(|member| member["gossip"] == format!("{}:7946", duplicate.node.address));
        ensure!(found && first.node.running("nap")?.len() == 3, "{status}");
        Ok(())
    })?;

    last.up(&[])?;
    let there = format!("runs at {}:7946 in a daemon that started earlier", duplicate.node.address);
    until("the original reports the duplicate", || {
        let printed = fails(last, "status")?;
        ensure!(printed.contains(&there), "{printed}");
        Ok(())
    })?;

    // After a restart, the daemon detects the duplicate immediately.
    stop(last)?;
    last.up(&[])?;
    ensure!(fails(last, "status")?.contains(&there));

    stop(last)
}

fn dns_rejects_unlisted_clients(hosts: &mut Hosts) -> Result<()> {
    const OUTSIDER: &str = "203.0.113.9";
    let [near, _, last] = &mut hosts.hosts[..] else { unreachable!("the cluster has three hosts") };
    ip(&format!("-n {} addr add {OUTSIDER}/32 dev lo", near.node.namespace))?;
    ip(&format!("-n {} route add {OUTSIDER}/32 via {}", last.node.namespace, near.node.address))?;
    let server = format!("@{}", last.node.address);
    let ask = |from: &str, name: &str| -> Result<String> {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &near.node.namespace, "dig", "+tries=1", "+time=5", "-p", "7954", "-b", from]);
        let output = command.args([&server, name]).output()?;
        Ok(text(&output))
    };

    last.end()?;
    last.up(&["--dns-listen", "0.0.0.0:7954"])?;
    until("a client on the local network gets a response", || {
        let printed = ask(&near.node.address, "nap.shoal.internal")?;
        ensure!(printed.contains("status: NOERROR") && printed.contains("ANSWER: 3"), "{printed}");
        Ok(())
    })?;

    for name in ["nap.shoal.internal", "nap", "example.org"] {
        let printed = ask(OUTSIDER, name)?;
        ensure!(printed.contains("status: REFUSED") && printed.contains("ANSWER: 0"), "{printed}");
    }
    ensure!(last.log().contains("--dns-allow"), "{}", last.log());

    last.end()?;
    last.up(&["--dns-listen", "0.0.0.0:7954", "--dns-allow", "203.0.113.0/24"])?;
    until("an allowed client gets a response", || {
        let printed = ask(OUTSIDER, "nap.shoal.internal")?;
        ensure!(printed.contains("ANSWER: 3"), "{printed}");
        Ok(())
    })?;
    ensure!(
        ask(&near.node.address, "nap.shoal.internal")?.contains("status: REFUSED"),
        "an unlisted client was not rejected"
    );

    last.end()?;
    last.up(&[])?;
    hosts.agree()
}

fn seed_name_survives_renumbering(hosts: &mut Hosts) -> Result<()> {
    // Run the daemons with a private `/etc/hosts`, so that the real file stays unchanged.
    let names = hosts.path("names");
    let program = hosts.path("shoal");
    let mounts = format!("mount --bind {} /etc/hosts && exec {PROGRAM} \"$@\"", names.display());
    std::fs::write(&program, format!("#!/bin/sh\nexec unshare --mount sh -c '{mounts}' sh \"$@\"\n"))?;
    std::fs::set_permissions(&program, Permissions::from_mode(0o755))?;
    std::fs::write(&names, format!("{} first.test\n", hosts.hosts[0].node.address))?;

    for host in &mut hosts.hosts[1..] {
        host.end()?;
        host.program.clone_from(&program);
        host.up(&["--seed", "first.test:7946"])?;
    }

    hosts.agree()?;
    for host in &mut hosts.hosts {
        host.die();
    }

    for host in &mut hosts.hosts {
        let Node { namespace, address, .. } = &mut host.node;
        ip(&format!("-n {namespace} addr del {address}/24 dev eth0"))?;
        *address = address.replace(".106.", ".106.10");
        ip(&format!("-n {namespace} addr add {address}/24 dev eth0"))?;
    }

    std::fs::write(&names, format!("{} first.test\n", hosts.hosts[0].node.address))?;
    for host in &mut hosts.hosts {
        host.up(&[])?;
    }

    let started = Instant::now();
    hosts.agree()?;
    println!("     the nodes reconnected after {:.1} s", started.elapsed().as_secs_f64());

    hosts.settle("nap", 3)?;
    Ok(())
}
