//! Tests that the commands and the dashboard say the same about a slot.

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::dashboard::Fixture;
use crate::support::office::Office;
use crate::support::until;

const NOWHERE: &str = "--constraint node.labels.zone==venus";
const NO_NODE: &str = "no suitable node (scheduling constraint node.labels.zone==venus not satisfied on 3 nodes)";
const GIVEN_UP: &str = "given up after 1 attempt";

/// Returns the running and the wanted tasks, as `shoal status` counts them.
fn counts(office: &Office) -> Result<[u64; 2]> {
    let status: Value = serde_json::from_str(&office.cluster.hosts[0].ok("status --json")?)?;
    let count = |key: &str| status[key].as_u64().with_context(|| format!("no {key} in {status}"));
    Ok([count("tasks_running")?, count("tasks_wanted")?])
}

pub(crate) fn all_readers_agree(fixture: &mut Fixture) -> Result<()> {
    let Fixture { browser, office, .. } = fixture;
    let [running, wanted] = counts(office)?;

    office.create_service("--name agree-site --replicas 2", None)?;
    office.create_service("--name agree-migration --restart-condition none", Some("true"))?;
    office.shows(0, "why agree-migration.1", "has completed")?;
    until("the migration is not counted", || {
        let found = counts(office)?;
        ensure!(found == [running + 2, wanted + 2], "{found:?}, after {running} of {wanted}");
        Ok(())
    })?;
    office.shows(0, "service ls --filter name=agree-migration", "0/1 (1 completed)")?;
    browser.open("/services?q=agree-migration")?;
    browser.shows(".services .badge", "Completed")?;

    office.create_service("--name agree-dead --restart-condition none", Some("exit 7"))?;
    office.create_service(&format!("--name agree-unplaced {NOWHERE}"), None)?;
    office.create_service(&format!("--name agree-job --mode global-job {NOWHERE}"), None)?;
    for (name, reason) in [("agree-dead", GIVEN_UP), ("agree-unplaced", NO_NODE)] {
        office.shows(0, &format!("why {name}.1"), reason)?;
        office.shows(0, &format!("service ps --no-trunc {name}"), reason)?;
        office.shows(0, "status", &format!("{name}.1: {reason}"))?;
        browser.open(&format!("/services/{name}"))?;
        browser.shows(".tasks td", reason)?;
    }

    office.shows(0, "status", "No node can take a task of agree-job")?;
    office.shows(0, "why agree-job", NO_NODE)?;
    browser.open("/jobs?q=agree-job")?;
    browser.shows(".badge", "Pending")?;

    let names = ["agree-site", "agree-migration", "agree-dead", "agree-unplaced", "agree-job"];
    office.ok(0, &[&["service", "rm"], &names[..]].concat()).map(drop)
}
