//! Promise 12: in a planned move of a service that writes data, the old task exits before the new task starts.
//!
//! An unplanned fault can hide a running task from the other nodes. The check is therefore suspended from the first
//! such fault until the healed world is stable. Nodes that run a released core do not follow the rule. See
//! `docs/internals/rollouts.md#single-writer-moves`.

use shoal_cluster::intent::model::service::TaskSpec;
use shoal_cluster::intent::model::service::container::MountSource;
use shoal_cluster::intent::model::update::{UpdateOrder, Verdict};
use shoal_cluster::{Cluster, ServiceId, TaskOrder};

use super::assertions::Assertion;
use super::exceptions::Exception;
use crate::containers::Container;
use crate::node::Node;
use crate::step::Step;

/// Tracks whether the check is in force.
#[derive(Debug, Default)]
pub(crate) struct Writers {
    suspended: bool,
}

impl Writers {
    /// Suspends the check if the step is an unplanned fault. Joining and leaving are planned, however many nodes do
    /// so.
    pub(crate) fn note(&mut self, step: &Step) {
        self.suspended |= step.may_hide_reports() && !matches!(step, Step::Storm { .. } | Step::LeaveAll { .. });
    }

    /// Resumes the check, because the world is stable.
    pub(crate) fn resume(&mut self) {
        self.suspended = false;
    }

    /// Checks that no other node has a writing container in the slot in which node `at` starts a writer. Returns
    /// `true` if the check applied.
    pub(crate) fn starts(&self, nodes: &[Node], at: usize, order: &TaskOrder) -> Result<bool, String> {
        let applies = nodes[at].core().is_some_and(|core| stops_first(core, &order.service));
        if !applies || !writes_data(&order.spec) || Exception::WritersAfterFault.when(self.suspended) {
            return Ok(false);
        }

        let is_writer = |container: &Container| {
            let other = &container.order;
            (other.service, other.slot) == (order.service, order.slot) && writes_data(&other.spec)
        };
        for (other, node) in nodes
            .iter()
            .enumerate()
            .filter(|(other, node)| *other != at && !Exception::ReleasedCore.when(node.is_released))
        {
            Assertion::Writers.reach();
            if let Some(container) = node.containers.iter().find(|container| is_writer(container)) {
                let task = format!("{}.{}", order.service_name, order.slot);
                return Err(format!("node {at} starts {task} while it is {:?} on node {other}", container.phase));
            }
        }
        Ok(true)
    }
}

/// Returns `true` if, according to this core's intent, the service must stop a task before the slot starts elsewhere.
///
/// This is independent of the agent's implementation of the rule. Fenced services have their own checker.
pub(super) fn stops_first(core: &Cluster, id: &ServiceId) -> bool {
    let Some(service) = core.intent().service(id) else { return false };
    let spec = &service.spec;

    let verdict = core.intent().verdict(service);
    let may_start_previous = service.rollout.is_some() && matches!(verdict, Verdict::Progressing | Verdict::Paused);
    let previous = service.base().filter(|_| may_start_previous);
    let writes = writes_data(service.effective(verdict).1) || previous.is_some_and(|base| writes_data(&base.spec.task));

    writes && spec.update.order == UpdateOrder::StopFirst && !spec.mode.is_global() && !spec.is_fenced()
}

/// Returns `true` if a node may stop this task because the other side of a partition could replace it.
pub(super) fn yields_share(core: &Cluster, order: &TaskOrder) -> bool {
    let service = core.intent().service(&order.service);
    service.is_some_and(|service| service.spec.guards_share(&order.spec)) && !core.membership().has_majority()
}

/// Returns `true` if a task has a writable share or bind mount. The workload never mounts sockets.
fn writes_data(task: &TaskSpec) -> bool {
    let mut writable = task.container.mounts.iter().filter(|mount| !mount.read_only);
    writable.any(|mount| match &mount.source {
        MountSource::Bind(_) | MountSource::BindSlave(_) => true,
        MountSource::Volume { name, .. } => {
            name.as_ref().is_some_and(|name| task.container.volume_options.contains_key(name))
        }
        MountSource::Tmpfs { .. } => false,
    })
}
