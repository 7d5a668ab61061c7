//! Promise 9: upgrading a node stops no container, and the current format is in force once all nodes are upgraded.
//!
//! The check runs in a healed world and covers the tasks that run on their assigned node. Among those tasks, only jobs
//! and bad images exit by themselves. A slot may still move if the inputs of placement [drift](super::drift).

use std::collections::BTreeSet;

use shoal_cluster::wire::extension::FORMAT;
use shoal_cluster::{ServiceId, TaskId, TaskOrder};

use super::assertions::Assertion;
use super::exceptions::Exception;
use crate::workload;
use crate::world::World;

/// The state before an upgrade.
#[derive(Debug, Default)]
pub(crate) struct Lasting {
    /// The containers that must keep running.
    containers: Vec<TaskOrder>,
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
    let services = core.intent().services().map(|service| service.id);
    waits.extend(services.filter(|id| super::start_failures::is_affected(core, id)));
    let lasting = |order: &TaskOrder| {
        workload::flaw(order).is_none()
            && !workload::is_of_job(order)
            && !Exception::UpgradedUnsettled.when(waits.contains(&order.service))
    };

    let running = world.nodes.iter().flat_map(|node| node.containers.running().map(|order| (node.id, order)));
    let staying = running.filter(|(node, order)| lasting(order) && planned(order) == Some(node));
    Lasting { containers: staying.map(|(_, order)| order.clone()).collect(), had_release: !world.released().is_empty() }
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

    Assertion::Upgraded.reach_if(before.had_release && !before.containers.is_empty());
    for order in before.containers.iter().filter(|order| !now.contains(&order.id)) {
        let was_reassigned = drift.is_some_and(|drift| drift.reassigned.contains(&(order.service, order.slot)));
        if Exception::UpgradedDrift.when(was_reassigned && has_drifted) {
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
