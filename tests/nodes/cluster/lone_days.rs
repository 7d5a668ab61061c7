//! Tests how the containers of a single node survive failures of the daemon, their shims and the host.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;

use crate::support::lone::Lone;
use crate::support::{PROGRAM, signal, tools, until};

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

pub(crate) fn killed_shim_gets_task_replaced() -> Result<()> {
    let node = Lone::start()?;
    node.ok("service create --detach --name web --replicas 2 tiny:1")?;
    let before = node.settle(2)?;
    signal(*node.shims().first().context("expected a shim")?, Signal::SIGKILL)?;
    until("another task runs", || {
        let now = node.running()?;
        ensure!(now.len() == 2 && now != before, "{now:?}");
        Ok(())
    })?;

    let after = node.settle(2)?;
    ensure!(before.intersection(&after).count() == 1, "{before:?} {after:?}");
    let printed = node.ok("service ps --no-trunc web")?;
    ensure!(printed.contains("shim was killed"), "{printed}");
    Ok(())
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

/// The last node leaves only with `--force`. It then deletes its cluster state and keeps its images.
pub(crate) fn leave_deletes_cluster_state() -> Result<()> {
    let mut node = Lone::start()?;
    node.ok("service create --detach --name web --replicas 2 tiny:1")?;
    node.settle(2)?;
    let refused = node.ok("leave").expect_err("the last node must not leave without --force").to_string();
    ensure!(refused.contains("no other node of this cluster is up") && refused.contains("--force"), "{refused}");

    node.settle(2)?;
    let before = node.api("GET", "/shoal/status")?["node"]["id"].clone();
    node.ok("leave --force")?;
    node.ended()?;
    let counts = node.counts()?;
    ensure!(counts.bundles == 0 && counts.shims == 0 && counts.groups == 0, "{counts:?}");
    ensure!(
        !node.path("data/identity").exists() && !node.path("data/state").exists(),
        "the identity or the state was not deleted"
    );

    node.up()?;
    ensure!(node.api("GET", "/shoal/status")?["node"]["id"] != before, "the node kept its ID");
    ensure!(node.ok("service ls")?.lines().count() == 1, "{}", node.ok("service ls")?);
    ensure!(node.ok("image ls")?.contains("tiny"), "{}", node.ok("image ls")?);

    node.stop()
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

/// The query must not be lost, because the container's resolver retries only after 5 s.
pub(crate) fn dns_query_survives_daemon_restart() -> Result<()> {
    let mut node = Lone::start()?;
    let out = node.path("out");
    fs::create_dir(&out)?;
    let script = "until [ -e /out/ask ]; do sleep 0.02; done\ntouch /out/asks\n\
                  getent ahostsv4 page > /out/answer\ntouch /out/answered\nsleep 1000\n";
    fs::write(out.join("run"), script)?;
    let archive = tools::archive(&node.path("."), "tools:1", &json!({}))?;
    node.ok(&format!("image load {}", archive.display()))?;

    node.ok("network create back")?;
    node.ok("service create --detach --name web --network name=back,alias=page tiny:1")?;
    let mount = format!("--mount type=bind,source={},target=/out", out.display());
    node.ok(&format!("service create --detach --name asks --network back {mount} tools:1 /bin/sh /out/run"))?;
    let tasks = node.settle(2)?;
    let there = |name: &str| until(name, || fs::metadata(out.join(name)).context(name.to_owned()).map(drop));
    node.stop_for_restart()?;

    fs::write(out.join("ask"), "")?;
    there("asks")?;
    let asked = Instant::now();
    thread::sleep(Duration::from_millis(500));
    node.up()?;
    there("answered")?;
    let took = asked.elapsed();
    let answer = fs::read_to_string(out.join("answer"))?;
    ensure!(took < Duration::from_secs(5) && answer.starts_with("10."), "after {took:?}: {answer:?}");
    ensure!(node.settle(2)? == tasks, "a task was restarted");
    Ok(())
}

/// A node with a full disk keeps serving and can restart. When it cannot write at all, the daemon exits and leaves
/// its tasks running.
pub(crate) fn full_disk_stops_no_task() -> Result<()> {
    let mut node = Lone::start()?;
    node.stop()?;
    node.move_to_disk(64)?;
    node.up()?;
    node.ok("service create --detach --name web --replicas 2 tiny:1")?;
    let tasks = node.settle(2)?;
    let filler = node.path("data/filler");
    let further = node.path("data/further");
    fill(&filler)?;

    let bytes = "x".repeat(50_000);
    let (succeeded, printed) = node.run("config create kept -", &bytes)?;
    ensure!(succeeded && node.log().contains("the disk is full"), "{printed}{}", node.log());

    node.kill()?;
    node.up()?;
    ensure!(node.settle(2)? == tasks, "a task was restarted");

    // Also use up the space that is preallocated for the log.
    let log = fs::File::options().write(true).open(node.path("data/state/log"))?;
    log.set_len(log.metadata()?.len())?;
    fill(&further)?;
    let (succeeded, printed) = node.run("config create lost -", &bytes)?;
    ensure!(!succeeded && printed.contains("No space left"), "{printed}");
    ensure!(node.ended().is_err(), "the daemon must exit with an error when it cannot write");

    fs::remove_file(filler)?;
    fs::remove_file(further)?;
    node.up()?;
    ensure!(node.settle(2)? == tasks, "a task was restarted");

    let configs = node.ok("config ls")?;
    ensure!(configs.contains("kept") && !configs.contains("lost"), "{configs}");
    node.ok("service rm web")?;
    node.settle(0)?;
    Ok(())
}

/// Fills the disk by writing to this file.
fn fill(filler: &Path) -> Result<()> {
    let mut file = fs::File::create(filler)?;
    while file.write_all(&[0; 4096]).is_ok() {}
    Ok(())
}
