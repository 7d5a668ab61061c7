//! Distinguishes a node that has changed from an update that has excluded the node.
//!
//! A task must leave a node that has lost a label. If an update has excluded the node, the task stays until the
//! rollout has reached its slot and another node runs it. See `docs/internals/rollouts.md#updates-that-move-tasks`.

use crate::agent::tasks::task::Task;
use crate::agent::turn::Turn;
use crate::agent::turn::evacuation::is_evacuating;
use crate::agent::turn::goals::Goals;
use crate::id::NodeId;
use crate::intent::model::service::Service;
use crate::plan::{StateRef, is_spread_by_force};
use crate::reports::task::{TaskReport, TaskState};

/// Returns `true` if the spec in force rules out a node. Unlike the plan, this ignores where the volumes are.
fn is_excluded(node: &NodeId, service: &Service, cluster: StateRef<'_>) -> bool {
    cluster.plan.node_input(node).is_some_and(|input| !input.suits(&service.spec))
}

/// Returns `true` if a node takes no new tasks. [`may_keep`] rules out the nodes that must also give up their tasks.
fn is_paused(node: &NodeId, cluster: StateRef<'_>) -> bool {
    cluster.plan.node_input(node).is_some_and(|input| !input.active)
}

/// Returns `true` if a node may keep a task by the rules of the task's own revision.
fn may_keep(node: &NodeId, task: &TaskReport, service: &Service, cluster: StateRef<'_>) -> bool {
    let Some(input) = cluster.plan.node_input(node) else { return false };
    let Some(member) = cluster.membership.members().get(node) else { return false };

    !service.spec.mode.is_job()
        && !is_evacuating(member, cluster)
        && service.spec_of(task.revision).is_none_or(|spec| input.suits(spec))
}

/// Returns `true` if an update moves the slot of a task away from `node`, but has not reached that slot yet. The
/// slot's old node and its new node both ask this.
pub(crate) fn awaits_turn<'a>(
    node: &NodeId,
    task: &TaskReport,
    service: &'a Service,
    cluster: StateRef<'a>,
    goals: &Goals<'a>,
) -> bool {
    let is_outdated = task.state == TaskState::Running && task.revision != goals.of(service).target.revision;
    // A paused node starts no successor, so every update moves its slots.
    is_outdated
        && (is_paused(node, cluster)
            || is_excluded(node, service, cluster)
            || is_spread_by_force(cluster.intent, service))
        && may_keep(node, task, service, cluster)
        && !goals.reaches(service, task.slot)
}

/// Returns `true` if a slot that is assigned here [awaits its turn](awaits_turn) on another node.
pub(crate) fn awaits_turn_elsewhere<'a>(turn: &Turn<'a>, service: &'a Service, slot: u32) -> bool {
    let Turn { cluster, ref goals, .. } = *turn;
    cluster.reports.iter().filter(|(node, _)| **node != turn.own).any(|(node, report)| {
        report.tasks_in(service.id, slot..=slot).any(|task| awaits_turn(node, task, service, cluster, goals))
    })
}

/// Like [`Turn::must_go`], but returns `false` if only an update of the service has excluded this node.
pub(crate) fn must_go_without_successor(turn: &Turn<'_>, task: &Task) -> bool {
    turn.must_go(&task.report) && !is_excluded_by_update(turn, task)
}

fn is_excluded_by_update(turn: &Turn<'_>, task: &Task) -> bool {
    let cluster = turn.cluster;
    let Some(service) = cluster.intent.service(&task.report.service) else { return false };

    // The task of a global service has no successor elsewhere. It stays if its node is only paused,
    // or while no node at all can run the service.
    if service.spec.mode.is_global() {
        let is_outdated = task.report.revision != service.revision;
        if is_outdated && is_paused(&turn.own, cluster) && !is_excluded(&turn.own, service, cluster) {
            return may_keep(&turn.own, &task.report, service, cluster);
        }
        if cluster.plan.assignments.slots(&service.id).next().is_some() {
            return false;
        }
    }
    is_excluded(&turn.own, service, cluster) && may_keep(&turn.own, &task.report, service, cluster)
}
