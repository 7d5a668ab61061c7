//! Handles `/shoal/plan`, which forecasts task placement.

use std::collections::{BTreeMap, HashMap};

use axum::Json;
use axum::extract::State;
use data_encoding::HEXLOWER;
use shoal_api::status::{Assigned, Moved, NodePlan, PlanAnswer, Reserved};
use shoal_api::timestamp::now_ms;
use shoal_cluster::limits::{LABEL_BYTES_MAX, LABELS_MAX};
use shoal_cluster::plan::forecast::{Change, Move};
use shoal_cluster::plan::placement::{Assignments, Why};
use shoal_cluster::plan::volumes::VolumeAffinity;
use shoal_cluster::{NodeId, ServiceId, Views};
use shoal_operations::backups::summary as backups;
use shoal_operations::cluster::ClusterAccess;
use shoal_operations::describe::names::service_name;
use shoal_operations::describe::ties::{Data, Tie};
use shoal_operations::describe::{pending, waits};
use shoal_operations::forecast::Prediction;
use shoal_sys::readers;

use crate::http::error::{ApiError, abbreviate};
use crate::http::params::Params;
use crate::lookup;

/// Maximum number of changes in one forecast, and of the nodes that join in it.
const CHANGES_MAX: usize = 1_000;
/// Maximum number of moved slots in one response.
const MOVES_MAX: usize = 10_000;
/// Maximum number of assignments in one response.
const ASSIGNED_MAX: usize = 100_000;

/// `GET /shoal/plan?change=fail:NODE,drain:NODE,join:N:LABEL=VALUE:…`
pub(crate) async fn plan(State(cluster): State<ClusterAccess>, params: Params) -> Result<Json<PlanAnswer>, ApiError> {
    let views = cluster.views();
    let texts = params.text("change").unwrap_or_default().split(',').filter(|text| !text.is_empty());
    if texts.clone().count() > CHANGES_MAX {
        return Err(ApiError::BadRequest(format!("a forecast can have at most {CHANGES_MAX} changes")));
    }
    let changes: Vec<Change> = texts.map(|text| change(&views, cluster.about.id, text)).collect::<Result<_, _>>()?;
    check_joins(&changes)?;

    // This takes about a second for the largest clusters.
    let computed = readers::PLANS.run(move |_| answer(&views, &changes)).await;
    computed.map(Json).map_err(|error| ApiError::internal(&error))
}

/// Returns a suffix for a slot that would wait for its data: the age of the backup of each volume that it would lose,
/// and what frees it.
fn loss_note(views: &Views, moved: &Move, changes: &[Change]) -> String {
    let (id, slot) = moved.slot;
    let (None, Some(service)) = (moved.to, views.service(&id)) else { return String::new() };
    let Some(tie) = Tie::of(views, service, slot) else { return String::new() };
    let fails = changes.iter().any(|change| matches!(change, Change::Fail(node) if *node == tie.node));
    let drains = changes.iter().any(|change| matches!(change, Change::Drain(node) if *node == tie.node));

    let mut notes = vec![String::new()];
    if fails {
        let volumes = tie.names().filter(|name| views.volumes.contains_key(*name));
        notes.extend(volumes.map(|volume| backups::age_of_volume(views, volume, now_ms())));
    }
    // A named volume would only wait for another node after a move.
    if drains || (fails && !tie.is_expected()) {
        notes.push(tie.remedy());
    }
    notes.join("; ")
}

/// Parses one hypothetical change, such as `fail:NODE`.
fn change(views: &Views, own: NodeId, text: &str) -> Result<Change, ApiError> {
    let wrong = || {
        let expected = "expected fail:NODE, drain:NODE or join:COUNT[:LABEL=VALUE…]";
        ApiError::BadRequest(format!("invalid change {:?}: {expected}", abbreviate(text)))
    };

    let (kind, rest) = text.split_once(':').ok_or_else(wrong)?;
    match kind {
        "fail" => Ok(Change::Fail(lookup::node(views, own, rest)?.id)),
        "drain" => Ok(Change::Drain(lookup::node(views, own, rest)?.id)),
        "join" => {
            let (count, labels) = rest.split_once(':').unwrap_or((rest, ""));
            let count = count.parse().ok().filter(|count| *count <= CHANGES_MAX as u32).ok_or_else(wrong)?;
            let label = |label: &str| label.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned()));
            let labels = labels.split(':').filter(|label| !label.is_empty()).map(|text| label(text).ok_or_else(wrong));
            Ok(Change::Join { count, labels: labels.collect::<Result<BTreeMap<_, _>, _>>()? })
        }
        _ => Err(wrong()),
    }
}

