//! Asks for a decision about each live task, and carries it out.

use alloc::vec::Vec;
use core::time::Duration;

use super::drain::{stop_at_once, stop_task};
use super::launch::prepare;
use crate::agent::outbox::Outbox;
use crate::agent::parts::Parts;
use crate::agent::stop::handover::{Decision, HANDOVER};
use crate::agent::stop::outdated::{Replacement, next_for_outdated};
use crate::agent::stop::surplus::{ranked, surplus_of};
use crate::agent::stop::unwanted::next_for_task;
use crate::agent::stop::withdrawn::{Withdrawal, withdrawal};
use crate::agent::storage::claims::claim_volumes;
use crate::agent::tasks::Tasks;
use crate::agent::tasks::task::task_spec;
use crate::agent::turn::Turn;
use crate::agent::updates::candidate::Candidate;
use crate::clock::Now;
use crate::id::TaskId;
use crate::mutation::{self, Mutation};
use crate::reports::stop::StopReason;
use crate::reports::task::TaskState;

/// Stops the tasks that hold a withdrawn unit. Returns `true` if that has changed this node's report.
pub(crate) fn stop_withdrawn(turn: &Turn<'_>, tasks: &mut Tasks, outbox: &mut Outbox) -> bool {
    let Turn { now, cluster, .. } = *turn;
    let Withdrawal { stopped, unpinned } = withdrawal(cluster, tasks);
    let reason = StopReason::ResourceWithdrawn;

    for id in &stopped {
        let Some(task) = tasks.get_mut(id) else { continue };

        if unpinned.contains(&task.slot()) {
            task.report.error = reason.emergency().unwrap_or_default().into();
            task.pinned = false;
        }

        // The task is not drained, because it cannot serve requests without its device.
        stop_at_once(now, tasks, *id, reason, outbox);
    }

    let mut has_changed = !stopped.is_empty();
    for task in tasks.values_mut().filter(|task| task.report.held && unpinned.contains(&task.slot())) {
        task.report.held = false;
        outbox.report(&task.report);
        has_changed = true;
    }
    has_changed
}

/// Stops the tasks that the other side of a partition is about to replace, and gives up their slots.
pub(crate) fn stop_guarded(parts: &mut Parts, turn: &Turn<'_>, outbox: &mut Outbox) {
    let now = turn.now;
    let Parts { tasks, rivals, .. } = parts;
    for id in rivals.guard.due_tasks(turn, tasks, &rivals.takeover) {
        // The slot may soon run elsewhere, so its next task here must wait like the task of a slot that has moved.
        let slot = tasks[&id].slot();
        rivals.takeover.give_up(slot);
        rivals.single_writer.arrive_again(now, slot);

        // There is no time to drain the task.
        stop_at_once(now, tasks, id, StopReason::CutOff, outbox);
    }
}

pub(crate) fn stop_held(parts: &mut Parts, turn: &Turn<'_>, outbox: &mut Outbox) {
    for id in parts.storage.held.due_tasks(turn.cluster, &parts.tasks) {
        stop_task(turn, &mut parts.tasks, id, StopReason::VolumeHeld, outbox);
    }
}

/// Stops the live tasks that are no longer wanted, and all but the best task in each slot.
pub(crate) fn stop_unwanted(parts: &mut Parts, turn: &Turn<'_>, outbox: &mut Outbox) {
    let Turn { now, cluster, .. } = *turn;
    for (slot, ids) in parts.tasks.live() {
        if cluster.intent.is_frozen(&slot.0) && cluster.membership.is_up(&turn.own) {
            continue;
        }

        let mut kept = Vec::new();
        let mut stops = Vec::new();
        for id in &ids {
            if parts.tasks[id].report.state == TaskState::Stopping {
                continue;
            }
            let decision = next_for_task(parts, turn, &parts.tasks[id]);
            match due_stop(now, &mut parts.tasks, id, decision, outbox) {
                Some(reason) => stops.push((*id, reason)),
                None => kept.push(*id),
            }
        }

        let service = cluster.intent.service(&slot.0);
        if let Some(service) = service {
            let aim = Candidate::of(turn, &parts.tasks, &parts.history.restarts, slot, service, &ids).aim.revision;
            kept = ranked(turn, &parts.tasks, service, aim, kept);
            let surplus = surplus_of(turn, &parts.tasks, service, aim, &kept);
            stops.extend(surplus.stops);
            if let Some(at) = surplus.check_at {
                outbox.wake(at);
            }
        }
        for (id, reason) in stops {
            stop_task(turn, &mut parts.tasks, id, reason, outbox);
        }

        // Claim the task's volumes again, in case an operator who did not know about the task has released them.
        let Some(service) = service else { continue };
        for spec in kept.iter().filter_map(|id| task_spec(service, parts.tasks[id].report.revision)) {
            claim_volumes(cluster, service, slot.1, spec, outbox);
        }
    }
}

/// Applies a decision to the task's handover timer. Returns the reason if the task must be stopped now.
fn due_stop(now: Now, tasks: &mut Tasks, id: &TaskId, decision: Decision, outbox: &mut Outbox) -> Option<StopReason> {
    let task = tasks.get_mut(id)?;
    let (since, reason) = match decision {
        Decision::Stop(reason) => return Some(reason),
        Decision::Keep => {
            task.spare_since = None;
            return None;
        }
        Decision::StopSoon(reason) => (*task.spare_since.get_or_insert(now.mono), reason),
    };

    let due = since + if mutation::on(Mutation::HandedOverAtOnce) { Duration::ZERO } else { HANDOVER };
    if due > now.mono {
        outbox.wake(due);
    }
    (due <= now.mono).then_some(reason)
}

/// Stops outdated tasks in the slots that are assigned here, or prepares their successors.
pub(crate) fn replace_outdated(parts: &mut Parts, turn: &Turn<'_>, outbox: &mut Outbox) {
    let live = parts.tasks.live();
    for (slot, service) in turn.assigned() {
        let live = live.get(&slot).map_or_default(Vec::as_slice);
        let candidate = Candidate::of(turn, &parts.tasks, &parts.history.restarts, slot, service, live);
        for id in live {
            if parts.tasks[id].report.revision == candidate.aim.revision {
                continue;
            }

            let mut reason = None;
            match next_for_outdated(parts, turn, candidate, &parts.tasks[id]) {
                Replacement::Keep => {}
                Replacement::AwaitKey => parts.awaits_key = true,
                Replacement::Spare { until } => {
                    if let Some(task) = parts.tasks.get_mut(id) {
                        task.spared_since.get_or_insert(turn.now.mono);
                    }
                    outbox.wake(until);
                }
                Replacement::Prepare { stop } => {
                    prepare(parts, turn, candidate, outbox);
                    reason = stop;
                }
                Replacement::Stop(stop) => reason = Some(stop),
            }

            if let Some(reason) = reason {
                // The slot stays on the new revision from now on, whatever happens to lower slots.
                parts.history.restarts.follow(slot, service, candidate.aim.revision);
                stop_task(turn, &mut parts.tasks, *id, reason, outbox);
            }
        }
    }
}
