//! Handover: when a task ends because another node runs one in its slot.
//!
//! Input: what that node reports, time. Output: whether the task here is to be stopped now. See
//! `docs/scheduling.md#handover`.

use core::time::Duration;

use super::Agent;
use super::rolling::{Goals, wake};
use super::task::Task;
use crate::clock::Now;
use crate::id::{NodeId, TaskId};
use crate::intent::model::service::Service;
use crate::mutation::{self, Mutation};
use crate::plan::Planes;
use crate::reports::attempts::Next;
use crate::reports::task::TaskState;

/// How long a task runs on beside its successor, or though no node is to run it. The plan may have changed once more,
/// so that the other node gives the slot back and ends its own task, or has room for it after all: by then this one
/// has heard of it.
const HANDOVER: Duration = Duration::from_secs(1);

/// What becomes of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Keep,
    /// Another node runs its successor, or it has to go though no node has room for its slot.
    StopSoon,
    Stop,
}

impl Agent {
    /// Returns `true` if a task is to be stopped now.
    pub(super) fn ends(&mut self, now: Now, id: &TaskId, decision: Decision) -> bool {
        let Some(task) = self.tasks.get_mut(id) else { return false };
        let since = match decision {
            Decision::Stop => return true,
            Decision::Keep => {
                task.spare_since = None;
                return false;
            }
            Decision::StopSoon => *task.spare_since.get_or_insert(now.mono),
        };
        let due = since + if mutation::on(Mutation::HandedOverAtOnce) { Duration::ZERO } else { HANDOVER };
        if due > now.mono {
            wake(&mut self.wake_at, due);
        }
        due <= now.mono
    }

    /// Returns `true` if this node stops, and tasks still live here whose slots other nodes have got. What cannot go
    /// elsewhere ends after them, so that it is down no longer than the node.
    pub(super) fn hands_over(&self, planes: Planes<'_>) -> bool {
        let moves = |task: &Task| planes.plan.assignments.get(&task.slot()).is_some_and(|node| *node != self.own);
        let mut live = self.tasks.values().filter(|task| !task.report.state.is_final());
        planes.membership.own().meta.leaving && live.any(moves)
    }

    /// Returns `true` if `node` is up and has reported since it came up that the slot of `task` has what it needs
    /// there, of the same revision or of one that the service's slots run on purpose: a task that runs, or one that
    /// did its work for good. One that failed for good is as much as will come where this one has to go. Revisions are
    /// compared for equality only: after a split the write that wins may be of any.
    pub(super) fn is_succeeded<'a>(
        &self,
        node: &NodeId,
        task: &Task,
        planes: Planes<'a>,
        service: &'a Service,
        goals: &mut Goals<'a>,
    ) -> bool {
        let known = planes.membership.is_up(node) && planes.reports.is_confirmed(node);
        let Some(report) = planes.reports.of(node).filter(|_| known) else { return false };
        let (id, slot) = task.slot();
        let there = report.tasks_in(id, slot..=slot);
        let running = there.filter(|other| other.state == TaskState::Running).map(|other| other.revision);
        let over = report.attempts_in(id, slot..=slot).filter(|(_, past)| match past.next {
            Next::Another => false,
            Next::GivenUp => self.must_go(&task.report, planes),
            Next::Done => true,
        });
        let mut serving = running.chain(over.map(|((.., revision), _)| *revision));
        serving.any(|revision| goals.succeeds(service, revision, task.report.revision))
    }
}
