//! Promise 9: no container ends because its node gets another binary, and once all have today's, its format is in
//! force.
//!
//! Looked at in a healed world, on nodes that run what the plan puts there: of that only bad images end by themselves.

use std::collections::{BTreeMap, BTreeSet};

use shoal_cluster::wire::extension::FORMAT;
use shoal_cluster::{ServiceId, TaskId, TaskOrder};

use crate::workload;
use crate::world::World;

/// The containers that are to run on, with their names.
pub(crate) type Lasting = BTreeMap<TaskId, String>;

/// Returns the containers that run, and would for ever.
pub(crate) fn note(world: &World) -> Lasting {
    let Some((_, core)) = world.up().next() else { return Lasting::new() };
    let planned = |order: &TaskOrder| core.plan().assignments.get(&(order.service, order.slot));
    // A rollout that waits for room may go on.
    let waits: BTreeSet<ServiceId> = core.intent().rolling().map(|service| service.id).collect();
    let lasting = |order: &TaskOrder| {
        workload::flaw(order).is_none() && !workload::is_of_job(order) && !waits.contains(&order.service)
    };
    let running = world.nodes.iter().flat_map(|node| node.containers.running().map(|order| (node.id, order)));
    let running = running.filter(|(node, order)| lasting(order) && planned(order) == Some(node));
    running.map(|(_, order)| (order.id, format!("{}.{}", order.service_name, order.slot))).collect()
}

/// Looks for containers that have ended since, and for nodes that hold an earlier format to be in force.
pub(crate) fn check(world: &World, before: &Lasting) -> Result<(), String> {
    let now: Vec<TaskId> =
        world.nodes.iter().flat_map(|node| node.containers.running()).map(|order| order.id).collect();
    if let Some((_, name)) = before.iter().find(|(id, _)| !now.contains(id)) {
        return Err(format!("upgraded: a task of {name} ended while nodes were upgraded"));
    }
    match world.up().find(|(_, core)| core.intent().format() != FORMAT) {
        Some((index, core)) => Err(format!("upgraded: node {index} still writes format {}", core.intent().format())),
        None => Ok(()),
    }
}
