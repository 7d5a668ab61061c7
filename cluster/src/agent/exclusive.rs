//! Gives generic resources to new tasks, and keeps services with the same host-mode port apart on this node.
//!
//! The plan assigns only slots that fit together, but the tasks of an earlier plan or revision may still be running.

use alloc::vec::Vec;

use super::task::Task;
use super::{Agent, Slot};
use crate::clock::Now;
use crate::id::{NodeId, TaskId};
use crate::intent::model::service::TaskSpec;
use crate::intent::model::service::devices::GPU;
use crate::intent::model::service::generic::{Supplies, Supply};
use crate::intent::model::update::Verdict;
use crate::plan::StateRef;
use crate::reports::task::TaskState;

impl Agent {
    /// Returns the generic resources for a new task, or `None` if other tasks still hold them or one of its ports.
    ///
    /// In that case one of those tasks is stopped if it is waiting for a successor, because two tasks that trade
    /// places would otherwise wait for each other forever. `target` is the new task's revision if the service is
    /// moving to it.
    pub(super) fn acquire(
        &mut self,
        now: Now,
        cluster: StateRef<'_>,
        slot: Slot,
        spec: &TaskSpec,
        target: Option<u64>,
    ) -> Option<Supplies> {
        let live = || self.tasks.values().filter(|task| !task.report.state.is_final());
        let mut blockers: Vec<&Task> = Vec::new();
        if let Some(needs) = cluster.plan.exclusive(&slot.0) {
            let shares_port = |task: &&Task| {
                let other = cluster.plan.exclusive(&task.report.service);
                task.report.service != slot.0 && other.is_some_and(|other| !other.ports.is_disjoint(&needs.ports))
            };
            blockers.extend(live().filter(shares_port));
        }

        let mut given = Supplies::new();
        for (kind, count) in &spec.container.generic_resources {
            let mut free = Supply::of_node(&cluster.membership.own().meta.labels, kind)?;
            if let Some(vendor) = spec.gpu_vendor()
                && kind == GPU
            {
                free = free.of_vendor(vendor);
            }
            let kept = self
                .tasks
                .values()
                .filter(|task| task.report.service != slot.0 && may_return(task, &self.own, cluster));
            for held in live().chain(kept).filter_map(|task| task.resources.get(kind)) {
                free.remove(held);
            }

            match free.first(*count) {
                Some(units) => {
                    given.insert(kind.clone(), units);
                }
                None => blockers.extend(live().filter(|task| task.resources.contains_key(kind))),
            }
        }

        if blockers.is_empty() && given.len() == spec.container.generic_resources.len() {
            return Some(given);
        }
        if let Some(id) = self.to_evict(&blockers, cluster, slot, target) {
            self.stop(now, id, cluster);
        }
        None
    }

    /// Chooses a task that should make way for `slot`, unless one is already stopping. The tasks of jobs may finish.
    fn to_evict(&self, blockers: &[&Task], cluster: StateRef<'_>, slot: Slot, target: Option<u64>) -> Option<TaskId> {
        if blockers.iter().any(|task| task.report.state == TaskState::Stopping) {
            return None;
        }

        let may_stop = |task: &&&Task| {
            let id = &task.report.service;
            let is_job = cluster.intent.service(id).is_some_and(|service| service.spec.mode.is_job());
            let is_outdated = *id == slot.0 && target.is_some_and(|target| task.report.revision != target);
            let is_misplaced = cluster.plan.assignments.get(&task.slot()) != Some(&self.own);
            !is_job && !cluster.intent.is_frozen(id) && (is_outdated || is_misplaced)
        };
        blockers.iter().filter(may_stop).min_by_key(|task| task.slot() != slot).map(|task| task.report.id)
    }
}

/// Returns `true` if an update has replaced a task, and its rollback would need the task's resources again.
///
/// A slot that has moved away keeps nothing here, or two updates that trade nodes would wait for each other.
fn may_return(task: &Task, own: &NodeId, cluster: StateRef<'_>) -> bool {
    let Some(service) = cluster.intent.service(&task.report.service) else { return false };
    cluster.intent.outcome(service) == Verdict::Progressing.into()
        && service.base().is_some_and(|base| base.revision == task.report.revision)
        && cluster.plan.assignments.get(&task.slot()) == Some(own)
}
