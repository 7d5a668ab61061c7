//! Shows running tasks where they are, if that is not where the plan has their slots.
//!
//! The plan places a job's runners without regard to their tasks. A running task stays on its node even if its runner
//! moves, so the plan alone would show moves that never happen. It would also miss the loss of a task that keeps
//! running because its slot has no other node, or no successor that works.

use alloc::vec::Vec;

use super::Views;
use crate::id::{NodeId, ServiceId};
use crate::intent::model::node::Availability;
use crate::intent::model::service::{Mode, Service};
use crate::plan::StateRef;
use crate::plan::forecast::Change;
use crate::plan::placement::Assignments;
use crate::reports::task::{TaskReport, TaskState};
use crate::reports::waits::Wait;

/// Returns `true` if a task belongs to a replicated job and keeps running on its node, wherever its slot is assigned.
pub(super) fn keeps_running(cluster: StateRef<'_>, node: &NodeId, task: &TaskReport) -> bool {
    let Some(job) = cluster.intent.service(&task.service).filter(|service| service.spec.mode.is_job()) else {
        return false;
    };

    let member = cluster.membership.members().get(node);
    let is_drained = cluster.intent.nodes().get(node).is_some_and(|node| node.spec.availability == Availability::Drain);
    let node_stays = !is_drained && member.is_some_and(|member| member.state.is_up() && !member.meta.leaving);
    let is_open = job.spec.has_slot(task.slot) && !cluster.intent.is_completed(job, task.slot);

    node_stays
        && is_open
        && matches!(task.state, TaskState::Starting | TaskState::Running)
        && task.revision == job.revision
        && !job.spec.mode.is_global()
        && cluster.plan.may_run_slot(node, &(job.id, task.slot))
}

fn is_lost(node: NodeId, changes: &[Change]) -> bool {
    changes.contains(&Change::Fail(node)) || changes.contains(&Change::Drain(node))
}

impl Views {
    /// Returns `true` if a slot's running task stays where it is, because no node can take the slot or because an
    /// update has not reached it.
    pub fn keeps_old_task(&self, service: &Service, slot: u32) -> bool {
        // A global service has no pending task, so clients would take its remaining tasks for a success.
        let is_replica = service.spec.mode == Mode::Replicated && service.spec.has_slot(slot);
        let slot = (service.id, slot);
        is_replica && (self.assignments.get(&slot).is_none() || self.waits.get(&slot) == Some(&Wait::Turn))
    }

    /// Returns assignments that include the running tasks which the `changes` stop.
    pub fn with_lost_tasks(&self, assignments: Assignments, changes: &[Change]) -> Assignments {
        let stopped = self.stopped_by_failures(&assignments, changes);
        let lost = self.running_tasks().filter(|(slot, node)| is_lost(*node, changes) || stopped.contains(slot));
        assignments.iter().chain(lost).collect()
    }

    /// Returns the slot and the node of each task that runs on a node that is up.
    pub(super) fn running_tasks(&self) -> impl Iterator<Item = ((ServiceId, u32), NodeId)> {
        let running = self.tasks.iter().filter(|task| task.reachable && task.report.state == TaskState::Running);
        running.map(|task| ((task.report.service, task.report.slot), task.node))
    }

    /// Returns assignments in which the running slots of jobs are on their current nodes, unless one of the `changes`
    /// fails or drains such a node.
    pub fn with_running_jobs(&self, assignments: Assignments, changes: &[Change]) -> Assignments {
        let mut staying = Vec::new();
        for task in self.tasks.iter().filter(|task| self.completed.contains_key(&task.report.service)) {
            if task.desired && task.report.state == TaskState::Running && !is_lost(task.node, changes) {
                staying.push(((task.report.service, task.report.slot), task.node));
            }
        }

        if staying.is_empty() { assignments } else { assignments.iter().chain(staying).collect() }
    }
}
