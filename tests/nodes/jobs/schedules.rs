//! Tests the commands of scheduled jobs with real containers. `cluster/tests/cores/schedules.rs` tests the ticks.

use anyhow::{Result, ensure};

use super::{TOOLS, directory, runs};
use crate::support::{Lab, docker, until};

pub(crate) fn scheduled_job_runs_on_request(lab: &mut Lab) -> Result<()> {
    let (out, mount) = directory(lab, "scheduled", "echo saved\necho done >> /out/runs\ntest ! -e /out/fail\n")?;
    let create = "service create --name nightly --mode replicated-job --restart-condition none";
    let task = format!("{mount} {TOOLS} /bin/sh /out/run");

    let printed = lab.fails(&format!("{create} --schedule @yearly --schedule-timezone Berlin unknown:1"))?;
    ensure!(printed.contains("unknown time zone"), "{printed}");

    lab.ok(&format!("{create} --schedule @yearly --schedule-timezone Europe/Berlin {task}"))?;
    lab.ok("service update --force nightly")?;
    docker(&lab.nodes[0], &["service", "update", "--force", "nightly"])?;
    let listed = lab.ok("service ls")?;
    ensure!(listed.contains("Never") && listed.contains("-01-01 00:00 CET") && runs(&out)? == 0, "{listed}");
    all_tasks_run(lab)?;

    lab.ok("service run nightly")?;
    let listed = lab.ok("service ls")?;
    ensure!(listed.contains("Succeeded") && runs(&out)? == 1, "{listed}");

    std::fs::write(out.join("fail"), "")?;
    let printed = lab.fails("service run nightly")?;
    ensure!(printed.contains("the run of job nightly failed"), "{printed}");
    let status = lab.ok("status")?;
    ensure!(status.contains("the last run of job nightly failed"), "{status}");

    let logs = lab.ok("service logs nightly")?;
    ensure!(logs.matches("saved").count() == 2, "{logs}");
    let tasks = lab.ok("service ps nightly")?;
    ensure!(tasks.matches(TOOLS).count() == 2, "{tasks}");

    lab.ok(&format!("service create --name once --mode replicated-job {TOOLS} /bin/sh -c :"))?;
    all_tasks_run(lab)?;
    let printed = lab.fails("service run once")?;
    ensure!(printed.contains("service update --force once"), "{printed}");

    lab.ok("service rm nightly once")?;
    Ok(())
}

/// Waits until `status` counts only the three replicas of `web`.
fn all_tasks_run(lab: &Lab) -> Result<()> {
    until("no task is missing", || {
        let status = lab.ok("status")?;
        ensure!(status.contains("3 of 3 tasks running"), "{status}");
        Ok(())
    })
}
