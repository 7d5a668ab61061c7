//! Doors: who gets into a shoal of real nodes, who is kept out, and what operators are told of it.
//!
//! Needs root, and says so when it is skipped; with `CI` set a skip is a failure. The tests share one shoal. A name
//! given as argument runs only the tests that contain it.

#![expect(clippy::print_stdout, reason = "these tests are their own harness")]

#[allow(dead_code, reason = "other tests use the rest of it")]
#[path = "support/hosts.rs"]
mod hosts;
#[allow(dead_code, reason = "other tests use the rest of it")]
mod support;

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;

use hosts::{Host, Hosts, ip};
use support::harness::{self, named_by_function};
use support::{Node, PROGRAM, signal, text, tools, until};

/// A test, which finds three nodes that agree, and leaves them so. The service `nap` has three replicas.
type Test = harness::Test<Hosts>;

const TESTS: &[(&str, Test)] = named_by_function![
    a_removed_node_ends_its_tasks_and_gets_in_again_only_as_another,
    of_a_machine_and_its_copy_the_later_one_runs_nothing,
    strangers_are_told_no_names_on_whatever_address,
    machines_that_all_get_other_addresses_meet_again_by_the_name_of_a_seed,
];

fn main() -> ExitCode {
    harness::run(TESTS, shoal)
}

fn shoal() -> Result<Hosts> {
    let mut hosts = Hosts::make(Path::new(PROGRAM))?;
    hosts.found()?;
    let archive = tools::archive(&hosts.path("image"), "nap:1", &json!({}))?;
    hosts.hosts[0].ok(&format!("image load {}", archive.display()))?;
    hosts.hosts[0].ok("service create --detach --name nap --replicas 3 --stop-grace-period 1s nap:1 sleep 1000")?;
    hosts.settle("nap", 3)?;
    Ok(hosts)
}

fn stop(host: &mut Host) -> Result<()> {
    signal(host.node.pid()?, Signal::SIGTERM)?;
    ensure!(host.ended()?, "{}", host.said());
    Ok(())
}

/// Waits until a node's status warns of something.
fn warns(host: &Host, of: &str) -> Result<()> {
    until(&format!("{} says: {of}", host.node.name), || {
        let status = host.get("/shoal/status")?;
        ensure!(status["warnings"].to_string().contains(of), "{status}");
        Ok(())
    })
}

/// Runs a command against a node that must fail, and returns what it said.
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

fn a_removed_node_ends_its_tasks_and_gets_in_again_only_as_another(hosts: &mut Hosts) -> Result<()> {
    let backup = hosts.path("backup");
    let [first, _, last] = &mut hosts.hosts[..] else { unreachable!("there are three") };
    let (id, data) = (last.id()?, last.node.directory.join("data"));
    last.ok("volume create films")?;
    copy(&data, &backup)?;
    let said = fails(first, "node rm node3")?;
    ensure!(said.contains("--force"), "{said}");
    let output = first.node.command("node rm --force node3")?;
    ensure!(output.status.success() && text(&output).contains("films"), "{}", text(&output));
    let begun = Instant::now();
    warns(last, "was removed from its shoal: type `shoal leave`")?;
    until("the others run its tasks", || {
        ensure!(last.node.running("nap").is_err(), "it tells old news");
        ensure!(first.node.running("nap")?.len() == 3);
        Ok(())
    })?;
    println!("     it knew, and its tasks ran elsewhere, after {:.1} s", begun.elapsed().as_secs_f64());
    ensure!(fails(last, "service create nap:1")?.contains("was removed"));
    // The machine comes back from a backup of the time before, which knows nothing.
    last.die();
    std::fs::remove_dir_all(&data)?;
    std::fs::rename(&backup, &data)?;
    last.up(&[])?;
    warns(last, "was removed from its shoal")?;
    let tried = format!("node={id} name=\"node3\" address={}", last.node.address);
    until("its try is in the log", || {
        let logged = |host: &Host| host.said().lines().any(|line| line.contains(&tried));
        ensure!(logged(first), "{}", first.said());
        Ok(())
    })?;
    last.ok("leave")?;
    ensure!(last.ended()?, "{}", last.said());
    let token = first.ok("join-token --quiet")?;
    let seed = format!("{}:7946", first.node.address);
    last.up(&["--seed", &seed, "--token", token.trim()])?;
    hosts.agree()?;
    let nodes = hosts.hosts[0].ok("node ls")?;
    ensure!(nodes.matches("node3").count() == 1 && !nodes.contains(&id), "{nodes}");
    hosts.settle("nap", 3).map(drop)
}

fn of_a_machine_and_its_copy_the_later_one_runs_nothing(hosts: &mut Hosts) -> Result<()> {
    hosts.add(Path::new(PROGRAM))?;
    let mut twin = hosts.hosts.pop().context("it was added")?;
    let done = a_copy_runs_nothing(hosts, &mut twin).and_then(|()| the_first_to_start_counts(hosts, &mut twin));
    twin.remove();
    done?;
    let last = &mut hosts.hosts[2];
    std::fs::remove_file(last.node.directory.join("data/runs-elsewhere"))?;
    last.up(&[])?;
    hosts.agree()?;
    hosts.settle("nap", 3).map(drop)
}