/// Limits the new nodes of a forecast, each of which gets its own copy of the labels.
fn check_joins(changes: &[Change]) -> Result<(), ApiError> {
    let mut nodes = 0;
    for change in changes {
        let Change::Join { count, labels } = change else { continue };
        nodes += *count as usize;
        let label_bytes: usize = labels.iter().map(|(key, value)| key.len() + value.len()).sum();

        if nodes > CHANGES_MAX || labels.len() > LABELS_MAX || label_bytes > LABELS_MAX * LABEL_BYTES_MAX {
            return Err(ApiError::BadRequest(format!(
                "a forecast can add at most {CHANGES_MAX} nodes, with {LABELS_MAX} labels of {LABEL_BYTES_MAX} bytes"
            )));
        }
    }
    Ok(())
}

fn answer(views: &Views, changes: &[Change]) -> PlanAnswer {
    let prediction = Prediction::of(views, changes);
    let impacts = prediction.impacts(now_ms());
    let Prediction { forecast, stopped, planned, before, after, .. } = prediction;
    let placed = forecast.after.assignments();
    let moves = Move::between(&before, &after);
    let there: HashMap<NodeId, &String> =
        forecast.after.inputs().nodes.iter().map(|input| (input.id, &input.hostname)).collect();
    let named = |node: &NodeId| there.get(node).map_or_else(|| lookup::node_name(views, node), |name| (*name).clone());

    let shown = moves.iter().take(MOVES_MAX).map(|one| Moved {
        slot: format!("{}.{}", service_name(views, &one.slot.0), one.slot.1),
        from: one.from.map(|node| named(&node)),
        to: one.to.map(|node| named(&node)),
        why: if stopped.contains(&one.slot) {
            "it must not run twice, and the remaining nodes would not be a majority".to_owned()
        } else {
            forecast.why(one).map_or_default(|why| explain(views, &one.slot, &why)) + &loss_note(views, one, changes)
        },
    });

    let inputs = [forecast.before.inputs(), forecast.after.inputs()];
    let mut ids: Vec<NodeId> = inputs.iter().flat_map(|inputs| inputs.nodes.iter().map(|node| node.id)).collect();
    ids.sort_unstable();
    ids.dedup();
    let nodes = ids.iter().map(|id| NodePlan { name: named(id), tasks: slots(&before, id), then: slots(&after, id) });

    // The result of a join also depends on when the new node gets its labels and completes the global jobs.
    let has_join = changes.iter().any(|change| matches!(change, Change::Join { .. }));

    PlanAnswer {
        digest: HEXLOWER.encode(&planned.digest()),
        nodes: nodes.collect(),
        moved: moves.len() as u64,
        moves: shown.collect(),
        impacts,
        pending: (forecast.after.pending() + placed.len() - planned.len()).saturating_sub(after.len() - planned.len())
            as u64,
        assignments: assigned(views, &after, named),
        reserved: Reserved::of(forecast.after.inputs(), &planned),
        approximate: has_join || forecast.is_approximate(),
    }
}

/// Explains the placement of a slot, and names the data for which it waits.
pub(super) fn explain(views: &Views, slot: &(ServiceId, u32), why: &Why) -> String {
    let Some(service) = views.service(&slot.0) else { return why.to_string() };
    match (why, views.slot_affinities.get(slot)) {
        (Why::WaitsForVolume(obstacle), Some(VolumeAffinity::At { volume, .. })) => match obstacle.of_node() {
            Some(state) => {
                // The advice that follows is about the data that is hardest to move.
                let tie = Tie::of(views, service, slot.1);
                let data = tie.map_or_else(|| Data::of(views, service, volume), |tie| tie.data().clone());
                format!("waits for {data}, whose node {state}")
            }
            None => why.to_string(),
        },
        (Why::WaitsForVolume(_), Some(VolumeAffinity::Conflict { one, other })) => {
            waits::apart(views, service, [one, other])
        }
        (Why::WithVolume, Some(VolumeAffinity::At { volume, .. })) if views.homes.contains_key(volume) => {
            "its data is on this node".to_owned()
        }
        (Why::Pending(obstacles), _) => pending::describe_obstacles(views, service, obstacles),
        _ => why.to_string(),
    }
}

/// Lists the node of each slot, sorted by service name.
fn assigned(views: &Views, assignments: &Assignments, named: impl Fn(&NodeId) -> String) -> Vec<Assigned> {
    let slots = views.services.iter().flat_map(|service| {
        assignments.slots(&service.id).map(|(slot, node)| (format!("{}.{slot}", service.spec.name), node))
    });
    slots.take(ASSIGNED_MAX).map(|(slot, node)| Assigned { slot, node: named(&node) }).collect()
}

fn slots(assignments: &Assignments, node: &NodeId) -> u64 {
    assignments.of(node).count() as u64
}
