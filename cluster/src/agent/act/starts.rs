//! Asks for a decision about each slot that is assigned to this node, and carries it out.

use alloc::vec::Vec;

use super::drain::stop_task;
use super::launch::{Launch, prepare, start_task};
use crate::agent::outbox::{AgentAction, Outbox};
use crate::agent::parts::Parts;
use crate::agent::resources::room::{free_room, keeps_room, spare_task};
use crate::agent::start::wait::{Admission, Notes, next_for_slot};
use crate::agent::storage::claims::claim_volumes;
use crate::agent::tasks::Tasks;
use crate::agent::tasks::task::Slot;
use crate::agent::turn::Turn;
use crate::agent::updates::candidate::Candidate;
use crate::plan::rollout::Aim;
use crate::reports::stop::StopReason;
use crate::reports::waits::{Wait, Waits};

/// Starts a task in each assigned slot that has no live task and does not have to wait. With start-first, also
/// starts the new task next to a running outdated task.
pub(crate) fn start_missing(parts: &mut Parts, turn: &Turn<'_>, outbox: &mut Outbox) {
    let Turn { now, cluster, ref goals, .. } = *turn;
    if let Some(until) = parts.addresses.contested_until(turn) {
        return outbox.wake(until);
    }

    let live = parts.tasks.live();
    let mut room = free_room(turn, &parts.tasks);
    let mut waits = Waits::new();
    let mut decryptor = cluster.intent.decryptor();
    for (slot, service) in turn.assigned() {
        let live = live.get(&slot).map_or_default(Vec::as_slice);
        let restarts = &mut parts.history.restarts;
        let candidate = Candidate::of(turn, &parts.tasks, restarts, slot, service, live);
        let aim = candidate.aim;
        if restarts.get(&slot).is_none() {
            restarts.follow(slot, service, aim.revision);
            restarts.learn(now, cluster, slot, service, aim);
        }

        let Admission { result, notes } = next_for_slot(parts, turn, candidate);
        apply_notes(parts, turn, slot, notes, outbox);
        let (block, resources) = match result {
            Ok(admitted) => admitted,
            // Other nodes see these reasons in the tasks and the restart history.
            Err(Wait::Occupied | Wait::Job | Wait::RestartPolicy) => continue,
            Err(wait) => {
                waits.insert(slot, wait);
                parts.awaits_key |= wait == Wait::Key;
                // The other writer keeps running until this node has the image and the files.
                if wait == Wait::OtherWriter
                    && !service.spec.is_fenced()
                    && parts.updates.preparations.is_awaited(turn, slot, aim)
                {
                    prepare(parts, turn, candidate, outbox);
                }
                continue;
            }
        };

        let task = turn.with_volume_names(slot.1, aim.task);
        let Some(task) = decryptor.task(task) else {
            waits.insert(slot, Wait::Key);
            continue;
        };

        // A start-first task needs no room of its own, because it takes over the room of its predecessor.
        let beside = !live.is_empty();
        let has_room = beside
            || room.take(service)
            || (parts.rivals.takeover.is_resident(slot) && keeps_room(cluster, &parts.tasks, slot));
        if has_room {
            claim_volumes(cluster, service, slot.1, aim.task, outbox);
            let trial = goals.trial(service, slot.1, aim.revision);
            let pinned = cluster.plan.holds_slots(service);
            let launch = Launch { aim: Aim { task: &task, ..aim }, trial, resources, pinned, is_preparation: false };
            if start_task(parts, turn, block, service, slot.1, launch, outbox) {
                continue;
            }
        }

        waits.insert(slot, if has_room { Wait::Addresses } else { Wait::Room });
        if aim.revision == goals.of(service).target.revision {
            make_room(turn, &mut parts.tasks, candidate, outbox);
        }
    }

    if waits != parts.waits {
        parts.waits.clone_from(&waits);
        outbox.push(AgentAction::ReportWaits(waits));
    }
}

fn apply_notes(parts: &mut Parts, turn: &Turn<'_>, slot: Slot, notes: Notes, outbox: &mut Outbox) {
    let Notes { check_at, restart, arrives_again, writers, evict } = notes;
    if let Some(at) = check_at {
        outbox.wake(at);
    }
    if let Some(restart) = restart {
        parts.history.restarts.set(slot, restart);
    }
    if arrives_again {
        parts.rivals.single_writer.arrive_again(turn.now, slot);
    }
    if let Some(check) = writers {
        parts.rivals.single_writer.record(turn.now, slot, check, outbox);
    }
    if let Some((id, reason)) = evict {
        stop_task(turn, &mut parts.tasks, id, reason, outbox);
    }
}

/// Stops a [spare task](spare_task) of the service, so that a task of the target revision fits.
fn make_room(turn: &Turn<'_>, tasks: &mut Tasks, candidate: Candidate<'_, '_>, outbox: &mut Outbox) {
    let cluster = turn.cluster;
    let Candidate { slot, service, aim, .. } = candidate;
    let Some(id) = spare_task(cluster, tasks, service, aim) else { return };

    // The other slots are unassigned until the target's volumes have a node. Some of them may then get to stay.
    if !claim_volumes(cluster, service, slot.1, aim.task, outbox) {
        stop_task(turn, tasks, id, StopReason::RoomNeeded, outbox);
    }
}
