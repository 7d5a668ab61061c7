//! Tests failures in a cluster: failing tasks, rejected joins, partitions, killed daemons and damaged logs.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::support::hosts::Host;
use crate::support::{Lab, Node, signal, skip, text, traces, until};

pub(crate) fn missing_command_backs_off(lab: &mut Lab) -> Result<()> {
    check_error_and_backoff(
        lab,
        "missing",
        "service create --detach --name missing --entrypoint /no/such/command whoami:latest",
        "/no/such/command",
    )
}

pub(crate) fn exiting_task_backs_off(lab: &mut Lab) -> Result<()> {
    check_error_and_backoff(
        lab,
        "exits",
        "service create --detach --name exits whoami:latest --nonsense",
        "non-zero exit (1)",
    )
}

/// Creates a service that cannot run, and checks that the error is shown and that the restart delay doubles.
fn check_error_and_backoff(lab: &Lab, name: &str, create: &str, error: &str) -> Result<()> {
    let started = Instant::now();
    lab.ok(create)?;
    until("the error is shown", || {
        let printed = lab.ok(&format!("service ps --no-trunc {name}"))?;
        ensure!(printed.contains(error), "{printed}");
        Ok(())
    })?;

    for node in &lab.nodes {
        let failed = until("every node shows the failure count and the next retry", || {
            let printed = text(&node.command(&format!("service ps --no-trunc {name}"))?);
            let (_, failed) = printed.split_once("\"failed ").with_context(|| printed.clone())?;
            let (times, next) = failed.split_once(" times, next try in ").with_context(|| printed.clone())?;
            ensure!(next.split_once(" s\"").is_some_and(|(seconds, _)| seconds.parse::<u64>().is_ok()), "{printed}");
            let times: u32 = times.parse()?;
            ensure!(times >= 4, "{printed}");
            Ok(times)
        })?;
        let least = (1 << (failed - 1)) - 1;
        let passed = started.elapsed().as_secs();
        ensure!(passed >= least, "failed {failed} times in {passed} s, which takes {least} s at least");
    }

    let why = lab.ok(&format!("why {name}.1"))?;
    ensure!(why.contains("failed "), "{why}");
    lab.ok(&format!("service rm {name}"))?;
    Ok(())
}

pub(crate) fn abandoned_task_is_never_restarted(lab: &mut Lab) -> Result<()> {
    let create = "service create --detach --name once --restart-condition none whoami:latest --nonsense";
    lab.ok(create)?;
    let ended = |node: &Node| -> Result<Vec<Value>> {
        let (_, tasks) = node.api("GET", "/tasks?filters=%7B%22service%22%3A%5B%22once%22%5D%7D", b"")?;
        let tasks = tasks.as_array().with_context(|| tasks.to_string())?.clone();
        let given_up = |task: &Value| task["Status"]["Err"].to_string().contains("given up after 1 attempt");
        ensure!(tasks.len() == 1 && given_up(&tasks[0]), "{tasks:?}");
        Ok(tasks)
    };

    let node_id = until("the task is no longer restarted", || ended(&lab.nodes[0]))?[0]["NodeID"].clone();
    let ran_on =
        |node: &Node| Ok::<_, anyhow::Error>(node.api("GET", "/shoal/status", b"")?.1["node"]["id"] == node_id);
    let mut ran = None;

    for node in &lab.nodes {
        if ran_on(node)? {
            ran = Some(node.clone());
        }
    }

    let ran = ran.context("the task ran on none of the nodes")?;
    ran.kill()?;
    ran.start()?;
    lab.settle("web", 3)?;
    lab.ok(&format!("node update --availability drain {}", ran.name))?;
    until("the slot moves to another node", || {
        let why = lab.ok("why once.1")?;
        ensure!(!why.contains(&format!("on {}:", ran.name)) && why.contains("given up after 1 attempt"), "{why}");
        Ok(())
    })?;

    // Wait until the other tasks of the drained node have moved.
    lab.settle("web", 3)?;
    for node in &lab.nodes {
        ended(node)?;
    }

    lab.ok(&format!("node update --availability active {}", ran.name))?;
    lab.ok("service rm once")?;
    lab.settle("web", 3)
}

