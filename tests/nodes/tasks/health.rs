//! Tests health checks, and what an operator can find out about an unhealthy task.

use std::fs;

use anyhow::{Context, Result, ensure};

use crate::support::scripted::{CHECKED, TOOLS, directory, in_state, load, run, script, tasks};
use crate::support::{Lab, Node, dns, text, until};

pub(crate) fn health_check_gates_and_replaces_task(lab: &mut Lab) -> Result<()> {
    let out = directory(lab, "health")?;
    let bind = format!("type=bind,source={},target=/out", out.display());

    // Test the service's own health check first, then the image's health check.
    let own = "--health-cmd /out/check --health-interval 300ms --health-retries 2";
    script(&out, "exec sleep 600\n")?;
    fs::write(out.join("check"), "#!/bin/sh\ntest -e /out/ok\n")?;
    fs::set_permissions(out.join("check"), std::os::unix::fs::PermissionsExt::from_mode(0o755))?;

    for (name, image, check) in [("checked", TOOLS, own), ("inherits", CHECKED, "")] {
        let _ = fs::remove_file(out.join("ok"));

        // The start period keeps the task from becoming unhealthy before the test has seen it start.
        let patient = format!("--health-start-period 20s --restart-delay 100ms --mount {bind}");
        lab.ok(&format!("service create --detach --name {name} {check} {patient} {image} /bin/sh /out/run"))?;
        let node = &lab.nodes[1];
        until("the task is starting", || {
            let tasks = tasks(node, name)?;
            ensure!(in_state(&tasks, "starting").len() == 1, "{tasks:#?}");
            Ok(())
        })?;
        ensure!(dns::ask(node, name)?.addresses.is_empty(), "{name} is in DNS before it is healthy");

        fs::write(out.join("ok"), "")?;
        lab.settle(name, 1)?;
        let first = lab.nodes[0].running(name)?[0]["ID"].clone();
        until("the service is in DNS", || {
            ensure!(dns::ask(node, name)?.addresses.len() == 1, "{name} is not in DNS");
            Ok(())
        })?;

        fs::remove_file(out.join("ok"))?;
        until("the unhealthy task is stopped", || {
            let tasks = tasks(node, name)?;
            let failed = in_state(&tasks, "failed");
            let ended = failed.iter().find(|task| task["ID"] == first).context("the task has not failed")?;
            ensure!(ended["Status"]["Err"] == "task: unhealthy container", "{ended:#?}");
            ensure!(tasks.iter().any(|task| task["ID"] != first), "the task was not replaced");
            Ok(())
        })?;

        fs::write(out.join("ok"), "")?;
        lab.settle(name, 1)?;
        lab.ok(&format!("service rm {name}"))?;
    }

    // With the image's health check disabled, the task runs although the check would fail.
    fs::remove_file(out.join("ok"))?;
    lab.ok(&format!("service create --detach --name off --no-healthcheck --mount {bind} {CHECKED} /bin/sh /out/run"))?;
    lab.settle("off", 1)?;
    lab.ok("service rm off")?;
    Ok(())
}

pub(crate) fn tcp_and_http_health_checks_work(lab: &mut Lab) -> Result<()> {
    lab.ok("service create --detach --name http --replicas 3 --health-http 80/any --health-interval 1s whoami:latest")?;
    lab.ok("service create --detach --name tcp --replicas 3 --health-tcp 80 --health-interval 1s whoami:latest")?;
    let never = "--health-tcp 81 --health-interval 200ms --health-retries 2 --restart-condition none";
    lab.ok(&format!("service create --detach --name never {never} whoami:latest"))?;
    lab.settle("http", 3)?;
    lab.settle("tcp", 3)?;
    until("the task with the closed port is no longer restarted", || {
        let tasks = tasks(&lab.nodes[2], "never")?;
        let failed = in_state(&tasks, "failed");
        let why = "task: unhealthy container; given up after 1 attempt";
        ensure!(failed.len() == 1 && failed[0]["Status"]["Err"] == why, "{tasks:#?}");
        Ok(())
    })?;
    ensure!(lab.nodes[2].running("never")?.is_empty());

    ["http", "tcp", "never"].iter().try_for_each(|name| lab.ok(&format!("service rm {name}")).map(drop))
}

/// A restarted daemon must not remove healthy tasks from DNS.
pub(crate) fn health_survives_daemon_restart(lab: &mut Lab) -> Result<()> {
    let check = "--health-http 80/ --health-interval 1s --constraint node.hostname==node2";
    lab.ok(&format!("service create --detach --name kept {check} whoami:latest"))?;
    lab.settle("kept", 1)?;
    let before = lab.nodes[0].running("kept")?[0]["ID"].clone();

    // Any node can report the health of a task on another node.
    let path = format!("/containers/{}/json", before.as_str().context("expected an ID")?);
    let health = lab.nodes[0].api("GET", &path, b"")?.1["State"]["Health"].clone();
    ensure!(health["Status"] == "healthy" && health["FailingStreak"] == 0, "{health}");

    let last = health["Log"].as_array().and_then(|log| log.last()).context("expected a health check result")?;
    ensure!(last["ExitCode"] == 0 && last["Output"].as_str().is_some_and(|printed| printed.contains("200")), "{last}");
    lab.nodes[1].kill()?;
    lab.nodes[1].start()?;
    lab.settle("kept", 1)?;
    let after = lab.nodes[0].running("kept")?[0]["ID"].clone();
    ensure!(before == after, "another task runs: {before} became {after}");

    lab.ok("service rm kept")?;
    Ok(())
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
