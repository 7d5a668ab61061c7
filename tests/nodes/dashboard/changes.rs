//! Tests the actions, and pages that stay open while the cluster changes.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use crate::dashboard::Fixture;
use crate::dashboard::browser::{Browser, DESKTOP, PHONE};
use crate::support::until;

/// Submits a dialog twice at once, as a double click does, and then once more with its button. Each submission must
/// lead to the page of the object.
pub(super) fn confirm(browser: &Browser) -> Result<()> {
    let form = "new URLSearchParams(new FormData(document.querySelector('form.dialog')))";
    let submit = format!("fetch('', {{ method: 'POST', body: {form} }}).then(it => it.redirected || it.text())");
    browser.has("form.dialog", 1)?;
    let results = browser.evaluate(&format!("Promise.all([{submit}, {submit}])"))?;
    ensure!(results == json!([true, true]), "{results}");

    browser.click("form.dialog button")?;
    browser.has(".dialog", 0)
}

pub(crate) fn actions_need_confirmation(fixture: &mut Fixture) -> Result<()> {
    let (browser, office) = fixture.with_services()?;
    office.create_service("--name app --update-monitor 100ms", None)?;
    let first = office.cluster.settle("app", 1)?;

    browser.open("/services/app")?;
    browser.click("a[href='/confirm/scale/app']")?;
    browser.fill("input[name=replicas]", "2")?;
    office.shows(0, "service ls --format {{.Name}}={{.Replicas}}", "app=1/1")?;
    confirm(browser)?;
    office.cluster.settle("app", 2)?;

    browser.open("/confirm/restart/app")?;
    confirm(browser)?;
    until("the task is replaced", || {
        ensure!(office.cluster.settle("app", 2)?[0] != first[0]);
        Ok(())
    })?;

    browser.open("/confirm/rollback/app")?;
    office.ok(0, &["service", "update", "--detach", "--env-add", "NEW=1", "app"])?;
    browser.click("form.dialog button")?;
    browser.shows(".note", "app has changed since you opened the confirmation")?;

    browser.open("/confirm/rollback/app")?;
    browser.shows(".changes", "Environment: NEW")?;
    confirm(browser)?;
    ensure!(!office.cluster.hosts[0].get("/services/app")?["Spec"].to_string().contains("NEW=1"));
    let versions = office.cluster.hosts[0].get("/shoal/services/app/history")?;
    ensure!(versions[0]["Version"] == 5, "an action was repeated: {versions}");

    // Another rollback would undo the first. Which warning says so depends on whether that update had time to work.
    browser.open("/confirm/rollback/app")?;
    browser.shows("form.dialog .note", "returns to version 4")?;
    office.shows(1, "service history app", "via dashboard")?;
    office.shows(1, "audit --format {{.User}}:{{.Action}}:{{.Target}}", "via dashboard:service rollback:app")?;
    office.ok(0, &["service", "rm", "app"])?;

    for (action, availability) in [("drain", "drain"), ("activate", "active")] {
        browser.open("/nodes/node1")?;
        browser.click(&format!("a[href='/confirm/{action}/node1']"))?;
        confirm(browser)?;
        office.shows(1, "node inspect --format {{.Spec.Availability}} node1", availability)?;
    }
    Ok(())
}

pub(crate) fn canary_is_shown_and_promoted(fixture: &mut Fixture) -> Result<()> {
    let (browser, office) = fixture.with_services()?;
    office.create_service("--name trial --replicas 3 --canary 1 --update-monitor 100ms", None)?;
    office.cluster.settle("trial", 3)?;
    browser.open("/confirm/restart/trial")?;
    browser.shows("form.dialog", "A canary of 1 task starts first")?;
    browser.open("/services/trial")?;

    office.ok(1, &["service", "update", "--detach", "--force", "trial"])?;
    browser.shows("#canary", "New 1 Old 2")?;
    browser.check_not_reloaded()?;
    browser.screenshot("canary")?;

    browser.click("a[href='/confirm/promote/trial']")?;
    confirm(browser)?;
    office.shows(1, "service inspect --format {{.UpdateStatus.State}} trial", "completed")?;
    browser.has("#canary", 0)?;
    office.ok(0, &["service", "rm", "trial"]).map(drop)
}

