//! Compares the forecasts of `shoal plan` with what then happens.

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::support::lab::{PAGE, places};
use crate::support::{Lab, until};

/// Returns the node name that `shoal plan` with these arguments shows for each slot of the service `seer`.
fn planned(lab: &Lab, arguments: &str) -> Result<Vec<(String, String)>> {
    let plan: Value = serde_json::from_str(&lab.ok(&format!("plan --json {arguments}"))?)?;
    let slots = plan["assignments"].as_array().context("expected a list of slots")?.iter();
    let slots = slots.filter_map(|one| Some((one["slot"].as_str()?.to_owned(), one["node"].as_str()?.to_owned())));
    Ok(slots.filter(|(slot, _)| slot.starts_with("seer.")).collect())
}

/// Returns the name of the node on which each slot of the service `seer` runs.
fn placed(lab: &Lab) -> Result<Vec<(String, String)>> {
    let nodes = lab.nodes[0].api("GET", "/nodes", b"")?.1;
    let name = |id: &str| {
        let node = nodes.as_array()?.iter().find(|node| node["ID"] == id.trim_matches('"'))?;
        Some(node["Description"]["Hostname"].as_str()?.to_owned())
    };
    let places = places(lab, "seer")?;
    Ok(places.iter().filter_map(|(slot, node)| Some((format!("seer.{slot}"), name(node)?))).collect())
}

/// Waits until every node runs at least two slots of `seer` and no slot of any service has yet to move.
///
/// A move lasts until its old task has exited. Before that, a failure can leave the slot on its old node, so a
/// forecast would be out of date a moment later.
fn balanced(lab: &Lab) -> Result<Vec<(String, String)>> {
    until("rebalancing has ended", || {
        let placed = placed(lab)?;
        let has_share = |name: &String| placed.iter().filter(|(_, node)| node == name).count() >= 2;
        ensure!(lab.nodes.iter().all(|node| has_share(&node.name)), "{placed:?}");

        let tasks = lab.nodes[0].api("GET", "/tasks", b"")?.1;
        for task in tasks.as_array().context("expected a list of tasks")? {
            ensure!((task["DesiredState"] == "running") == (task["Status"]["State"] == "running"), "{task}");
        }

        let plan: Value = serde_json::from_str(&lab.ok("plan --json")?)?;
        ensure!(plan["moved"] == 0 && planned(lab, "")? == placed, "{plan}, but {placed:?}");
        Ok(placed)
    })
}

fn comes_true(lab: &Lab, predicted: &[(String, String)]) -> Result<()> {
    until("the placement matches the prediction", || {
        let planned = planned(lab, "")?;
        let placed = placed(lab)?;
        ensure!(planned == predicted && placed == predicted, "{predicted:?}, but {planned:?} and {placed:?}");
        Ok(())
    })
}

pub(crate) fn plan_predicts_drain_and_failure(lab: &mut Lab) -> Result<()> {
    lab.ok(&format!("service create --name seer --replicas 7 --update-monitor 500ms {PAGE}"))?;

    let before = balanced(lab)?;
    let drained = planned(lab, "--drain node2")?;
    ensure!(drained.len() == 7 && drained != before, "{before:?}\n{drained:?}");
    lab.ok("node update --availability drain node2")?;
    comes_true(lab, &drained)?;

    // A node that returns gets its share, but not necessarily its former slots, so the next forecast starts from here.
    lab.ok("node update --availability active node2")?;
    let before = balanced(lab)?;
    let lost = planned(lab, "--fail node3")?;
    ensure!(lost.len() == 7 && lost != before, "{before:?}\n{lost:?}");
    lab.nodes[2].kill()?;
    comes_true(lab, &lost)?;

    lab.nodes[2].start()?;
    balanced(lab)?;
    lab.ok("service rm seer")?;
    Ok(())
}
