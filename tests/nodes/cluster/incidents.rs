//! Tests what operators rely on after an incident: image tags, task history, OOM events and health check output.

use std::fs;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::lone::Lone;
use crate::support::{Lab, Node, shoal, signal, text, tools, until};

/// Runs a command whose last arguments contain spaces, and returns its output.
fn run(node: &Node, line: &str, last: &[&str]) -> Result<String> {
    let socket = node.socket().display().to_string();
    let words = ["--socket", &socket].into_iter().chain(line.split_whitespace()).chain(last.iter().copied());
    let output = shoal(&words.collect::<Vec<_>>())?;
    ensure!(output.status.success(), "shoal {line} {last:?}: {}", text(&output));
    Ok(text(&output))
}

/// Loads a version of an image that contains the shell tools.
fn load(node: &Node, image: &str, version: u32) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let archive = tools::archive(directory.path(), image, &json!({ "Labels": { "version": version.to_string() } }))?;
    run(node, &format!("image load {}", archive.display()), &[]).map(drop)
}

/// Returns the digest to which a node would pin a service.
fn resolved(node: &Node, image: &str) -> Result<Value> {
    let (status, answer) = node.api("GET", &format!("/distribution/{image}/json"), b"")?;
    ensure!(status == 200, "{}: {answer}", node.name);
    Ok(answer["Descriptor"]["digest"].clone())
}

pub(crate) fn newest_tag_wins_on_every_manager(lab: &mut Lab) -> Result<()> {
    const IMAGE: &str = "127.0.0.1:9/moving:1";
    let all_resolve = |wanted: &Value| {
        until("all managers resolve the tag to the newest image", || {
            for node in &lab.nodes {
                let found = resolved(node, IMAGE)?;
                ensure!(found == *wanted, "{} resolves {found} instead of {wanted}", node.name);
            }
            Ok(())
        })
    };

    load(&lab.nodes[1], IMAGE, 1)?;
    let old = resolved(&lab.nodes[1], IMAGE)?;
    all_resolve(&old)?;

    load(&lab.nodes[0], IMAGE, 2)?;
    let new = resolved(&lab.nodes[0], IMAGE)?;
    ensure!(new != old, "the second load had no effect");
    all_resolve(&new)?;

    // This changes nothing in the node's own store.
    run(&lab.nodes[1], &format!("image tag {IMAGE} {IMAGE}"), &[])?;
    all_resolve(&old)?;

    for node in &lab.nodes[..2] {
        run(node, &format!("image rm {IMAGE}"), &[])?;
    }
    until("the removed tag is unknown", || {
        ensure!(resolved(&lab.nodes[2], IMAGE).is_err(), "the tag still resolves");
        Ok(())
    })
}

/// Uses a task that never leaves the starting state, on another node than the one that receives the commands.
pub(crate) fn sick_task_can_be_examined(lab: &mut Lab) -> Result<()> {
    let [node, home, _] = &lab.nodes[..] else { anyhow::bail!("expected three nodes") };
    load(node, "127.0.0.1:9/sick:1", 1)?;
    let create = format!(
        "service create --detach --name sick --constraint node.hostname=={} --limit-memory 16m --stop-grace-period 1s \
         --health-start-period 1h --health-cmd",
        home.name
    );
    let check = r"printf 'no \033queue\n'; exit 3";
    run(node, &create, &[check, "127.0.0.1:9/sick:1", "/bin/sh", "-c", "sleep 3600"])?;

    let examined = examine(node, home);
    lab.ok("service rm sick")?;
    examined
}

fn examine(node: &Node, home: &Node) -> Result<()> {
    until("`why` shows the output of the health check", || {
        let why = run(node, "why sick.1", &[])?;
        ensure!(why.contains("health check failed with exit code 3") && why.contains(r"| no \u001bqueue"), "{why}");
        Ok(())
    })?;

    let state = || anyhow::Ok(node.api("GET", "/containers/sick.1/json", b"")?.1["State"].clone());
    ensure!(state()?["OOMKilled"] == false, "{}", state()?);
    let killed = node.command("exec sick dd if=/dev/zero of=/dev/null bs=128M count=1")?;
    ensure!(killed.status.code() == Some(137), "{}: {}", killed.status, text(&killed));

    until("the OOM kill is reported", || {
        let state = state()?;
        ensure!(state["OOMKilled"] == true && state["Running"] == true, "{state}");
        let events = run(home, "events --since 10m --until 0s --filter event=oom --filter service=sick", &[])?;
        ensure!(events.lines().count() == 1, "{events}");
        Ok(())
    })
}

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