pub(crate) fn rollout_is_shown_live(fixture: &mut Fixture) -> Result<()> {
    let (browser, office) = fixture.with_services()?;
    for screen in [PHONE, DESKTOP] {
        browser.resize(screen)?;
        browser.open("/services/web")?;
        browser.has(".rollout .squares i.ok", 6)?;
        browser.shows(".chart b", "iB")?;

        // The delay holds the rollout after its first two tasks.
        let update = ["service", "update", "--detach", "--update-parallelism", "2", "--update-delay"];
        office.ok(1, &[&update[..], &["1h", "--force", "web"]].concat())?;
        browser.has(".rollout .squares i.old", 4)?;
        browser.has(".rollout .squares i.ok", 2)?;
        browser.shows(".rollout", "update in progress")?;
        browser.screenshot(&format!("{}-rollout", screen.0))?;

        office.ok(1, &[&update[..], &["0s", "web"]].concat())?;
        browser.has(".rollout .squares i.ok", 6)?;
        browser.shows(".rollout", "6 of 6 tasks running")?;
        browser.check_not_reloaded()?;
    }
    Ok(())
}

pub(crate) fn forecast_comes_true_when_a_node_dies(fixture: &mut Fixture) -> Result<()> {
    let (browser, office) = fixture.with_services()?;
    let name = office.ok(0, &["service", "ps", "--filter", "desired-state=running", "--format", "{{.Node}}", "db"])?;
    let name = name.trim();
    let victim = office.cluster.hosts.iter().position(|host| host.node.name == name).context("db has no node")?;

    for screen in [PHONE, DESKTOP] {
        browser.resize(screen)?;
        browser.open("/what-if")?;
        browser.click(&format!("input[value={name}]"))?;
        browser.shows(".verdict", "db would stop")?;
        browser.shows("#volumes", &format!("data {name} db"))?;
        browser.shows("#moves", &format!("db.1 {name} No node"))?;
        browser.check_not_reloaded()?;
    }
    let rows = browser.texts("#moves tbody tr")?;
    let moves: BTreeMap<&str, &str> = rows
        .iter()
        .filter(|row| row.starts_with("web."))
        .filter_map(|row| row.split(' ').next().zip(row.rsplit(' ').next()))
        .collect();
    ensure!(!moves.is_empty(), "{rows:?}");

    browser.open("/")?;
    office.cluster.hosts[victim].die();
    browser.shows(".problem", &format!("Node {name} is down"))?;
    browser.shows(".problem", &format!("waits for volume data on node {name}"))?;
    browser.check_not_reloaded()?;
    browser.screenshot("desktop-failure")?;

    browser.resize(PHONE)?;
    browser.open("/services/web")?;
    for (slot, node) in moves {
        browser.shows(".tasks tr:not(.history)", &format!("{slot} Running {node}"))?;
    }

    browser.resize(DESKTOP)?;
    browser.open("/services/db")?;
    office.start_again(victim)?;
    browser.shows("h1", "db Running")
}

pub(crate) fn page_reconnects_after_a_restart(fixture: &mut Fixture) -> Result<()> {
    const BROWSER_CONNECTIONS: &str = "ss --no-header --tcp state established sport = :7980";

    let (browser, office) = fixture.with_services()?;
    browser.open("/services")?;

    // During a restart, the socket holder must not keep browser connections open.
    let has_browser = || Ok::<_, anyhow::Error>(!office.cluster.hosts[0].shell(BROWSER_CONNECTIONS)?.is_empty());
    until("the page is connected", || has_browser()?.ok_or(anyhow::anyhow!("no connection")))?;
    office.cluster.hosts[0].end()?;
    ensure!(office.cluster.hosts[0].shell(BROWSER_CONNECTIONS)?.is_empty(), "the page still looks connected");
    office.start_again(0)?;

    office.cluster.hosts[0].die();
    browser.has("#connection:not([hidden])", 1)?;
    browser.screenshot("desktop-disconnected")?;
    office.ok(1, &["service", "rm", "waiting"])?;

    office.start_again(0)?;
    browser.has("#connection:not([hidden])", 0)?;
    browser.has("a[href='/services/waiting']", 0)?;
    browser.check_not_reloaded()?;
    office.cluster.ready()
}