fn a_copy_runs_nothing(hosts: &mut Hosts, twin: &mut Host) -> Result<()> {
    let last = &hosts.hosts[2];
    let (here, there) = (format!("{}:7946", last.node.address), format!("{}:7946", twin.node.address));
    let data = twin.node.directory.join("data");
    copy(&last.node.directory.join("data"), &data)?;
    // It names the process that holds the data, which would be none on another machine.
    std::fs::remove_file(data.join("lock"))?;
    twin.up(&[])?;
    let said = fails(twin, "status")?;
    ensure!(said.contains(&format!("runs at {here}")) && said.contains("delete its data directory"), "{said}");
    for host in &hosts.hosts {
        warns(host, &format!("node3 runs at {here} and was started again at {there}"))?;
    }
    let nodes = text(&hosts.hosts[0].node.command("node ls")?);
    ensure!(nodes.contains("warning: node3 runs at"), "{nodes}");
    hosts.agree()?;
    hosts.settle("nap", 3).map(drop)
}

/// The original was off when its copy took over, and comes back.
fn the_first_to_start_counts(hosts: &mut Hosts, twin: &mut Host) -> Result<()> {
    let [first, _, last] = &mut hosts.hosts[..] else { unreachable!("there are three") };
    last.die();
    twin.die();
    std::fs::remove_file(twin.node.directory.join("data/runs-elsewhere"))?;
    twin.up(&[])?;
    until("it counts as the node", || {
        let status = first.get("/shoal/status")?;
        let mut members = status["members"].as_array().into_iter().flatten();
        let found = members.any(|member| member["gossip"] == format!("{}:7946", twin.node.address));
        ensure!(found && first.node.running("nap")?.len() == 3, "{status}");
        Ok(())
    })?;
    last.up(&[])?;
    let there = format!("runs at {}:7946 since before", twin.node.address);
    until("the original stands aside", || {
        let said = fails(last, "status")?;
        ensure!(said.contains(&there), "{said}");
        Ok(())
    })?;
    // The next daemon does so at once.
    stop(last)?;
    last.up(&[])?;
    ensure!(fails(last, "status")?.contains(&there));
    stop(last)
}

fn strangers_are_told_no_names_on_whatever_address(hosts: &mut Hosts) -> Result<()> {
    const STRANGER: &str = "203.0.113.9";
    let [near, _, last] = &mut hosts.hosts[..] else { unreachable!("there are three") };
    ip(&format!("-n {} addr add {STRANGER}/32 dev lo", near.node.namespace))?;
    ip(&format!("-n {} route add {STRANGER}/32 via {}", last.node.namespace, near.node.address))?;
    let server = format!("@{}", last.node.address);
    let ask = |from: &str, name: &str| -> Result<String> {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &near.node.namespace, "dig", "+tries=1", "+time=5", "-p", "7954", "-b", from]);
        let output = command.args([&server, name]).output()?;
        Ok(text(&output))
    };
    last.end()?;
    last.up(&["--dns-listen", "0.0.0.0:7954"])?;
    until("a neighbour is answered", || {
        let said = ask(&near.node.address, "nap.shoal.internal")?;
        ensure!(said.contains("status: NOERROR") && said.contains("ANSWER: 3"), "{said}");
        Ok(())
    })?;
    for name in ["nap.shoal.internal", "nap", "example.org"] {
        let said = ask(STRANGER, name)?;
        ensure!(said.contains("status: REFUSED") && said.contains("ANSWER: 0"), "{said}");
    }
    ensure!(last.said().contains("--dns-allow"), "{}", last.said());
    last.end()?;
    last.up(&["--dns-listen", "0.0.0.0:7954", "--dns-allow", "203.0.113.0/24"])?;
    until("whoever is named is answered", || {
        let said = ask(STRANGER, "nap.shoal.internal")?;
        ensure!(said.contains("ANSWER: 3"), "{said}");
        Ok(())
    })?;
    ensure!(ask(&near.node.address, "nap.shoal.internal")?.contains("status: REFUSED"), "only who is named");
    last.end()?;
    last.up(&[])?;
    hosts.agree()
}

fn machines_that_all_get_other_addresses_meet_again_by_the_name_of_a_seed(hosts: &mut Hosts) -> Result<()> {
    // A host with names of its own: others' machines are not to know them.
    let (names, program) = (hosts.path("names"), hosts.path("shoal"));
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
    hosts.hosts.iter_mut().for_each(Host::die);
    for host in &mut hosts.hosts {
        let Node { namespace, address, .. } = &mut host.node;
        ip(&format!("-n {namespace} addr del {address}/24 dev eth0"))?;
        *address = address.replace(".106.", ".106.10");
        ip(&format!("-n {namespace} addr add {address}/24 dev eth0"))?;
    }
    std::fs::write(&names, format!("{} first.test\n", hosts.hosts[0].node.address))?;
    hosts.hosts.iter_mut().try_for_each(|host| host.up(&[]))?;
    let begun = Instant::now();
    hosts.agree()?;
    println!("     they met after {:.1} s", begun.elapsed().as_secs_f64());
    hosts.settle("nap", 3).map(drop)
}
