//! Decides when to stop a task whose slot has moved to another node. See `docs/internals/scheduling.md#handover`.

use core::time::Duration;

use super::Agent;
use super::rolling::{Goals, wake};
use super::task::Task;
use crate::clock::Now;
use crate::id::{NodeId, TaskId};
use crate::intent::model::service::Service;
use crate::mutation::{self, Mutation};
use crate::plan::StateRef;
use crate::reports::attempts::Next;
use crate::reports::task::TaskState;

/// How long a task keeps running after it has become redundant or unassigned. The plan may have changed again, so that
/// the slot comes back and the other node stops its own task. This node learns of such a change within this time.
const HANDOVER: Duration = Duration::from_secs(1);

/// The decision about a live task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Keep,
    /// Stop the task if this decision still holds after [`HANDOVER`].
    StopSoon,
    Stop,
}

impl Agent {
    /// Applies a decision to the task's handover timer. Returns `true` if the task must be stopped now.
    pub(super) fn is_due_to_stop(&mut self, now: Now, id: &TaskId, decision: Decision) -> bool {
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

    /// Returns `true` if this node is leaving and still has tasks that are moving to other nodes. Tasks that cannot
    /// move are stopped after those, which keeps their downtime short.
    pub(super) fn hands_over(&self, cluster: StateRef<'_>) -> bool {
        let moves = |task: &Task| cluster.plan.assignments.get(&task.slot()).is_some_and(|node| *node != self.own);
        let mut live = self.tasks.values().filter(|task| !task.report.state.is_final());
        cluster.membership.own().meta.leaving && live.any(moves)
    }

    /// Returns `true` if `node` is up and its confirmed report shows a successor of `task`.
    ///
    /// A successor is a task that runs or has completed for good, with a revision that [`Goals::succeeds`] accepts. If
    /// the local task must leave this node, a slot that has run out of attempts also qualifies. Revisions are compared
    /// only for equality, because any write may win after a partition.
    pub(super) fn is_succeeded<'a>(
        &self,
        node: &NodeId,
        task: &Task,
        cluster: StateRef<'a>,
        service: &'a Service,
        goals: &mut Goals<'a>,
    ) -> bool {
        let known = cluster.membership.is_up(node) && cluster.reports.is_confirmed(node);
        let Some(report) = cluster.reports.of(node).filter(|_| known) else { return false };

        let (id, slot) = task.slot();
        let there = report.tasks_in(id, slot..=slot);
        let running = there.filter(|other| other.state == TaskState::Running).map(|other| other.revision);
        let over = report.attempts_in(id, slot..=slot).filter(|(_, past)| match past.next {
            Next::Another => false,
            Next::GivenUp => self.must_go(&task.report, cluster),
            Next::Done => true,
        });

        let mut serving = running.chain(over.map(|((.., revision), _)| *revision));
        serving.any(|revision| goals.succeeds(service, revision, task.report.revision))
    }
}
