//! Promise 9: upgrading a node stops no container, and the current format is in force once all nodes are upgraded.
//!
//! The check runs in a healed world and covers the tasks that run on their assigned node. Among those tasks, only jobs
//! and bad images exit by themselves. A slot may still move if the inputs of placement [drift](super::drift).
//!
//! An earlier format can leave a move unfinished, because the new node has given up on the slot. The current format
//! may then move one other slot of that service off the same node instead.

use std::collections::BTreeSet;

use shoal_cluster::rules::Rules;
use shoal_cluster::wire::extension::FORMAT;
use shoal_cluster::{NodeId, ServiceId, TaskId, TaskOrder};

use super::assertions::Assertion;
use super::exceptions::Exception;
use crate::workload;
use crate::world::World;

/// The state before an upgrade.
#[derive(Debug, Default)]
pub(crate) struct Lasting {
    /// The containers that must keep running, with their nodes.
    containers: Vec<(NodeId, TaskOrder)>,
    /// The node and the service of each task that an earlier format has failed to move away.
    stuck_moves: Vec<(NodeId, ServiceId)>,
    /// Whether any node ran a released core.
    had_release: bool,
}

/// Returns the containers that would keep running without an upgrade.
pub(crate) fn note(world: &World) -> Lasting {
    let Some((_, core)) = world.up().next() else { return Lasting::default() };
    let planned = |order: &TaskOrder| core.plan().assignments.get(&(order.service, order.slot));
    // A rollout that waits for room may continue at any time.
    let mut waits: BTreeSet<ServiceId> = core.intent().rolling().map(|service| service.id).collect();
    // A restarted daemon tries again to start the services that failed on its host, so their slots may return to it.
    // An upgraded cluster also begins to move slots that have been failing to start all along.
    let services = core.intent().services().map(|service| service.id);
    waits.extend(services.filter(|id| super::start_failures::is_affected(core, id)));
    let lasting = |order: &TaskOrder| {
        workload::flaw(order).is_none()
            && !workload::is_of_job(order)
            && !Exception::UpgradedUnsettled.when(waits.contains(&order.service))
    };

    let running = world.nodes.iter().flat_map(|node| node.containers.running().map(|order| (node.id, order)));
    let mut before = Lasting { had_release: !world.released().is_empty(), ..Lasting::default() };
    for (node, order) in running.filter(|(_, order)| lasting(order)) {
        match planned(order) {
            Some(assigned) if *assigned == node => before.containers.push((node, order.clone())),
            Some(_) if core.plan().rules() < Rules::V15 => before.stuck_moves.push((node, order.service)),
            Some(_) | None => {}
        }
    }
    before
}

/// Returns `true` if any node uses the current format.
pub(crate) fn is_activated(world: &World) -> bool {
    world.up().any(|(_, core)| core.intent().format() == FORMAT)
}

/// Checks that none of the containers has exited, and that all nodes use the current format.
pub(crate) fn check(world: &World, before: &Lasting) -> Result<(), String> {
    let now: Vec<TaskId> =
        world.nodes.iter().flat_map(|node| node.containers.running()).map(|order| order.id).collect();
    let drift = world.watch.drift.as_ref();
    let has_drifted = drift.is_some_and(|drift| drift.avoids_other_nodes || drift.has_lost_pin);
    let mut stuck_moves = before.stuck_moves.clone();

    Assertion::Upgraded.reach_if(before.had_release && !before.containers.is_empty());
    for (node, order) in before.containers.iter().filter(|(_, order)| !now.contains(&order.id)) {
        let was_reassigned = drift.is_some_and(|drift| drift.reassigned.contains(&(order.service, order.slot)));
        if Exception::UpgradedDrift.when(was_reassigned && has_drifted) {
            continue;
        }
        if was_reassigned && let Some(index) = stuck_moves.iter().position(|stuck| *stuck == (*node, order.service)) {
            stuck_moves.swap_remove(index);
            Exception::UpgradedStuckMove.record();
            continue;
        }

        let TaskOrder { service_name, slot, .. } = order;
        return Err(format!("upgraded: task {service_name}.{slot} exited while the nodes were upgraded"));
    }

    match world.up().find(|(_, core)| core.intent().format() != FORMAT) {
        Some((index, core)) => Err(format!("upgraded: node {index} still writes format {}", core.intent().format())),
        None => Ok(()),
    }
}
