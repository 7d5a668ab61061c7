//! Tests what happens when a node loses its link, the other nodes or, for a while, its disk.

pub(crate) mod majority;
pub(crate) mod partitions;

use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::support::PROGRAM;
use crate::support::harness::{self, named_by_function};
use crate::support::hosts::{Host, Hosts};
use crate::support::shell::{IDLE, load_image, shell, wait_for_output};

const TESTS: &[(&str, harness::Test<Hosts>)] = named_by_function![
    node_with_a_stalled_disk_keeps_its_tasks,
    failover_delay_follows_the_heartbeat,
    tasks_without_room_still_count_as_running,
    update_is_not_completed_while_tasks_without_room_are_outdated,
    node_without_a_link_takes_over_only_on_request,
    node_with_another_way_to_its_clients_takes_over,
];

/// Much longer than the detection of a failed node takes.
const STALL: Duration = Duration::from_secs(12);

pub(crate) fn tests() -> Vec<harness::Trial> {
    harness::sharing(TESTS, || {
        let mut hosts = Hosts::create(Path::new(PROGRAM))?;
        in_directory(
            &hosts.hosts[1],
            "truncate -s 512M xfs && mkfs.xfs -q xfs && mkdir data && mount -o loop xfs data",
        )?;
        hosts.create_cluster()?;
        load_image(&hosts, "first")?;
        hosts.hosts[0].ok(&format!("service create --name web --replicas 3 {IDLE}"))?;
        Ok(hosts)
    })
}

/// Runs a shell command in a host's directory, but in the test's own mount namespace.
fn in_directory(host: &Host, line: &str) -> Result<()> {
    let output = Command::new("sh").args(["-c", line]).current_dir(&host.node.directory).output()?;
    ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

fn node_with_a_stalled_disk_keeps_its_tasks(hosts: &mut Hosts) -> Result<()> {
    let before = hosts.settle("web", 3)?;

    // Without the mount, this would freeze the machine's own file system.
    in_directory(&hosts.hosts[1], "mountpoint -q data && fsfreeze --freeze data")?;
    let written = hosts.hosts[0].ok("network create other");
    thread::sleep(STALL);
    let states = hosts.hosts[0].ok("node ls --format {{.Status}}");
    in_directory(&hosts.hosts[1], "fsfreeze --unfreeze data")?;

    written?;
    ensure!(states?.matches("Ready").count() == 3, "the node looked dead");
    ensure!(hosts.settle("web", 3)? == before && hosts.task_count("web")? == 3);
    Ok(())
}

fn failover_delay_follows_the_heartbeat(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    wait_for_output(first, "shoal update --dispatcher-heartbeat 1s", &["has no effect"])?;
    first.ok("update --dispatcher-heartbeat 20s")?;
    wait_for_output(&hosts.hosts[2], "shoal failover delay", &["60s"])?;

    wait_for_output(first, "shoal failover delay 25h", &["between 15s and 24h", "status 1"])?;
    ensure!(first.ok("failover delay 0s")?.trim() == "0s");
    hosts.agree()
}

fn update_is_not_completed_while_tasks_without_room_are_outdated(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    let status = "shoal service inspect --format '{{.UpdateStatus.State}}: {{.UpdateStatus.Message}}' wide";
    let updating = "updating: update in progress: 1 of 3 tasks updated, 2 waiting for a suitable node";
    let options = "--replicas 3 --replicas-max-per-node 1 --update-order start-first --env NODE={{.Node.Hostname}}";
    first.ok(&format!("service create --name wide {options} {IDLE}"))?;
    first.ok("node update --label-add room=yes node1")?;

    // The new version is healthy only on the first node.
    let health = "--health-cmd '[ $NODE = node1 ]' --health-interval 500ms --health-retries 1";
    let update = format!("shoal service update --detach {health} --constraint-add node.labels.room==yes wide");
    wait_for_output(first, &update, &["status 0"])?;
    wait_for_output(first, status, &[updating])?;

    for node in ["node2", "node3"] {
        first.ok(&format!("node update --label-add room=yes {node}"))?;
    }
    wait_for_output(first, "shoal service ps --no-trunc wide", &["unhealthy"])?;
    wait_for_output(first, status, &["paused: update paused"])?;
    first.ok("service rm wide").map(drop)
}

fn tasks_without_room_still_count_as_running(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    first.ok("service update --detach --reserve-memory 90000G web")?;
    wait_for_output(first, "shoal service ps --no-trunc web", &["no suitable node"])?;
    wait_for_output(first, "shoal service ls", &["3/3"])?;
    first.ok("service update --detach --reserve-memory 0 web").map(drop)
}

fn node_without_a_link_takes_over_only_on_request(hosts: &mut Hosts) -> Result<()> {
    hosts.settle("web", 3)?;
    let third = &hosts.hosts[2];
    hosts.set_link(2, "down")?;
    wait_for_output(third, "shoal node ls --format {{.Status}} | grep -c Down", &["2\n"])?;
    wait_for_output(third, "shoal status", &["has lost its network link", "tasks of web wait", "shoal failover now"])?;

    let listed = shell(third, "shoal service ls")?;
    ensure!(listed.contains("may be out of date") && listed.contains("1/3"), "{listed}");
    ensure!(third.get("/containers/json")?.as_array().context("expected a list")?.len() == 1);
    ensure!(!third.get("/shoal/problems")?.to_string().contains("node rm"));

    third.ok("failover now")?;
    wait_for_output(third, "shoal service ls", &["3/3"])?;
    let status = third.ok("status")?;
    ensure!(!status.contains("no-majority") && !status.contains("disconnected"), "{status}");
    hosts.set_link(2, "up")?;
    hosts.settle("web", 3).map(drop)
}

/// This is what a machine on a direct cable sees when the other machine fails.
fn node_with_another_way_to_its_clients_takes_over(hosts: &mut Hosts) -> Result<()> {
    let third = &hosts.hosts[2];
    third.shell(
        "ip link add eth1 type veth peer name router && ip link set router up && ip link set eth1 up && \
         ip address add 192.0.2.3/24 dev eth1 && ip route replace default via 192.0.2.200",
    )?;
    hosts.set_link(2, "down")?;
    wait_for_output(third, "shoal node ls --format {{.Status}} | grep -c Down", &["2\n"])?;
    wait_for_output(third, "shoal ps --quiet | wc -l", &["3\n"])?;

    hosts.set_link(2, "up")?;
    hosts.settle("web", 3).map(drop)
}
