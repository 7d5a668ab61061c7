//! Decides which exited tasks still count as the location of their slot.
//!
//! A slot that has no location is placed like a new slot. It therefore keeps its location between two tasks, and
//! during a move until the new node has a task. See `docs/internals/placement.md#rebalancing`.

use core::time::Duration;

use super::attempts::Restarts;
use crate::agent::outbox::Outbox;
use crate::agent::tasks::Tasks;
use crate::agent::tasks::task::Slot;
use crate::agent::turn::Turn;
use crate::id::NodeId;
use crate::plan::StateRef;
use crate::reports::task::{TaskReport, TaskState};

/// How often a moving slot is checked. A task that is only starting on another node does not wake the agent.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Marks the live tasks that keep their slot's location when they exit.
pub(crate) fn update_pinned(turn: &Turn<'_>, tasks: &mut Tasks) {
    let cluster = turn.cluster;
    for task in tasks.values_mut().filter(|task| task.report.occupies_slot()) {
        let service = cluster.intent.service(&task.report.service);
        let assigned = cluster.plan.assignments.get(&task.slot());
        task.pinned = service.is_some_and(|service| cluster.plan.holds_slots(service))
            && assigned.is_some_and(|node| *node == turn.own || is_moving_to(node, task.slot(), cluster));
    }
}

/// Releases the locations of slots that are unassigned or have arrived on another node.
pub(crate) fn release_locations(turn: &Turn<'_>, tasks: &mut Tasks, restarts: &Restarts, outbox: &mut Outbox) {
    let Turn { now, cluster, .. } = *turn;
    for task in tasks.values_mut().filter(|task| task.report.held) {
        // A stopped task counts against the parallelism, so it must not wait for a successor that never starts.
        let is_finished = restarts.get(&task.slot()).is_some_and(|restart| restart.past().is_over());
        let is_pinned = cluster.intent.service(&task.report.service).is_some_and(|one| cluster.plan.pins(one));
        let may_hold = is_pinned || !is_finished || task.report.state != TaskState::Shutdown;

        match cluster.plan.assignments.get(&task.slot()).filter(|_| may_hold) {
            Some(node) if *node == turn.own => {}
            Some(node) if is_moving_to(node, task.slot(), cluster) => outbox.wake(now.mono + POLL_INTERVAL),
            Some(_) | None => {
                task.report.held = false;
                outbox.report(&task.report);
            }
        }
    }
}

/// Returns `true` if a slot that is not pinned has yet to arrive on its assigned node.
fn is_moving_to(node: &NodeId, (id, slot): Slot, cluster: StateRef<'_>) -> bool {
    let service = cluster.intent.service(&id);
    let has_arrived = cluster.reports.of(node).is_some_and(|report| {
        report.tasks_in(id, slot..=slot).any(TaskReport::pins_slot)
            || report.attempts_in(id, slot..=slot).any(|(_, attempts)| attempts.is_over())
    });
    !has_arrived && service.is_some_and(|service| cluster.plan.holds_slots(service) && !cluster.plan.pins(service))
}