pub(crate) fn foreign_token_is_rejected(lab: &mut Lab) -> Result<()> {
    let founder = lab.up(2, "other", &["--listen", "198.18.106.3:8946"])?;
    let socket = founder.socket.clone();
    let token = until("the other cluster has a token", || {
        let output = crate::support::shoal(&[
            "--socket",
            socket.to_str().context("the path is not UTF-8")?,
            "join-token",
            "--quiet",
        ])?;
        ensure!(output.status.success(), "{}", founder.log());
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    })?;

    let arguments = ["--listen", "198.18.106.2:8946", "--seed", "198.18.106.1:7946", "--token", &token];
    let joiner = lab.up(1, "foreigner", &arguments)?;
    until("the join is rejected", || {
        let printed = joiner.log();
        let refused = ["another cluster", "fingerprint", "CA"].iter().any(|word| printed.contains(word));
        ensure!(refused, "{printed}");
        Ok(())
    })?;
    ensure!(!joiner.socket.exists() || !joiner.log().contains("member"), "{}", joiner.log());

    let printed = lab.ok("node ls")?;
    ensure!(!printed.contains("foreigner") && !printed.contains("other"), "a foreign node became a member:\n{printed}");
    until("the second daemon on the host logs why it adds no routes", || {
        ensure!(founder.log().contains("carries the packets of another node"), "{}", founder.log());
        Ok(())
    })?;

    for outsider in [&founder, &joiner] {
        lab.stop(outsider)?;
    }

    let route = ["-n", &lab.nodes[2].namespace, "-4", "route", "show", "root", "10.64.0.0/10"];
    let route = text(&std::process::Command::new("ip").args(route).output()?);
    ensure!(route.matches("/24 dev shoal0").count() >= 3, "the extra daemon took over the routes of node3: {route:?}");
    Ok(())
}

pub(crate) fn join_with_clock_skew_is_rejected(lab: &mut Lab) -> Result<()> {
    // libfaketime shifts the wall clock of the process that loads it.
    let faketime = format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
    if !Path::new(&faketime).exists() {
        return skip("libfaketime is not installed, so no process can have another clock");
    }

    let token = lab.ok("join-token --quiet")?.trim().to_owned();
    for (name, shift) in [("ahead", "+2h"), ("behind", "-2h")] {
        let arguments = ["--listen", "198.18.106.3:8948", "--seed", "198.18.106.1:7946", "--token", &token];
        let clock = [("LD_PRELOAD", faketime.as_str()), ("FAKETIME", shift), ("FAKETIME_DONT_FAKE_MONOTONIC", "1")];
        let outsider = lab.up_with(2, name, &arguments, &clock)?;
        until("both nodes log the clock skew", || {
            let here = outsider.log();
            let there = fs::read_to_string(lab.nodes[0].directory.join("log"))?;
            ensure!(here.contains("clock") && there.contains("clock"), "joiner:\n{here}\nseed:\n{there}");
            Ok(())
        })?;
        let nodes = lab.ok("node ls")?;
        ensure!(!nodes.contains(name), "{nodes}");
        lab.stop(&outsider)?;
    }
    Ok(())
}

pub(crate) fn conflict_lasts_until_next_write(lab: &mut Lab) -> Result<()> {
    let written = lab.ok("service scale --detach web=3")?;
    ensure!(!written.contains("stored on"), "{written}");
    lab.hosts.set_link(2, "down")?;

    for (node, line) in [(0, "service scale --detach web=5"), (2, "service scale --detach web=4")] {
        until("both sides detect the partition", || {
            let status = text(&lab.nodes[node].command("node ls")?);
            ensure!(status.matches("Down").count() == if node == 0 { 1 } else { 2 }, "{status}");
            Ok(())
        })?;
        let printed = text(&lab.nodes[node].command(line)?);
        let alone = printed.contains("stored on this node's disk only: no other node is up");
        ensure!(alone == (node == 2) && printed.contains("web scaled to"), "{}: {printed}", lab.nodes[node].name);
    }

    lab.hosts.set_link(2, "up")?;
    until("the conflict is shown everywhere", || {
        for node in &lab.nodes {
            let printed = text(&node.command("conflicts")?);
            ensure!(printed.contains("node3") && printed.matches("web").count() >= 2, "{}: {printed}", node.name);
        }
        let inspected = lab.ok("service inspect web")?;
        ensure!(inspected.contains("\"Conflict\"") && inspected.matches("\"author_name\"").count() == 2, "{inspected}");
        Ok(())
    })?;

    lab.settle("web", 4)?;
    lab.ok("service scale --detach web=3")?;
    until("a write resolves the conflict", || {
        let printed = lab.nodes[1].command("conflicts")?;
        ensure!(!text(&printed).contains("web"), "{}", text(&printed));
        Ok(())
    })
}

