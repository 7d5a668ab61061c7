//! Tests that the history and the logs of tasks survive a power loss.

use std::fs;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use crate::support::lone::Lone;
use crate::support::{signal, until};

pub(crate) fn history_and_logs_survive_power_loss() -> Result<()> {
    let mut node = Lone::start()?;
    let stack = "services: { db: { image: tiny:1, deploy: { restart_policy: { delay: 100ms, max_attempts: 1 } }, \
                 command: [/bin/sh, -c, \"trap 'exit 3' TERM; echo last words; sleep 3600 & wait\"] } }";
    fs::write(node.path("stack.yml"), stack)?;
    node.ok(&format!("stack deploy --detach --compose-file {} one", node.path("stack.yml").display()))?;
    let logged = |node: &Lone, tasks: usize| {
        until(&format!("the logs of {tasks} tasks are readable"), || {
            let logs = node.ok("service logs --raw one_db")?;
            ensure!(logs == "last words\n".repeat(tasks), "{logs}");
            Ok(())
        })
    };

    logged(&node, 1)?;
    let failed = node.settle(1)?.pop_first().context("expected a task")?;
    node.api("POST", &format!("/containers/{failed}/stop"))?;
    logged(&node, 2)?;
    until("the outcome is stored", || Ok(fs::metadata(node.bundles().join(&failed).join("outcome.json"))?))?;
    let interrupted = node.settle(1)?.pop_first().context("expected a task")?;
    let status = |node: &Lone, id: &str| anyhow::Ok(node.api("GET", &format!("/tasks/{id}"))?["Status"].clone());
    let before = status(&node, &failed)?;

    node.kill()?;
    for shim in node.shims() {
        signal(shim, Signal::SIGKILL)?;
    }
    let log = node.bundles().join(&interrupted).join("log.json");
    fs::write(&log, fs::read_to_string(&log)? + "{\"log\":\"torn")?;
    node.up()?;

    // The slot has used its only restart, so the third task shows that the interruption is not an attempt.
    logged(&node, 3)?;
    ensure!(status(&node, &failed)? == before, "{} was {before}", status(&node, &failed)?);
    let after = status(&node, &interrupted)?;
    ensure!(after["Err"].as_str().is_some_and(|error| error.contains("lost power")), "{after}");

    node.ok("service rm one_db")?;
    node.settle(0).map(drop)
}
