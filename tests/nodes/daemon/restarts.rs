//! Tests that tasks survive when their daemon is killed, stopped or replaced, and run again after a reboot.

use std::collections::BTreeSet;
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use crate::support::lab::processes_of_tasks;
use crate::support::lone::Lone;
use crate::support::{Lab, Node, PROGRAM, signal, until};

/// The number of points in a container's lifecycle at which the daemon is killed, and the time between them.
const STAGES: u32 = 24;
const STAGE: Duration = Duration::from_millis(25);

/// Kills the daemon at successive points while a service scales. In the end, each replica runs exactly once.
pub(crate) fn daemon_survives_kill_at_every_stage() -> Result<()> {
    let mut node = Lone::start()?;
    node.ok("service create --detach --name web --replicas 0 tiny:1")?;
    for stage in 0..STAGES {
        let replicas = if stage % 2 == 0 { 4 } else { 1 };
        node.ok(&format!("service scale --detach web={replicas}"))?;
        thread::sleep(STAGE * stage);
        node.kill()?;

        // Kill the daemon again while it adopts the existing containers.
        if stage % 4 == 0 {
            node.launch()?;
            thread::sleep(STAGE * stage / 2);
            node.kill()?;
        }

        node.up()?;
        if stage % 6 == 5 {
            node.settle(replicas).with_context(|| format!("after stage {stage}"))?;
        }
    }

    node.ok("service scale --detach web=3")?;
    let before = node.settle(3)?;
    node.kill()?;
    node.up()?;
    ensure!(node.settle(3)? == before, "killing an idle daemon replaced tasks");

    node.ok("service rm web")?;
    node.settle(0)?;
    node.stop()
}

/// A task that is being stopped when the daemon is killed has neither completed nor failed. Its slot must therefore
/// get a new task, even with the restart condition `none`.
pub(crate) fn interrupted_stop_is_not_a_failure() -> Result<()> {
    let mut node = Lone::start()?;
    let stack = "services: { web: { image: tiny:1, deploy: { restart_policy: { condition: none } }, \
                 command: [/bin/sh, -c, \"trap 'sleep 3; exit 0' TERM; while :; do sleep 3600 & wait; done\"] } }";
    fs::write(node.path("stack.yml"), stack)?;
    node.ok(&format!("stack deploy --detach --compose-file {} one", node.path("stack.yml").display()))?;
    let before = node.settle(1)?;
    node.ok("node update --availability drain lone")?;

    let bundle = node.bundles().join(before.first().context("expected a task")?);
    until("the task is being stopped", || {
        fs::metadata(bundle.join("dismissed")).map(drop).context("the marker file is missing")
    })?;

    node.ok("node update --availability active lone")?;
    node.kill()?;
    node.up()?;
    ensure!(node.shims().len() == 1, "the task exited too early for this test");
    until("a replacement task runs", || {
        let running = node.running()?;
        ensure!(running.len() == 1 && running.is_disjoint(&before), "{running:?}, before {before:?}");
        Ok(())
    })?;

    node.ok("stack rm one")?;
    node.settle(0)?;
    Ok(())
}

/// A reboot keeps files but removes processes, cgroups and interfaces. Files that were not synced may be empty.
pub(crate) fn tasks_run_again_after_reboot() -> Result<()> {
    let mut node = Lone::start()?;
    node.ok("service create --detach --name web --replicas 3 tiny:1")?;
    let before = node.settle(3)?;
    node.kill()?;
    for shim in node.shims() {
        signal(shim, Signal::SIGKILL)?;
    }

    node.remove_groups()?;
    let layers = node.path("data/images/layers");
    for layer in fs::read_dir(&layers)?.flatten().collect::<Vec<_>>() {
        // The new directory lacks the mark of a synced layer.
        fs::remove_dir_all(layer.path())?;
        fs::create_dir_all(layer.path().join("bin"))?;
        fs::write(layer.path().join("bin/sh"), "")?;
    }

    fs::write(node.path("data/images/layers.boot"), "the boot before")?;
    node.up()?;
    let after = node.settle(3)?;
    ensure!(before.is_disjoint(&after), "a task ID was reused: {before:?} {after:?}");

    let printed = node.ok("service ps --no-trunc web")?;
    ensure!(printed.lines().filter(|line| line.contains("Running")).count() == 3, "{printed}");
    node.ok("service rm web")?;
    node.settle(0)?;
    Ok(())
}

/// A daemon that is stopped while it creates containers leaves no container behind.
pub(crate) fn stop_during_task_start_cleans_up() -> Result<()> {
    let mut node = Lone::start()?;
    for pause in [0, 100, 300] {
        node.ok("service create --detach --name web --replicas 12 tiny:1")?;
        thread::sleep(Duration::from_millis(pause));
        node.stop()?;
        let counts = node.counts()?;
        let running: BTreeSet<i32> = node.shims().into_iter().collect();
        ensure!(counts.bundles == 0 && counts.shims == 0 && counts.groups == 0, "{counts:?}, shims {running:?}");
        node.up()?;
        node.ok("service rm web")?;
        node.settle(0)?;
    }
    Ok(())
}

/// The new daemon adopts the running tasks, and starts additional tasks with its own binary.
pub(crate) fn upgraded_daemon_keeps_tasks() -> Result<()> {
    let mut node = Lone::start()?;
    node.kill()?;
    let program = node.path("shoal");
    fs::copy(PROGRAM, &program)?;
    node.program = vec![program.display().to_string()];
    node.up()?;
    node.ok("service create --detach --name web --replicas 3 tiny:1")?;

    let before = node.settle(3)?;
    let shims = node.shims();

    // Replace the binary by renaming, as package managers do, while the old binary is still running.
    let newer = node.path("shoal.new");
    fs::copy(PROGRAM, &newer)?;
    fs::rename(&newer, &program)?;
    node.kill()?;
    node.up()?;
    ensure!(node.settle(3)? == before && node.shims() == shims, "a task was restarted");

    node.ok("service scale --detach web=5")?;
    ensure!(before.is_subset(&node.settle(5)?), "a task was restarted");
    node.ok("service rm web")?;
    node.settle(0)?;
    Ok(())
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
