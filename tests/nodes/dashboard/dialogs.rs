//! Tests that dialogs and forecasts say what would really happen.

use anyhow::{Result, ensure};

use crate::dashboard::Fixture;
use crate::dashboard::changes::confirm;
use crate::support::office::{IDLE, Office};
use crate::support::shell::{shell, wait_for_output};

/// Creates a service whose update is paused, with one task that works and one that has crashed. Returns the node of
/// the working task.
fn pause_update(office: &Office, name: &str) -> Result<String> {
    let update = "--update-failure-action pause --update-order stop-first --update-monitor 5s";
    let options = format!("--name {name} --replicas 2 --restart-delay 1h --label shoal.rebalance=off {update}");
    office.create_service(&options, Some(&format!(r#"[ -z "$BAD" ] || exit 1; {IDLE}"#)))?;
    office.cluster.settle(name, 2)?;

    office.ok(0, &["service", "update", "--detach", "--env-add", "BAD=1", name])?;
    office.shows(0, &format!("service inspect --format {{{{.UpdateStatus.State}}}} {name}"), "paused")?;
    let tasks =
        office.shows(0, &format!("service ps --format {{{{.Node}}}}={{{{.CurrentState}}}} {name}"), "=Running")?;
    let working: Vec<&str> = tasks.lines().filter_map(|line| Some(line.split_once("=Running")?.0)).collect();
    ensure!(working.len() == 1, "{tasks}");
    Ok(working[0].to_owned())
}

pub(super) fn forecast_counts_only_tasks_that_work(fixture: &mut Fixture) -> Result<()> {
    let (browser, office) = fixture.with_services()?;
    let node = pause_update(office, "ailing")?;

    browser.open(&format!("/what-if?fail={node}"))?;
    browser.shows("#impacts tr", "ailing Outage 1 → 1")?;
    let plan = office.ok(0, &["plan", "--fail", &node])?;
    ensure!(plan.contains("ailing would be down"), "{plan}");
    office.ok(0, &["service", "rm", "ailing"]).map(drop)
}

pub(super) fn rollback_dialog_shows_the_real_change(fixture: &mut Fixture) -> Result<()> {
    let (browser, office) = fixture.with_services()?;
    pause_update(office, "grown")?;
    office.ok(0, &["service", "update", "--detach", "--replicas", "3", "grown"])?;

    browser.open("/confirm/rollback/grown")?;
    browser.shows(".changes", "Environment: BAD")?;
    let dialog = browser.texts("form.dialog")?.concat();
    ensure!(!dialog.to_lowercase().contains("replicas"), "{dialog}");

    confirm(browser)?;
    let spec = &office.cluster.hosts[0].get("/services/grown")?["Spec"];
    ensure!(!spec.to_string().contains("BAD=1") && spec["Mode"]["Replicated"]["Replicas"] == 3, "{spec}");
    office.ok(0, &["service", "rm", "grown"]).map(drop)
}

pub(super) fn rollback_of_a_finished_job_warns(fixture: &mut Fixture) -> Result<()> {
    let (browser, office) = fixture.with_services()?;
    office.create_service("--name import --mode replicated-job", Some("true"))?;
    office.ok(0, &["service", "update", "--env-add", "PART=2", "import"])?;

    browser.open("/confirm/rollback/import")?;
    browser.shows("form.dialog .note", "runs again")?;
    office.ok(0, &["service", "rm", "import"]).map(drop)
}

pub(super) fn warning_comes_before_the_change(fixture: &mut Fixture) -> Result<()> {
    let (browser, office) = fixture.with_services()?;
    office.create_service("--name pair --replicas 2 --canary 1", None)?;
    let replicas = || office.ok(0, &["service", "inspect", "--format", "{{.Spec.Mode.Replicated.Replicas}}", "pair"]);

    browser.open("/confirm/scale/pair")?;
    browser.fill("input[name=replicas]", "1")?;
    browser.click("form.dialog button")?;
    browser.shows("form.dialog .note", "pair has one replica")?;
    browser.screenshot("warning")?;
    ensure!(replicas()?.trim() == "2");

    confirm(browser)?;
    ensure!(replicas()?.trim() == "1");
    office.ok(0, &["service", "rm", "pair"]).map(drop)
}

/// Starts a global service that runs everywhere, and a global service and a job that run only on the first node.
fn start_local_work(office: &Office) -> Result<()> {
    let here = "--constraint node.hostname==node1 --mount target=/data";
    office.create_service("--name everywhere --mode global", None)?;
    office.create_service(&format!("--name ledger --mode global {here},source=books"), None)?;
    office.create_service(&format!("--name chore --mode replicated-job {here},source=done"), None)?;

    for wanted in ["everywhere=3/3", "ledger=1/1"] {
        office.shows(0, "service ls --format {{.Name}}={{.Replicas}}", wanted)?;
    }
    office.shows(0, "service ps --format {{.CurrentState}} chore", "Running").map(drop)
}

pub(super) fn drain_dialog_names_global_services_and_jobs(fixture: &mut Fixture) -> Result<()> {
    let (browser, office) = fixture.with_services()?;
    start_local_work(office)?;
    office.ok(0, &["node", "update", "--availability", "pause", "node1"])?;

    browser.open("/nodes/node1")?;
    browser.shows(".chips a", "books")?;
    browser.click("a[href='/confirm/drain/node1']")?;
    browser.shows("form.dialog .note", "service ledger cannot move and stops")?;
    browser.shows("form.dialog .note", "job chore is interrupted")?;
    browser.screenshot("drain")?;
    ensure!(!browser.texts("form.dialog")?.concat().contains("everywhere"));

    office.ok(0, &["node", "update", "--availability", "active", "node1"])?;
    office.ok(0, &["service", "rm", "everywhere", "ledger", "chore"]).map(drop)
}

pub(super) fn drain_command_asks_before_it_stops_global_services_and_jobs(fixture: &mut Fixture) -> Result<()> {
    let (_, office) = fixture.with_services()?;
    start_local_work(office)?;
    let host = &office.cluster.hosts[0];

    for (service, wanted) in [("ledger", "ledger cannot move and stops"), ("chore", "job chore is interrupted")] {
        let printed = shell(host, "shoal node drain --timeout 1s node1 </dev/null; echo status $?")?;
        ensure!(printed.contains(wanted) && printed.contains("status 1"), "{printed}");
        wait_for_output(host, "shoal node inspect --format {{.Spec.Availability}} node1", &["active"])?;
        office.ok(0, &["service", "rm", service])?;
    }

    let printed = shell(host, "shoal node drain node1 </dev/null")?;
    ensure!(printed.contains("is drained and safe to reboot") && !printed.contains("service everywhere"), "{printed}");

    office.ok(0, &["node", "update", "--availability", "active", "node1"])?;
    office.ok(0, &["service", "rm", "everywhere"]).map(drop)
}
