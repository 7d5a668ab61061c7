//! Tests conflicting writes and fenced services during a network partition.

use anyhow::{Result, ensure};
use serde_json::Value;

use crate::support::lab::processes_of_tasks;
use crate::support::{Lab, text, until};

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
