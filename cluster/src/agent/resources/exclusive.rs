//! Gives generic resources to new tasks, and keeps services with the same host-mode port apart on this node.
//!
//! The plan assigns only slots that fit together, but the tasks of an earlier plan or revision may still be running.

use alloc::vec::Vec;

use crate::agent::tasks::Tasks;
use crate::agent::tasks::task::{Slot, Task};
use crate::agent::turn::Turn;
use crate::id::{NodeId, TaskId};
use crate::intent::model::service::TaskSpec;
use crate::intent::model::service::devices::GPU;
use crate::intent::model::service::generic::{Supplies, Supply};
use crate::intent::model::update::Verdict;
use crate::plan::StateRef;
use crate::plan::rollout::Aim;
use crate::reports::task::TaskState;

/// The answer to a new task's request for generic resources and host ports.
pub(crate) enum Offer {
    Free(Supplies),
    /// Other tasks hold them. The task `evict` should stop.
    Taken {
        evict: Option<TaskId>,
    },
}

/// Returns the generic resources for a new task, unless other tasks still hold them or one of its ports.
///
/// In that case one of those tasks must stop if it is waiting for a successor, because two tasks that trade
/// places would otherwise wait for each other forever. `target` is the new task's revision if the service is
/// moving to it.
pub(crate) fn offer(turn: &Turn<'_>, tasks: &Tasks, slot: Slot, spec: &TaskSpec, target: Option<u64>) -> Offer {
    let cluster = turn.cluster;
    let live = || tasks.values().filter(|task| !task.report.state.is_final());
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
        let Some(mut free) = Supply::of_node(&cluster.membership.own().meta.labels, kind) else {
            return Offer::Taken { evict: None };
        };
        if let Some(vendor) = spec.gpu_vendor()
            && kind == GPU
        {
            free = free.of_vendor(vendor);
        }
        let kept = tasks.values().filter(|task| task.report.service != slot.0 && may_return(task, &turn.own, cluster));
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
        return Offer::Free(given);
    }
    Offer::Taken { evict: to_evict(turn, &blockers, slot, target) }
}

/// Chooses a task that should make way for `slot`, unless one is already stopping. The tasks of jobs may finish.
fn to_evict(turn: &Turn<'_>, blockers: &[&Task], slot: Slot, target: Option<u64>) -> Option<TaskId> {
    let cluster = turn.cluster;
    if blockers.iter().any(|task| task.report.state == TaskState::Stopping) {
        return None;
    }

    let may_stop = |task: &&&Task| {
        let id = &task.report.service;
        let is_job = cluster.intent.service(id).is_some_and(|service| service.spec.mode.is_job());
        let is_outdated = *id == slot.0 && target.is_some_and(|target| task.report.revision != target);
        let is_misplaced = cluster.plan.assignments.get(&task.slot()) != Some(&turn.own);
        !is_job && !cluster.intent.is_frozen(id) && (is_outdated || is_misplaced)
    };
    blockers.iter().filter(may_stop).min_by_key(|task| task.slot() != slot).map(|task| task.report.id)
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

/// Returns `true` if even a start-first task may have to stop its predecessor, to get its generic resources.
pub(crate) fn may_evict(aim: Aim<'_>) -> bool {
    !aim.task.container.generic_resources.is_empty()
}
