//! Tests with real containers that each task of a job runs to completion exactly once.

pub(crate) mod schedules;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::support::{Lab, Node, docker, tools, until};

/// The image that contains the shell tools.
pub(crate) const TOOLS: &str = "tools:1";

/// Creates a directory that contains the script. Returns its path and the flag that mounts it at `/out`.
pub(crate) fn directory(lab: &Lab, name: &str, script: &str) -> Result<(PathBuf, String)> {
    let directory = lab.nodes[0].directory.with_file_name(format!("jobs-{name}"));
    fs::create_dir_all(&directory)?;
    let archive = tools::archive(&directory, TOOLS, &json!({}))?;
    lab.ok(&format!("image load {}", archive.display()))?;
    fs::write(directory.join("run"), script)?;
    fs::write(directory.join("runs"), "")?;
    let mount = format!("--mount type=bind,source={},target=/out", directory.display());
    Ok((directory, mount))
}

/// Returns how many tasks have written their line.
pub(crate) fn runs(directory: &Path) -> Result<usize> {
    Ok(fs::read_to_string(directory.join("runs"))?.lines().count())
}

/// Returns a job's running, desired and completed task counts, as one node lists them.
fn counts(lab: &Lab, node: usize, name: &str) -> Result<[u64; 3]> {
    let (_, services) = lab.nodes[node].api("GET", "/services?status=true", b"")?;
    let services = services.as_array().context("expected a list")?;
    let job = services.iter().find(|service| service["Spec"]["Name"] == name).context("expected the job")?;
    let count = |field: &str| job["ServiceStatus"][field].as_u64().context("expected a count");
    Ok([count("RunningTasks")?, count("DesiredTasks")?, count("CompletedTasks")?])
}

pub(crate) fn job_runs_each_task_once(lab: &mut Lab) -> Result<()> {
    let script = "test -e /out/tried || { echo > /out/tried; exit 3; }\nsleep 0.3\necho done >> /out/runs\n";
    let (out, mount) = directory(lab, "once", script)?;
    let create =
        "service create --name count --mode replicated-job --replicas 9 --max-concurrent 3 --restart-delay 100ms";

    // The command returns when the job is complete. One task fails at first and is retried.
    lab.ok(&format!("{create} {mount} {TOOLS} /bin/sh /out/run"))?;
    ensure!(runs(&out)? == 9, "{} tasks completed", runs(&out)?);
    until("all nodes see the job as complete", || {
        for node in 0..3 {
            let counts = counts(lab, node, "count")?;
            ensure!(counts == [0, 3, 9], "{counts:?}");
        }
        Ok(())
    })?;

    let listed = lab.ok("service ls")?;
    ensure!(listed.contains("replicated-job") && listed.contains("0/3 (9/9 completed)"), "{listed}");

    // Each task has a desired state and a current state.
    let shown = lab.ok("service ps count")?;
    ensure!(shown.matches("Complete").count() == 18, "{shown}");

    // Run the job again with four replicas. The rejected updates must not run it again.
    lab.ok("service update --force --replicas 4 count")?;
    ensure!(runs(&out)? == 13, "{} tasks completed", runs(&out)?);

    let printed = lab.fails("service update --restart-condition any count")?;
    ensure!(printed.contains("on-failure"), "{printed}");
    let printed = lab.fails("service update --update-delay 1s count")?;
    ensure!(printed.contains("a job has no rolling updates"), "{printed}");

    std::thread::sleep(Duration::from_secs(1));
    ensure!(runs(&out)? == 13, "{} tasks completed", runs(&out)?);
    lab.ok(&format!("service create --name each --mode global-job {mount} {TOOLS} /bin/sh /out/run"))?;
    ensure!(runs(&out)? == 16, "{} tasks completed", runs(&out)?);
    ensure!(lab.ok("service ls")?.contains("0/3 (3/3 completed)"), "{}", lab.ok("service ls")?);

    lab.ok("service rm count each")?;
    Ok(())
}

