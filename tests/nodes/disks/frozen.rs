//! Freezes the data directories of nodes, and the share of a task.

use std::fs;
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::{IDLE, load_image, shows};
use crate::support::hosts::{Host, Hosts};
use crate::support::power::Disk;
use crate::support::{PROGRAM, until};

/// Longer than the lease and the stop grace period, and shorter than the wait of the node that takes over.
const STALL: Duration = Duration::from_secs(27);

const ROUTES: &str = include_str!("../../../node/server/src/access/routes.rs");

/// The writer also prints, so that its shim waits for the node's disk.
const WRITER: &str = "while :; do echo line >>/data/journal; echo wrote; sleep 0.2; done";

/// Starts a writer on a node, and waits until it writes to a share that is a directory of this machine.
fn start_writer(manager: &Host, node: &str, share: &Path) -> Result<()> {
    fs::create_dir_all(share)?;
    fs::write(share.join("writer"), WRITER)?;
    let options = format!("volume-opt=type=none,volume-opt=o=bind,volume-opt=device={}", share.display());
    manager.ok(&format!(
        "service create --detach --name on-{node} --constraint node.hostname=={node} --stop-grace-period 1s \
         --mount source={node},target=/data,{options} box:1 sh /data/writer"
    ))?;
    until("the task writes", || written(share)).map(drop)
}

fn written(share: &Path) -> Result<u64> {
    Ok(fs::metadata(share.join("journal"))?.len())
}

fn is_written_to(share: &Path) -> Result<bool> {
    let before = written(share)?;
    thread::sleep(Duration::from_secs(2));
    Ok(written(share)? > before)
}

/// Calls every route of the API twice, and does not wait for the responses.
fn call_every_route(host: &Host) -> Result<Vec<UnixStream>> {
    let routes = ROUTES.lines().filter_map(|line| line.trim().strip_circumfix('"', "\",")?.split_once(' '));
    let body = r#"{"Image": "box:1", "Name": "created"}"#;

    let mut connections = Vec::new();
    for (method, path) in routes.clone().chain(routes) {
        let method = method.replace("ANY", "DELETE");
        let path = path.replace("{}", "idle").replace("{*}", "other:1");
        let mut connection = UnixStream::connect(host.node.socket())?;
        let headers = format!("Host: shoal\r\nContent-Type: application/json\r\nContent-Length: {}", body.len());
        connection.write_all(format!("{method} {path} HTTP/1.1\r\n{headers}\r\n\r\n{body}").as_bytes())?;
        connections.push(connection);
    }
    ensure!(connections.len() > 300, "the lists of routes have moved");
    Ok(connections)
}

pub(super) fn writer_stops_only_if_it_can_be_replaced(_: &mut ()) -> Result<()> {
    let mut hosts = Hosts::create(Path::new(PROGRAM))?;
    let disks = [Disk::of(&hosts.hosts[1], 200)?, Disk::of(&hosts.hosts[2], 200)?];
    std::os::unix::fs::symlink("data/daemon.log", hosts.hosts[1].node.directory.join("log"))?;
    hosts.create_cluster()?;
    let manager = &hosts.hosts[0];
    load_image(manager)?;

    let connected = hosts.path("connected");
    let cut_off = hosts.path("cut-off");
    start_writer(manager, "node2", &connected)?;
    start_writer(manager, "node3", &cut_off)?;
    hosts.hosts[1].ok(&format!("run --detach --name idle --network none {IDLE}"))?;
    hosts.agree()?;

    // Both nodes must wait for their disks before the link fails, so that only the lease can stop a writer.
    let _frozen = [disks[0].freeze()?, disks[1].freeze()?];
    let frozen_at = Instant::now();
    manager.ok("network create other")?;
    hosts.set_link(2, "down")?;
    let _commands = call_every_route(&hosts.hosts[1])?;
    thread::sleep(STALL.saturating_sub(frozen_at.elapsed()));

    ensure!(!is_written_to(&cut_off)?, "the task still writes on the node that is cut off");
    let states = manager.ok("node ls --format {{.Hostname}}={{.Status}}")?;
    ensure!(states.contains("node2=Ready"), "the connected node looked dead: {states}");
    ensure!(is_written_to(&connected)?, "the task was stopped, although no node replaces it");
    shows(manager, "status", "The disk of node node2 does not respond")
}

pub(super) fn task_that_cannot_be_killed_has_not_ended(_: &mut ()) -> Result<()> {
    let mut hosts = Hosts::with_count(1, Path::new(PROGRAM))?;
    let share = hosts.path("share");
    let disk = Disk::mount(&share, 32)?;
    hosts.hosts[0].up(&[])?;
    load_image(&hosts.hosts[0])?;
    start_writer(&hosts.hosts[0], "node1", &share)?;
    let old = hosts.settle("on-node1", 1)?.pop().context("expected a task")?;

    let frozen = disk.freeze()?;
    thread::sleep(Duration::from_secs(1));
    let host = &hosts.hosts[0];
    host.ok("service update --detach --force on-node1")?;
    let cause = format!("task {old} of on-node1 was killed but has not exited");
    until("the status names the task", || {
        let problems = host.get("/shoal/problems")?.to_string();
        problems.find(&cause).context(problems)
    })?;
    shows(host, "status", "waits until its previous task has exited")?;
    let containers = host.ok("ps --all --quiet")?;
    ensure!(containers.lines().count() == 1, "a successor has started: {containers}");

    let scaled = host.ok("service scale --timeout 2s on-node1=0");
    ensure!(scaled.is_err_and(|error| format!("{error:#}").contains("has not converged")));

    drop(frozen);
    host.ok("service scale on-node1=0")?;
    shows(host, "status", "Problems:  none")
}