pub(crate) fn fenced_service_runs_on_majority_only(lab: &mut Lab) -> Result<()> {
    let create = "service create --detach --name safe --replicas 3 --partition fenced --stop-grace-period 1s";
    lab.ok(&format!("{create} --replicas-max-per-node 2 whoami:latest"))?;
    lab.settle("safe", 3)?;
    let (_, status) = lab.nodes[2].api("GET", "/shoal/status", b"")?;
    let tasks = lab.nodes[2].running("safe")?;
    let cut: Vec<&str> = tasks
        .iter()
        .filter(|task| task["NodeID"] == status["node"]["id"])
        .filter_map(|task| task["ID"].as_str())
        .collect();
    ensure!(!cut.is_empty(), "node3 runs no task of the service");

    lab.hosts.set_link(2, "down")?;
    let started = std::time::Instant::now();
    let runs = || cut.iter().any(|id| processes_of_tasks(lab).contains_key(*id));
    until("the tasks on node3 have stopped", || {
        ensure!(!runs());
        Ok(())
    })?;
    println!("     stopped on the minority side after {:.1} s", started.elapsed().as_secs_f32());

    // No replacement may start before the isolated tasks have stopped.
    let there = |task: &Value| task["NodeID"] == status["node"]["id"];
    let others = || Ok::<_, anyhow::Error>(lab.nodes[0].running("safe")?.iter().filter(|task| !there(task)).count());

    // A task may also have to move within the majority side, in which case it waits too.
    ensure!(others()? <= 3 - cut.len(), "{} others run already", others()?);
    until("the pending tasks show the reason", || {
        let printed = lab.ok("service ps --no-trunc safe")?;
        ensure!(printed.contains("fenced"), "{printed}");
        Ok(())
    })?;

    until("the majority runs all tasks", || {
        ensure!(others()? == 3, "{} run", others()?);
        Ok(())
    })?;
    println!("     all tasks run on the majority side after {:.1} s", started.elapsed().as_secs_f32());
    ensure!(!runs(), "the service runs on both sides");

    lab.hosts.set_link(2, "up")?;
    lab.settle("safe", 3)?;
    lab.ok("service rm safe")?;
    lab.settle("web", 3)
}

pub(crate) fn rejoined_node_gets_new_id(lab: &mut Lab) -> Result<()> {
    let mut ids = BTreeSet::new();
    for role in ["worker", "manager"] {
        let token = lab.ok(&format!("join-token {role} --quiet"))?.trim().to_owned();
        let arguments = ["--listen", "198.18.106.3:8948", "--seed", "198.18.106.1:7946", "--token", &token];
        let guest = lab.up(2, "guest", &arguments)?;
        let id = until("the guest is a member", || {
            let (_, nodes) = lab.nodes[0].api("GET", "/nodes", b"")?;
            let is_guest = |node: &&Value| node["Description"]["Hostname"] == "guest";
            let guest = nodes.as_array().and_then(|nodes| nodes.iter().find(is_guest)).context("no guest")?;
            ensure!(guest["Status"]["State"] == "ready" && guest["Spec"]["Role"] == role, "{guest}");
            guest["ID"].as_str().map(str::to_owned).context("the node has no ID")
        })?;

        ids.insert(id);
        let socket = guest.socket.to_str().context("the path is not UTF-8")?;
        if role == "worker" {
            check_worker_is_read_only(socket)?;
        }

        let host = format!("unix://{socket}");
        let printed = std::process::Command::new("docker").args(["--host", &host, "swarm", "leave"]).output()?;
        ensure!(printed.status.success() && text(&printed).contains("Node left the swarm."), "{}", text(&printed));

        until("the daemon exits", || {
            ensure!(lab.ended(&guest)? == Some(true), "{}", guest.log());
            Ok(())
        })?;

        until("the node can be removed", || lab.ok("node rm guest").map(drop))?;
    }
    ensure!(ids.len() == 2, "the node rejoined with the same ID: {ids:?}");
    Ok(())
}

