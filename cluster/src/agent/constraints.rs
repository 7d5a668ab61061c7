//! Distinguishes a node that has changed from an update that has excluded the node.
//!
//! A task must leave a node that has lost a label. If an update has excluded the node, the task stays until another
//! node runs its slot, so that a mistyped constraint stops nothing. See `docs/internals/rollouts.md#handover`.

use super::Agent;
use super::reconcile::task_spec;
use super::task::Task;
use crate::intent::model::constraint::Constraint;
use crate::intent::model::service::TaskSpec;
use crate::plan::StateRef;
use crate::plan::placement::NodeInput;
use crate::reports::task::TaskState;

fn meets(node: &NodeInput, constraints: &[Constraint]) -> bool {
    constraints.iter().all(|constraint| node.meets(constraint))
}

impl Agent {
    /// Keeps [`Task::constraints`] up to date.
    pub(super) fn update_constraints(&mut self, cluster: StateRef<'_>) {
        let Some(node) = cluster.plan.node_input(&self.own) else { return };

        for task in self.tasks.values_mut().filter(|task| task.report.state < TaskState::Stopping) {
            let Some(service) = cluster.intent.service(&task.report.service) else { continue };
            let is_back = cluster.intent.verdict(service).is_back();
            let spec = service.base().filter(|_| is_back).map_or(&service.spec, |base| &base.spec);
            let current = &spec.placement.constraints;

            if task.constraints.as_ref() == Some(current) {
                continue;
            }
            if meets(node, current) {
                task.constraints = Some(current.clone());
            } else if task.constraints.is_none() {
                // The task is older than this daemon, so only the history shows why it may have started here.
                let versions = service.history.iter().filter(|kept| kept.revision == task.report.revision);
                let mut earlier = versions.map(|kept| &kept.spec.placement.constraints);
                task.constraints = Some(earlier.find(|earlier| meets(node, earlier)).unwrap_or(current).clone());
            }
        }
    }

    /// Like [`Self::must_go`], but returns `false` if only an update of the service has excluded this node.
    pub(super) fn must_go_without_successor(&self, task: &Task, cluster: StateRef<'_>) -> bool {
        self.must_go(&task.report, cluster) && !self.is_excluded_by_update(task, cluster)
    }

    fn is_excluded_by_update(&self, task: &Task, cluster: StateRef<'_>) -> bool {
        let Some(service) = cluster.intent.service(&task.report.service) else { return false };
        let Some(node) = cluster.plan.node_input(&self.own) else { return false };
        if service.spec.mode.is_job() || self.is_evacuating(cluster) {
            return false;
        }

        // The tasks of a global service have no successors. They stay only while no node at all can run the service.
        let has_other_reason = if service.spec.mode.is_global() {
            cluster.plan.assignments.slots(&service.id).next().is_some()
        } else {
            self.has_lost_volume(task, cluster)
        };
        if has_other_reason {
            return false;
        }

        let has_devices =
            |spec: &TaskSpec| spec.shared_devices().iter().all(|device| device.is_announced(&node.engine_labels));
        let spec = cluster.intent.in_force(service);
        let suits_update =
            meets(node, &spec.placement.constraints) && node.runs(&spec.platforms()) && has_devices(&spec.task);
        let suits_task = task.constraints.as_ref().is_some_and(|constraints| meets(node, constraints))
            && task_spec(service, task.report.revision).is_none_or(has_devices);
        suits_task && !suits_update
    }
}
