//! Damages the state logs of nodes whose tasks keep running.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::{IDLE, lacks, load_image, shows};
use crate::support::hosts::{Host, Hosts};
use crate::support::{Lab, PROGRAM, until};

fn restart_with(host: &mut Host, damage: impl FnOnce(&mut Vec<u8>)) -> Result<()> {
    host.end()?;
    let log = host.node.directory.join("data/state/log");
    let mut bytes = fs::read(&log)?;
    damage(&mut bytes);
    fs::write(log, bytes)?;
    host.up(&[])
}

fn create_services(manager: &Host, replicas: usize) -> Result<()> {
    load_image(manager)?;
    manager.ok("failover delay 10m")?;
    manager.run_with(&manager.program, "secret create password -", "s3cret")?;
    manager.ok(&format!("service create --detach --name removed --replicas 0 {IDLE}"))?;
    manager.ok("service rm removed")?;

    let mounts = "--secret password --mount source=data-{{.Task.Slot}},target=/data";
    manager.ok(&format!("service create --detach --name db --replicas {replicas} {mounts} {IDLE}")).map(drop)
}

/// The manager can still decrypt its secrets, and its new writes are accepted.
fn check_usable(manager: &Host) -> Result<()> {
    lacks(manager, "service ls", "removed")?;
    manager.ok(&format!("service create --detach --name later --secret password {IDLE}"))?;
    shows(manager, "exec later.1 cat /run/secrets/password", "s3cret")
}

pub(super) fn state_is_recovered_from_peers(_: &mut ()) -> Result<()> {
    let mut hosts = Hosts::create(Path::new(PROGRAM))?;
    hosts.create_cluster_with(["worker"; 2])?;
    create_services(&hosts.hosts[0], 3)?;
    let tasks = hosts.settle("db", 3)?;

    restart_with(&mut hosts.hosts[1], |bytes| bytes[1_500] ^= 1)?;
    hosts.agree()?;
    restart_with(&mut hosts.hosts[2], |bytes| bytes.truncate(3_000))?;
    hosts.agree()?;
    // The only manager no longer even knows that it has peers.
    restart_with(&mut hosts.hosts[0], Vec::clear)?;
    hosts.agree()?;

    ensure!(hosts.settle("db", 3)? == tasks, "a task was replaced");
    for host in &hosts.hosts {
        let first = host.id()?;
        ensure!(host.ids().iter().all(|id| *id == first));
        ensure!(host.node.directory.join("data/state/log.damaged").exists());
    }
    check_usable(&hosts.hosts[0])?;
    hosts.agree()
}

pub(super) fn single_node_waits_for_the_operator(_: &mut ()) -> Result<()> {
    let mut hosts = Hosts::with_count(1, Path::new(PROGRAM))?;
    hosts.hosts[0].up(&[])?;
    create_services(&hosts.hosts[0], 1)?;
    let tasks = hosts.settle("db", 1)?;
    let host = &mut hosts.hosts[0];
    ensure!(host.ok("node salvage").is_err());

    // With a damaged salt, no checksum matches, and only the signatures are left.
    restart_with(host, |bytes| bytes[20] ^= 1)?;
    host.restart(Path::new(PROGRAM))?;
    until("the problem is reported", || {
        let problems = host.get("/shoal/problems")?.to_string();
        problems.find("state-damaged").context(problems)
    })?;
    for (method, path) in [("GET", "/services"), ("POST", "/volumes/prune"), ("DELETE", "/images/box:1")] {
        ensure!(host.node.api(method, path, b"")?.0 == 503, "{method} {path}");
    }

    host.ok("node salvage")?;
    host.restart(Path::new(PROGRAM))?;
    check_usable(host)?;
    ensure!(hosts.settle("db", 1)? == tasks, "a task was replaced");
    Ok(())
}

pub(crate) fn torn_log_record_is_truncated(lab: &mut Lab) -> Result<()> {
    let node = lab.nodes[2].clone();
    let (_, before) = node.api("GET", "/shoal/status", b"")?;
    node.kill()?;
    let log = node.directory.join("data/state/log");
    let mut bytes = fs::read(&log).with_context(|| log.display().to_string())?;

    // Append an incomplete record.
    bytes.extend_from_slice(&[0x40, 0, 0, 0, 0xde, 0xad]);
    fs::write(&log, bytes)?;
    node.start()?;
    lab.settle("web", 3)?;
    let (_, after) = node.api("GET", "/shoal/status", b"")?;
    ensure!(before["node"]["id"] == after["node"]["id"] && before["shoal"] == after["shoal"], "{before}\n{after}");
    until("all nodes are ready", || {
        let printed = lab.ok("node ls")?;
        ensure!(printed.matches("Ready").count() == 3, "{printed}");
        Ok(())
    })
}