pub(crate) fn docker_cli_waits_for_jobs(lab: &mut Lab) -> Result<()> {
    let (out, mount) = directory(lab, "docker", "echo done >> /out/runs\n")?;
    let create = format!(
        "service create --name batch --mode replicated-job --replicas 5 --max-concurrent 2 {mount} {TOOLS} /bin/sh /out/run"
    );
    let printed = docker(&lab.nodes[1], &create.split(' ').collect::<Vec<_>>())?;
    ensure!(printed.contains("job complete") && runs(&out)? == 5, "{printed}");

    let listed = docker(&lab.nodes[2], &["service", "ls"])?;
    ensure!(listed.contains("(5/5 completed)"), "{listed}");
    let shown: Value = serde_json::from_str(&docker(&lab.nodes[0], &["service", "inspect", "batch"])?)?;
    // As in Swarm, the first iteration is 0, which Docker's client leaves out.
    ensure!(shown[0]["JobStatus"]["JobIteration"] == serde_json::json!({}), "{shown}");
    ensure!(shown[0]["Spec"]["TaskTemplate"]["RestartPolicy"]["Condition"] == "on-failure", "{shown}");

    let printed = docker(&lab.nodes[0], &["service", "update", "--force", "batch"])?;
    ensure!(printed.contains("job complete") && runs(&out)? == 10, "{printed}");
    let shown: Value = serde_json::from_str(&docker(&lab.nodes[0], &["service", "inspect", "batch"])?)?;
    ensure!(shown[0]["JobStatus"]["JobIteration"]["Index"].as_u64() > Some(0), "{shown}");

    let create = format!("service create --name all --mode global-job {mount} {TOOLS} /bin/sh /out/run");
    let printed = docker(&lab.nodes[2], &create.split(' ').collect::<Vec<_>>())?;
    ensure!(printed.contains("job complete") && runs(&out)? == 13, "{printed}");

    docker(&lab.nodes[0], &["service", "rm", "batch", "all"])?;
    Ok(())
}

pub(crate) fn job_result_survives_daemon_restart(lab: &mut Lab) -> Result<()> {
    let wait = "until test -e /out/go; do sleep 0.1; done";
    let (out, mount) = directory(lab, "dead", &format!("echo > /out/begun\n{wait}\necho done >> /out/runs\n"))?;

    // A second task fails while the daemon is down, and must not be retried.
    fs::write(out.join("fail"), format!("echo migrating\necho > /out/tried\n{wait}\necho >> /out/failed\nexit 3\n"))?;
    let create = "service create --detach --constraint node.hostname==node2";
    lab.ok(&format!("{create} --name slow --mode replicated-job {mount} {TOOLS} /bin/sh /out/run"))?;
    lab.ok(&format!("{create} --name migrate --restart-condition none {mount} {TOOLS} /bin/sh /out/fail"))?;
    until("both tasks have started", || ["begun", "tried"].iter().try_for_each(|name| ensure_exists(&out.join(name))))?;

    let node = lab.nodes[1].clone();
    node.kill()?;
    fs::write(out.join("go"), "")?;
    until("both tasks have exited", || {
        ensure!(runs(&out)? == 1);
        ensure_exists(&out.join("failed"))
    })?;

    std::thread::sleep(Duration::from_millis(500));
    node.start()?;
    until("the job is complete", || {
        let counts = counts(lab, 0, "slow")?;
        ensure!(counts[2] == 1, "{counts:?}");
        Ok(())
    })?;
    ensure!(runs(&out)? == 1, "the job ran {} times", runs(&out)?);
    until("the failure is reported", || {
        let printed = lab.ok("service ps --no-trunc migrate")?;
        ensure!(printed.contains("non-zero exit (3)") && printed.contains("given up after 1 attempt"), "{printed}");
        Ok(())
    })?;
    ensure!(lab.ok("service logs migrate")?.contains("migrating"), "the task's log is missing");
    ensure!(fs::read_to_string(out.join("failed"))?.lines().count() == 1, "the task was retried");

    // The runs of the job keep their dates and results when the daemon restarts again.
    lab.ok("service update --force slow")?;
    let before = until("both runs are complete", || {
        let tasks = dates_and_states(&node, "slow")?;
        ensure!(tasks.len() == 2 && tasks.values().all(|(_, state)| *state == "complete"), "{tasks:?}");
        Ok(tasks)
    })?;
    node.kill()?;
    node.start()?;
    until("the node lists the same runs again", || {
        let after = dates_and_states(&node, "slow")?;
        ensure!(after == before, "{before:?} became {after:?}");
        Ok(())
    })?;

    lab.ok("service rm slow migrate")?;
    lab.settle("web", 3)
}

/// Returns the creation time and the state of each task of a service, by ID.
fn dates_and_states(node: &Node, service: &str) -> Result<BTreeMap<String, (Value, Value)>> {
    let (_, tasks) = node.api("GET", &format!("/tasks?filters=%7B%22service%22:[%22{service}%22]%7D"), b"")?;
    let entry = |task: &Value| (task["ID"].to_string(), (task["CreatedAt"].clone(), task["Status"]["State"].clone()));
    Ok(tasks.as_array().context("expected a list")?.iter().map(entry).collect())
}

fn ensure_exists(path: &Path) -> Result<()> {
    ensure!(path.exists(), "there is no {}", path.display());
    Ok(())
}
