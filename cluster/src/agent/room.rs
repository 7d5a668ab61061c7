//! Checks whether a new task fits next to the tasks that keep running here without an assignment.
//!
//! A task keeps running if its slot has room nowhere. The plan sends new slots to other nodes if it can, and otherwise
//! they wait here. Tasks that are moving to another node are ignored, because they stop soon. See
//! `docs/internals/scheduling.md#handover`.

use alloc::collections::BTreeMap;

use super::Agent;
use super::task::Task;
use crate::clock::Now;
use crate::id::{NodeId, ServiceId};
use crate::intent::model::service::Service;
use crate::plan::StateRef;
use crate::plan::placement::{Amounts, Room};
use crate::plan::rollout::Aim;
use crate::plan::{capacity, reserved};
use crate::reports::task::TaskState;

/// The room that is left for new tasks.
#[derive(Debug)]
pub(super) struct FreeRoom {
    /// `None` if no unassigned task runs here. The plan has then already ensured that everything fits.
    left: Option<Room>,
    tasks_per_service: BTreeMap<ServiceId, u32>,
}

impl Agent {
    /// Returns the room next to the tasks that stay, which are the tasks that are assigned here or unassigned.
    pub(super) fn room(&self, cluster: StateRef<'_>) -> FreeRoom {
        let mut room = FreeRoom { left: None, tasks_per_service: BTreeMap::new() };
        let live = self.tasks.values().filter(|task| task.report.state < TaskState::Stopping);
        let remains = |node: Option<&NodeId>| node.is_none_or(|node| *node == self.own);
        let remaining = live.filter(|task| remains(cluster.plan.assignments.get(&task.slot())));

        let mut left = cluster.plan.inputs().room(capacity(&cluster.membership.own().meta));
        let mut has_unassigned = false;
        for task in remaining {
            has_unassigned |= cluster.plan.assignments.get(&task.slot()).is_none();
            *room.tasks_per_service.entry(task.report.service).or_default() += 1;
            let service = cluster.intent.service(&task.report.service);
            let reserved = service.map(|service| reserved(&service.spec)).unwrap_or_default();
            left = left.minus(Room::default().with(reserved));
        }

        room.left = has_unassigned.then_some(left);
        room
    }

    /// Stops an unassigned, outdated task of the service to make room for a task of the target revision. The rollout
    /// would otherwise wait forever.
    pub(super) fn make_room(&mut self, now: Now, cluster: StateRef<'_>, service: &Service, slot: u32, target: Aim<'_>) {
        let spare = |task: &&Task| {
            let report = &task.report;
            report.service == service.id
                && report.state == TaskState::Running
                && report.revision != target.revision
                && cluster.plan.assignments.get(&task.slot()).is_none()
        };

        // Stop the highest slot, because lower slots are the first to be assigned again.
        let last = self.tasks.values().filter(spare).max_by_key(|task| task.report.slot);
        let Some(id) = last.map(|task| task.report.id) else { return };

        // The other slots are unassigned until the target's volumes have a node. Some of them may then get to stay.
        let queued = self.actions.len();
        self.claim_volumes(cluster, service, slot, target.task);
        if self.actions.len() == queued {
            self.stop(now, id, cluster);
        }
    }

    /// Returns `true` if this node is over a limit that stopping a task of this service would help with: the service's
    /// replicas per node, or the node's resources. That can happen while moving tasks wait for their successors.
    pub(super) fn exceeds(&self, cluster: StateRef<'_>, service: &Service) -> bool {
        let runs = || self.tasks.values().filter(|task| task.report.state == TaskState::Running);
        let most = service.spec.placement.replicas_per_node_max as usize;
        let replicas = runs().filter(|task| task.report.service == service.id).count();
        let too_many = most > 0 && replicas > most;

        let of = |task: &Task| cluster.intent.service(&task.report.service).map(|service| reserved(&service.spec));
        let all = runs().filter_map(of).fold(Amounts::default(), Amounts::plus);
        let overfull = !all.fits(&capacity(&cluster.membership.own().meta));

        too_many || (overfull && reserved(&service.spec) != Amounts::default())
    }
}

/// Returns `true` if a node reports a running task of an unassigned slot. Such a node may have no room for its
/// assigned slots, so waiting for it to start one could take forever.
pub(super) fn is_crowded(node: &NodeId, cluster: StateRef<'_>) -> bool {
    let tasks = cluster.reports.of(node).into_iter().flat_map(|report| report.tasks.values());
    tasks.filter(|task| task.state == TaskState::Running).any(|task| {
        let wanted = cluster.intent.service(&task.service).is_some_and(|service| service.spec.has_slot(task.slot));
        wanted && cluster.plan.assignments.get(&(task.service, task.slot)).is_none()
    })
}

impl FreeRoom {
    /// Reserves the room for one task of `service`. Returns `false` if the task does not fit.
    pub(super) fn take(&mut self, service: &Service) -> bool {
        let Some(left) = &mut self.left else { return true };
        let replicas = self.tasks_per_service.entry(service.id).or_default();
        let most = service.spec.placement.replicas_per_node_max;
        let one = Room::default().with(reserved(&service.spec));

        let fits = one.fits(left) && (most == 0 || *replicas < most);
        if fits {
            *replicas += 1;
            *left = left.minus(one);
        }
        fits
    }
}
