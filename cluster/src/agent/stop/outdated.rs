//! Decides when an outdated task stops, in a slot that is assigned to this node.

use crate::agent::parts::Parts;
use crate::agent::resources::exclusive::may_evict;
use crate::agent::tasks::Tasks;
use crate::agent::tasks::task::{Slot, Task};
use crate::agent::turn::Turn;
use crate::agent::updates::candidate::Candidate;
use crate::agent::updates::overdue::may_start_until;
use crate::agent::updates::rolling::keeps_running_tasks;
use crate::clock::Instant;
use crate::reports::stop::StopReason;
use crate::reports::task::TaskState;

/// The decision about an outdated task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Replacement {
    Keep,
    /// Keep the task, because this node cannot decrypt the values of its successor yet.
    AwaitKey,
    /// Keep the task while it starts, at most until this time.
    Spare {
        until: Instant,
    },
    /// Fetch the image and the files of the successor. The task may have to stop all the same.
    Prepare {
        stop: Option<StopReason>,
    },
    Stop(StopReason),
}

/// Decides what happens to a task whose revision is not the one that its slot should run.
///
/// A task that does not run yet stops immediately. A running task stops once the rollout's watermark has reached its
/// slot, and its successor is prepared. With start-first it keeps running, unless its successor has already completed.
pub(crate) fn next_for_outdated<'a>(
    parts: &Parts,
    turn: &Turn<'a>,
    candidate: Candidate<'a, '_>,
    task: &Task,
) -> Replacement {
    match task.report.state {
        TaskState::Accepted | TaskState::Preparing => Replacement::Stop(StopReason::Updated),
        TaskState::Starting => match may_start_until(turn.now, task, candidate.service, candidate.aim.task) {
            Some(until) => Replacement::Spare { until },
            None => Replacement::Stop(StopReason::Updated),
        },
        TaskState::Running => next_for_running(parts, turn, candidate),
        TaskState::Stopping | TaskState::Complete | TaskState::Failed | TaskState::Shutdown => Replacement::Keep,
    }
}

fn next_for_running<'a>(parts: &Parts, turn: &Turn<'a>, candidate: Candidate<'a, '_>) -> Replacement {
    let Turn { cluster, ref goals, .. } = *turn;
    let Candidate { slot, service, aim, before, .. } = candidate;
    let is_due = goals.reaches(service, slot.1) || goals.ends_canary(service, slot.1, before);
    if !is_due
        || keeps_running_tasks(turn, &parts.history.start_failures, service, aim)
        || parts.storage.host_paths.home_wait(cluster, service, slot.1, aim).is_some()
    {
        return Replacement::Keep;
    }
    if turn.lacks_key(aim.task) {
        return Replacement::AwaitKey;
    }

    let succeeded = parts.history.restarts.get(&slot).is_some_and(|known| known.is_done_with(aim.revision));
    let stops_first = !goals.starts_beside(service, slot.1, before);
    let is_prepared = parts.updates.preparations.is_prepared(&parts.tasks, service, slot.1, aim);
    let stops = succeeded || (stops_first && (is_prepared || has_started(&parts.tasks, slot, aim.revision)));

    let stop = stops.then_some(StopReason::Updated);
    if !is_prepared && (stops_first || may_evict(aim)) {
        return Replacement::Prepare { stop };
    }
    stop.map_or(Replacement::Keep, Replacement::Stop)
}

/// Returns `true` if a task of this revision has its image, and is starting or running in a slot.
fn has_started(tasks: &Tasks, slot: Slot, revision: u64) -> bool {
    let mut tasks = tasks.values().filter(|task| task.slot() == slot && task.report.revision == revision);
    tasks.any(|task| matches!(task.report.state, TaskState::Starting | TaskState::Running))
}
