//! Tests the reported reason for the end of a task, and the restart policy.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::support::lone::Lone;
use crate::support::scripted::{TOOLS, directory, in_state, script, tasks};
use crate::support::{Lab, Node, docker, signal, text, until};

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

pub(crate) fn exit_reason_is_reported(lab: &mut Lab) -> Result<()> {
    let out = directory(lab, "ends")?;
    let bind = format!("type=bind,source={},target=/out", out.display());

    for (name, script_text, limit, expected) in [
        ("code", "exit 7\n", "", "task: non-zero exit (7)"),
        ("signal", "kill -9 $$\n", "--init", "task: non-zero exit (137)"),
        ("memory", "exec dd if=/dev/zero of=/dev/null bs=128M count=1\n", "--limit-memory 16m", "OOM killed"),
    ] {
        script(&out, script_text)?;
        let create = format!("service create --detach --name {name} --restart-condition none {limit} --mount {bind}");
        lab.ok(&format!("{create} {TOOLS} /bin/sh /out/run"))?;

        until("the exit is reported", || {
            let tasks = tasks(&lab.nodes[1], name)?;
            let failed = in_state(&tasks, "failed");
            let error = failed.first().and_then(|task| task["Status"]["Err"].as_str()).unwrap_or_default();
            ensure!(error.contains(expected), "{name}: {error:?}, {tasks:#?}");
            Ok(())
        })?;

        let task = tasks(&lab.nodes[1], name)?[0].clone();
        check_event(lab, &task, "die", true)?;
        check_event(lab, &task, "oom", name == "memory")?;

        lab.ok(&format!("service rm {name}"))?;
    }
    Ok(())
}

/// Checks whether the node that ran a task reports this event for it.
fn check_event(lab: &Lab, task: &Value, event: &str, expected: bool) -> Result<()> {
    let is_home = |node: &&Node| node.api("GET", "/info", b"").is_ok_and(|(_, info)| info["ID"] == task["NodeID"]);
    let home = lab.nodes.iter().find(is_home).context("the task's node was not found")?;
    let id = task["ID"].as_str().context("expected an ID")?;
    until(&format!("{event} of {id} is reported: {expected}"), || {
        let filters = ["--filter", &format!("event={event}"), "--filter", &format!("container={id}")];
        let reported = docker(home, &[&["events", "--since", "10m", "--until", "0s"][..], &filters].concat())?;
        ensure!(reported.contains(&format!("container {event} {id}")) == expected, "{reported:?}");
        Ok(())
    })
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
