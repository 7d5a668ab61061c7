//! Decides when to stop a task whose slot has moved to another node. See `docs/internals/rollouts.md#handover`.

use core::time::Duration;

use super::rolling::{Goals, wake};
use super::task::Task;
use super::{Agent, Slot};
use crate::clock::Now;
use crate::id::{NodeId, TaskId};
use crate::intent::model::node::Availability;
use crate::intent::model::service::Service;
use crate::intent::model::update::UpdateOrder;
use crate::membership::member::Member;
use crate::mutation::{self, Mutation};
use crate::plan::StateRef;
use crate::plan::rollout::Stage;
use crate::reports::attempts::Next;
use crate::reports::task::{TaskReport, TaskState};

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

/// Returns `true` if a member is drained or is leaving the cluster.
pub(super) fn is_evacuating(member: &Member, cluster: StateRef<'_>) -> bool {
    let availability = cluster.intent.nodes().get(&member.id).map(|node| node.spec.availability);
    availability == Some(Availability::Drain) || member.meta.leaving
}

/// Returns `true` if the slot of a running task may be assigned to `node` only because of a task that it
/// reported before it was away.
pub(super) fn is_claim_stale(node: &NodeId, task: &Task, cluster: StateRef<'_>) -> bool {
    let (service, slot) = task.slot();
    let report = cluster.reports.of(node).filter(|_| !cluster.reports.is_confirmed(node));
    task.report.state == TaskState::Running
        && report.is_some_and(|report| report.tasks_in(service, slot..=slot).any(TaskReport::pins_slot))
}

impl Agent {
    /// Returns `true` if a task of the slot runs on this node.
    pub(super) fn runs_slot(&self, slot: Slot) -> bool {
        self.tasks.values().any(|task| task.slot() == slot && task.report.state == TaskState::Running)
    }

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

    /// Returns `true` if another node runs a task in the same unassigned slot, and that task is the one to keep.
    ///
    /// A slot has two tasks if it loses its assignment during a handover or a partition. All nodes rank the tasks
    /// alike. Tasks on eligible nodes come first. Then come those of the target, and then the node id decides.
    pub(super) fn is_duplicate(&self, task: &Task, cluster: StateRef<'_>, target: u64) -> bool {
        let slot = task.slot();
        let rank = |node: NodeId, revision: u64| (!cluster.plan.may_run_slot(&node, &slot), revision != target, node);
        let own = rank(self.own, task.report.revision);

        let keeps_tasks = |member: &&Member| {
            let is_known = member.id != self.own && member.state.is_up() && cluster.reports.is_confirmed(&member.id);
            is_known && !is_evacuating(member, cluster)
        };
        cluster.membership.members().values().filter(keeps_tasks).any(|member| {
            let report = cluster.reports.of(&member.id);
            let mut tasks = report.into_iter().flat_map(|report| report.tasks_in(slot.0, slot.1..=slot.1));
            tasks.any(|other| other.state == TaskState::Running && rank(member.id, other.revision) < own)
        })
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

        // The slot can return to this task if a start-first update fails on the other node.
        let goal = goals.of(service);
        let is_fallback = matches!(goal.stage, Stage::Forward(_))
            && service.failed_update().is_none()
            && goal.config.order == UpdateOrder::StartFirst
            && task.report.revision != goal.target.revision
            && !self.must_go_without_successor(task, cluster)
            && !goals.probation(service).is_zero();

        let (id, slot) = task.slot();
        let there =
            report.tasks_in(id, slot..=slot).filter(|other| !is_fallback || other.revision != goal.target.revision);
        let mut running =
            there.filter(|other| other.state == TaskState::Running).map(|other| other.revision).peekable();
        // A rollout may never reach the slot, and the task on the assigned node then stays, however old it is.
        let may_go_back =
            task.report.revision != goal.target.revision || cluster.intent.undecided_canary(service).is_some();
        let is_held = may_go_back && !goals.reaches(service, slot);
        if (goal.stage == Stage::Frozen || is_held) && running.peek().is_some() {
            return true;
        }

        let over = report.attempts_in(id, slot..=slot).filter(|(_, past)| match past.next {
            Next::Another => false,
            Next::GivenUp => self.must_go_without_successor(task, cluster),
            Next::Done => true,
        });

        let mut serving = running.chain(over.map(|((.., revision), _)| *revision));
        serving.any(|revision| goals.succeeds(service, revision, task.report.revision))
    }
}
