//! Decides when to stop a task whose slot has moved to another node. See `docs/internals/rollouts.md#handover`.

use core::time::Duration;

use crate::agent::parts::Parts;
use crate::agent::resources::room::{exceeds, is_crowded};
use crate::agent::tasks::Tasks;
use crate::agent::tasks::task::Task;
use crate::agent::turn::Turn;
use crate::agent::turn::evacuation::is_evacuating;
use crate::agent::updates::constraints::must_go_without_successor;
use crate::agent::updates::preparation::awaits_preparation;
use crate::id::NodeId;
use crate::intent::model::service::Service;
use crate::intent::model::update::UpdateOrder;
use crate::membership::member::Member;
use crate::plan::StateRef;
use crate::plan::rollout::Stage;
use crate::reports::attempts::Next;
use crate::reports::stop::StopReason;
use crate::reports::task::{TaskReport, TaskState};

/// How long a task keeps running after it has become redundant or unassigned. The plan may have changed again, so that
/// the slot comes back and the other node stops its own task. This node learns of such a change within this time.
pub(crate) const HANDOVER: Duration = Duration::from_secs(1);

/// The decision about a live task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    Keep,
    /// Stop the task if this decision still holds after [`HANDOVER`].
    StopSoon(StopReason),
    Stop(StopReason),
}

/// Returns `true` if the slot of a running task may be assigned to `node` only because of a task that it
/// reported before it was away.
pub(crate) fn is_claim_stale(node: &NodeId, task: &Task, cluster: StateRef<'_>) -> bool {
    let (service, slot) = task.slot();
    let report = cluster.reports.of(node).filter(|_| !cluster.reports.is_confirmed(node));
    task.report.state == TaskState::Running
        && report.is_some_and(|report| report.tasks_in(service, slot..=slot).any(TaskReport::pins_slot))
}

/// Returns `true` if this node is leaving and still has tasks that are moving to other nodes. Tasks that cannot
/// move are stopped after those, which keeps their downtime short.
pub(crate) fn hands_over(turn: &Turn<'_>, tasks: &Tasks) -> bool {
    let cluster = turn.cluster;
    let moves = |task: &Task| cluster.plan.assignments.get(&task.slot()).is_some_and(|node| *node != turn.own);
    let mut live = tasks.values().filter(|task| !task.report.state.is_final());
    cluster.membership.own().meta.leaving && live.any(moves)
}

/// Returns `true` if another node runs a task in the same unassigned slot, and that task is the one to keep.
///
/// A slot has two tasks if it loses its assignment during a handover or a partition. All nodes rank the tasks
/// in the same way: first by whether the node is eligible, then by whether the task runs the target, then by node id.
pub(crate) fn is_duplicate(turn: &Turn<'_>, task: &Task, target: u64) -> bool {
    let cluster = turn.cluster;
    let slot = task.slot();
    let rank = |node: NodeId, revision: u64| (!cluster.plan.may_run_slot(&node, &slot), revision != target, node);
    let own = rank(turn.own, task.report.revision);

    let keeps_tasks = |member: &&Member| {
        let is_known = member.id != turn.own && member.state.is_up() && cluster.reports.is_confirmed(&member.id);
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
/// A successor is a task that runs or has completed for good, with a revision that `Goals::succeeds` accepts. If
/// the local task must leave this node, a slot that has run out of attempts also qualifies. Revisions are compared
/// only for equality, because any write may win after a partition.
pub(crate) fn is_succeeded<'a>(turn: &Turn<'a>, node: &NodeId, task: &Task, service: &'a Service) -> bool {
    let Turn { cluster, ref goals, .. } = *turn;
    let known = cluster.membership.is_up(node) && cluster.reports.is_confirmed(node);
    let Some(report) = cluster.reports.of(node).filter(|_| known) else { return false };

    // The slot can return to this task if a start-first update fails on the other node.
    let goal = goals.of(service);
    let is_fallback = matches!(goal.stage, Stage::Moving(_))
        && service.failed_update().is_none()
        && goal.config.order == UpdateOrder::StartFirst
        && task.report.revision != goal.target.revision
        && !must_go_without_successor(turn, task)
        && !goals.probation(service).is_zero();

    let (id, slot) = task.slot();
    let there = report.tasks_in(id, slot..=slot).filter(|other| !is_fallback || other.revision != goal.target.revision);
    let mut running = there.filter(|other| other.state == TaskState::Running).map(|other| other.revision).peekable();
    // A rollout may never reach the slot, and the task on the assigned node then stays, however old it is.
    let may_go_back =
        task.report.revision != goal.target.revision || cluster.intent.undecided_canary(service).is_some();
    let is_held = may_go_back && !goals.reaches(service, slot);
    if (goal.stage == Stage::Frozen || is_held) && running.peek().is_some() {
        return true;
    }

    let over = report.attempts_in(id, slot..=slot).filter(|(_, past)| match past.next {
        Next::Another => false,
        Next::GivenUp => must_go_without_successor(turn, task),
        Next::Done => true,
    });

    let mut serving = running.chain(over.map(|((.., revision), _)| *revision));
    serving.any(|revision| goals.succeeds(service, revision, task.report.revision))
}

/// Decides whether to stop a running single-writer task whose slot is assigned to `new_node`.
pub(crate) fn decide_writer<'a>(
    parts: &Parts,
    turn: &Turn<'a>,
    task: &Task,
    new_node: &NodeId,
    service: &'a Service,
) -> Decision {
    let Turn { now, cluster, ref goals, .. } = *turn;
    let successor = goals.aim(service, task.report.slot, None).task;
    if awaits_preparation(cluster, &turn.own, new_node, successor) {
        return Decision::Keep;
    }

    // While an update switches to a volume on another node, only the slots that the rollout has reached can start
    // there.
    let claims = cluster.intent.claims().of_slot(service, successor, task.report.slot);
    let lacks_volume = claims.iter().any(|(_, holder)| holder != new_node);
    if lacks_volume && !turn.is_evacuating() {
        return Decision::Keep;
    }

    if parts.rivals.single_writer.is_queued(now, task.slot(), service) {
        return Decision::Keep;
    }

    // The new node may have no room for a long time. Keep the task unless something depends on the move.
    let goal = goals.of(service);
    let is_current = goal.stage == Stage::Settled && task.report.revision == goal.target.revision;
    let may_stay = is_current && !turn.must_go(&task.report) && !exceeds(turn, &parts.tasks, service);
    if may_stay && is_crowded(new_node, cluster) { Decision::Keep } else { Decision::StopSoon(StopReason::WriterMoves) }
}