fn check_worker_is_read_only(socket: &str) -> Result<()> {
    until("the worker lists the service", || {
        let printed = text(&crate::support::shoal(&["--socket", socket, "service", "ls"])?);
        ensure!(printed.contains("web"), "{printed}");
        Ok(())
    })?;

    for line in [&["service", "scale", "web=9"][..], &["service", "rm", "web"], &["join-token"]] {
        let output = crate::support::shoal(&[&["--socket", socket], line].concat())?;
        ensure!(!output.status.success() && text(&output).contains("manager"), "{line:?}: {}", text(&output));
    }
    Ok(())
}

pub(crate) fn unreachable_seed_is_retried(lab: &mut Lab) -> Result<()> {
    let token = lab.ok("join-token --quiet")?.trim().to_owned();
    let seed = "198.18.106.77:7946";
    let lonely = lab.up(2, "lonely", &["--listen", "198.18.106.3:8947", "--seed", seed, "--token", &token])?;
    until("the daemon logs more than one attempt", || {
        let printed = lonely.log();
        ensure!(printed.matches(seed).count() >= 2, "{printed}");
        Ok(())
    })?;
    ensure!(lab.ended(&lonely)?.is_none(), "the daemon gave up: {}", lonely.log());

    lab.stop(&lonely)
}

/// Returns the oldest process of each task of the lab that has processes.
fn processes_of_tasks(lab: &Lab) -> BTreeMap<String, i32> {
    let nodes: Vec<String> = lab.hosts.hosts.iter().flat_map(Host::ids).collect();
    let mut found = BTreeMap::new();
    for pid in traces::pids() {
        let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        let task = groups.lines().find_map(|line| line.split_once("/shoal/")?.1.split('/').nth(1).map(str::to_owned));
        if let Some(task) = task
            && nodes.iter().any(|node| groups.contains(node))
        {
            let oldest = found.entry(task).or_insert(pid);
            *oldest = pid.min(*oldest);
        }
    }

    found
}

/// Returns the ID and the process of the `web` task that runs on a node.
fn own_task(lab: &Lab, node: &Node) -> Result<(String, i32)> {
    let (_, status) = node.api("GET", "/shoal/status", b"")?;
    let tasks = node.running("web")?;
    let own = tasks.iter().find(|task| task["NodeID"] == status["node"]["id"]).context("the node runs no task")?;
    let id = own["ID"].as_str().context("expected an ID")?.to_owned();
    let pid = *processes_of_tasks(lab).get(&id).with_context(|| format!("task {id} has no process"))?;
    Ok((id, pid))
}

pub(crate) fn killed_daemon_leaves_tasks_running(lab: &mut Lab) -> Result<()> {
    let node = lab.nodes[1].clone();
    let (id, pid) = until("the node runs a task", || own_task(lab, &node))?;
    node.kill()?;
    ensure!(processes_of_tasks(lab).get(&id) == Some(&pid), "the task died with the daemon");

    node.start()?;
    lab.settle("web", 3)?;

    // The other nodes may have replaced the task in the meantime. If not, the daemon must adopt the process.
    let (after, adopted) = until("the node runs a task again", || own_task(lab, &node))?;
    ensure!(after != id || adopted == pid, "task {id} was started again as process {adopted}, it was {pid}");
    until("replaced tasks have ended", || {
        let processes = processes_of_tasks(lab);
        ensure!(processes.len() == 3, "{processes:?}");
        Ok(())
    })
}

/// The kernel needs a moment to release the lock, the ports and the interface of a killed process.
pub(crate) fn node_restarts_right_after_kill(lab: &mut Lab) -> Result<()> {
    let node = lab.nodes[1].clone();
    for _ in 0..5 {
        signal(node.pid()?, Signal::SIGKILL)?;
        node.start()?;
    }
    lab.settle("web", 3)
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
