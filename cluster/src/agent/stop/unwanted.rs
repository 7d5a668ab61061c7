//! Compares a live task with the plan, and decides whether it may stay on this node.

use super::handover::{Decision, decide_writer, hands_over, is_claim_stale, is_duplicate, is_succeeded};
use crate::address::{Addresses, Block};
use crate::agent::parts::Parts;
use crate::agent::resources::room::{exceeds, is_crowded};
use crate::agent::storage::anonymous::exits_before_move;
use crate::agent::storage::claims::has_lost_volume;
use crate::agent::tasks::task::{Slot, Task};
use crate::agent::turn::Turn;
use crate::agent::updates::constraints::{awaits_turn, awaits_turn_elsewhere, must_go_without_successor};
use crate::id::NodeId;
use crate::mutation::{self, Mutation};
use crate::plan::StateRef;
use crate::reports::stop::StopReason;
use crate::reports::task::TaskState;

/// Decides whether to keep one live task. [`super::outdated`] handles outdated revisions.
pub(crate) fn next_for_task(parts: &Parts, turn: &Turn<'_>, task: &Task) -> Decision {
    let Turn { cluster, ref goals, .. } = *turn;
    let report = &task.report;
    let Some(service) = cluster.intent.service(&report.service) else {
        return Decision::Stop(StopReason::ServiceRemoved);
    };
    if !service.spec.has_slot(report.slot) {
        return Decision::Stop(StopReason::ScaledDown);
    }
    let at_home = turn.block.is_some_and(|block| holds(&block, &report.addresses));
    if !at_home && !mutation::on(Mutation::LostBlockKept) {
        return Decision::Stop(StopReason::AddressLost);
    }

    let job = service.spec.mode.is_job();
    if job && report.revision != service.revision {
        return Decision::Stop(StopReason::JobReplaced);
    }
    if job && cluster.intent.is_completed(service, report.slot) {
        return Decision::Stop(StopReason::JobCompleted);
    }

    // Placement follows only the volumes of the target, so it never moves an outdated task off a stale copy.
    let is_outdated = report.revision != goals.of(service).target.revision;
    if is_outdated && !service.spec.mode.is_global() && has_lost_volume(turn, task) {
        return Decision::Stop(StopReason::VolumeLost);
    }

    // The run of a scheduled job has ended while this node was considered down. Its task may still finish.
    if service.is_idle() && report.state == TaskState::Running && !turn.is_evacuating() {
        return Decision::Keep;
    }

    // A job works as soon as its process has started, even if its image has a health check that never passes.
    let is_working_job = job && report.state >= TaskState::Starting && !is_live_elsewhere(task.slot(), cluster);

    match cluster.plan.assignments.get(&task.slot()) {
        // The slot's old node has returned in time, and the update has still not reached the slot.
        Some(_) if report.is_stand_in && awaits_turn_elsewhere(turn, service, report.slot) => {
            Decision::StopSoon(StopReason::PredecessorReturned)
        }
        Some(node) if *node == turn.own || mutation::on(Mutation::DoublePlacement) => Decision::Keep,
        Some(node)
            if awaits_turn(&turn.own, report, service, cluster, goals)
                && (has_stand_in(node, task.slot(), cluster) || !is_succeeded(turn, node, task, service)) =>
        {
            Decision::Keep
        }
        // A task that stops first cannot be kept if the move turns out to be a mistake.
        Some(node)
            if is_claim_stale(node, task, cluster)
                && exits_before_move(task, cluster, service, &goals.of(service))
                && !turn.must_go(report) =>
        {
            Decision::Keep
        }
        Some(_) if service.spec.is_fenced() && !is_working_job && !mutation::on(Mutation::FenceIgnored) => {
            Decision::Stop(StopReason::WriterMoves)
        }
        Some(_) if mutation::on(Mutation::BreakBeforeMake) => Decision::Stop(StopReason::Moved),
        // The old task keeps the slot here if the move is called off, as it is when another slot restarts.
        Some(_) if report.state < TaskState::Running && parts.tasks.runs_slot(task.slot()) => {
            Decision::StopSoon(StopReason::Moved)
        }
        Some(_) if report.state < TaskState::Running && !is_working_job => Decision::Stop(StopReason::Moved),
        Some(node) if is_succeeded(turn, node, task, service) => Decision::StopSoon(StopReason::Succeeded),
        // No other node starts a job's slot while the slot runs here.
        Some(_) if job && turn.must_go(report) => Decision::Stop(reason_to_go(turn)),
        Some(node) if !job && exits_before_move(task, cluster, service, &goals.of(service)) => {
            decide_writer(parts, turn, task, node, service)
        }
        // The slot may come back at once, even because of a report or a claim that this node makes in this turn.
        Some(node) if is_crowded(node, cluster) && turn.must_go(report) => Decision::StopSoon(reason_to_go(turn)),
        Some(node) if is_crowded(node, cluster) && exceeds(turn, &parts.tasks, service) => {
            Decision::StopSoon(StopReason::NodeFull)
        }
        // The new node does not run the slot yet.
        Some(_) => Decision::Keep,
        None if report.state < TaskState::Running && !is_working_job => Decision::Stop(StopReason::Unassigned),
        None if must_go_without_successor(turn, task) && !hands_over(turn, &parts.tasks) => {
            Decision::StopSoon(reason_to_go(turn))
        }
        None if is_duplicate(turn, task, goals.of(service).target.revision) => {
            Decision::StopSoon(StopReason::Duplicate)
        }
        // No node can take the slot, or this node is leaving and stops such tasks last.
        None => Decision::Keep,
    }
}

/// Returns the reason for a task that [cannot stay](Turn::must_go) on this node.
fn reason_to_go(turn: &Turn<'_>) -> StopReason {
    if turn.cluster.membership.own().meta.leaving {
        StopReason::NodeShutdown
    } else if turn.is_evacuating() {
        StopReason::NodeDrained
    } else {
        StopReason::NodeUnsuitable
    }
}

fn has_stand_in(node: &NodeId, (service, slot): Slot, cluster: StateRef<'_>) -> bool {
    let mut tasks = cluster.reports.of(node).into_iter().flat_map(|report| report.tasks_in(service, slot..=slot));
    tasks.any(|task| task.is_stand_in && !task.state.is_final())
}

/// Returns `true` if another node that is up has a task in the slot, and is not stopping that task.
fn is_live_elsewhere((service, slot): Slot, cluster: StateRef<'_>) -> bool {
    let others = cluster.membership.others_up().iter().filter_map(|node| cluster.reports.of(node));
    others.flat_map(|report| report.tasks_in(service, slot..=slot)).any(|task| task.state < TaskState::Stopping)
}

fn holds(block: &Block, addresses: &Addresses) -> bool {
    addresses.v4.is_some() && addresses.iter().all(|address| block.contains(address))
}
