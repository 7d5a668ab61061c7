//! Chooses the best of the wanted tasks in one slot. In a start-first update, the old task keeps running until the new
//! task has run long enough.

use alloc::vec::Vec;

use crate::agent::tasks::Tasks;
use crate::agent::turn::Turn;
use crate::clock::Instant;
use crate::id::TaskId;
use crate::intent::model::service::Service;
use crate::mutation::{self, Mutation};
use crate::reports::stop::StopReason;
use crate::reports::task::{TaskReport, TaskState};

/// The tasks of a slot that must make way for its best task.
#[derive(Debug, Default)]
pub(crate) struct Surplus {
    pub(crate) stops: Vec<(TaskId, StopReason)>,
    /// When the best task will have run long enough to replace its predecessor.
    pub(crate) check_at: Option<Instant>,
}

/// Sorts the tasks of a slot, with the best first. `aim` is the revision that the slot should run.
pub(crate) fn ranked<'a>(
    turn: &Turn<'a>,
    tasks: &Tasks,
    service: &'a Service,
    aim: u64,
    mut kept: Vec<TaskId>,
) -> Vec<TaskId> {
    let goals = &turn.goals;
    // If a start-first update is replaced, the task that has worked stays, and the unproven task goes.
    let base = goals.of(service).base.map(|base| base.revision);
    kept.sort_by_key(|id| {
        let TaskReport { revision, state, .. } = tasks[id].report;
        core::cmp::Reverse((revision == aim, state, Some(revision) == base, *id))
    });
    kept
}

/// Decides which of the [`ranked`] tasks of a slot must stop.
pub(crate) fn surplus_of<'a>(
    turn: &Turn<'a>,
    tasks: &Tasks,
    service: &'a Service,
    aim: u64,
    kept: &[TaskId],
) -> Surplus {
    let Turn { now, ref goals, .. } = *turn;
    let mut surplus = Surplus::default();
    let [best, others @ ..] = kept else { return surplus };
    let best = &tasks[best];
    let others = || others.iter().map(|id| &tasks[id].report);

    let mut predecessor = None;
    if best.report.revision == aim
        && let Some(old) = others().find(|other| other.revision != aim && other.state == TaskState::Running)
        && !mutation::on(Mutation::StartFirstIgnored)
    {
        let due = best.due(goals.probation(service));
        if due.is_none_or(|due| due > now.mono) {
            predecessor = Some(old.id);
            surplus.check_at = due;
        }
    }

    // The best task may have exited while the daemon was down, and the other task must then stay.
    if kept.iter().any(|id| tasks.has_already_exited(id)) {
        return surplus;
    }

    for other in others().filter(|other| Some(other.id) != predecessor) {
        let reason = if other.revision == aim { StopReason::Duplicate } else { StopReason::Updated };
        surplus.stops.push((other.id, reason));
    }
    surplus
}
