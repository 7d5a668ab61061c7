//! Checks whether a new task fits next to the tasks that keep running here without an assignment.
//!
//! A task keeps running if its slot has room nowhere. The plan sends new slots to other nodes if it can, and otherwise
//! they wait here. Tasks that are moving to another node are ignored, because they stop soon. See
//! `docs/internals/placement.md#stranded-tasks`.

use alloc::collections::BTreeMap;

use crate::agent::tasks::Tasks;
use crate::agent::tasks::task::{Slot, Task};
use crate::agent::turn::Turn;
use crate::id::{NodeId, ServiceId, TaskId};
use crate::intent::model::service::Service;
use crate::mutation::{self, Mutation};
use crate::plan::placement::{Amounts, Room};
use crate::plan::rollout::Aim;
use crate::plan::{StateRef, capacity, reserved, stranded};
use crate::reports::task::TaskState;

/// The room that is left for new tasks.
#[derive(Debug)]
pub(crate) struct FreeRoom {
    /// `None` if no unassigned task runs here. The plan has then already ensured that everything fits.
    left: Option<Room>,
    tasks_per_service: BTreeMap<ServiceId, u32>,
}

/// Returns the room next to the tasks that stay, which are the tasks that are assigned here or unassigned.
pub(crate) fn free_room(turn: &Turn<'_>, tasks: &Tasks) -> FreeRoom {
    let cluster = turn.cluster;
    let mut room = FreeRoom { left: None, tasks_per_service: BTreeMap::new() };
    let live = tasks.values().filter(|task| task.report.state < TaskState::Stopping);
    let remains = |node: Option<&NodeId>| node.is_none_or(|node| *node == turn.own);
    let remaining = live.filter(|task| remains(cluster.plan.assignments.get(&task.slot())));

    let mut left = cluster.plan.inputs().room(capacity(&cluster.membership.own().meta));
    let mut has_unassigned = false;
    for task in remaining {
        has_unassigned |= cluster.plan.assignments.get(&task.slot()).is_none();
        *room.tasks_per_service.entry(task.report.service).or_default() += 1;
        left = left.minus(Room::default().with(held_by(turn, task)));
    }

    room.left = has_unassigned.then_some(left);
    room
}

/// Returns the resources that a task holds. A raised reservation applies only once the slot has room for it.
fn held_by(turn: &Turn<'_>, task: &Task) -> Amounts {
    let cluster = turn.cluster;
    let Some(service) = cluster.intent.service(&task.report.service) else { return Amounts::default() };
    let has_room = cluster.plan.assignments.get(&task.slot()) == Some(&turn.own);
    if has_room { reserved(&service.spec) } else { stranded_on(&turn.own, service, cluster) }
}

/// Returns `true` if a resident slot needs only the room of its previous task, whatever other services have stranded.
pub(crate) fn keeps_room(cluster: StateRef<'_>, tasks: &Tasks, slot: Slot) -> bool {
    let mut live = tasks.values().filter(|task| task.report.state < TaskState::Stopping).map(Task::slot);
    !live.any(|other| other.0 == slot.0 && cluster.plan.assignments.get(&other).is_none())
}

/// Returns an unassigned, outdated task of the service that must make room for a task of the target revision. The
/// rollout would otherwise wait forever.
pub(crate) fn spare_task(cluster: StateRef<'_>, tasks: &Tasks, service: &Service, target: Aim<'_>) -> Option<TaskId> {
    let spare = |task: &&Task| {
        let report = &task.report;
        report.service == service.id
            && report.state == TaskState::Running
            && report.revision != target.revision
            && cluster.plan.assignments.get(&task.slot()).is_none()
    };

    // Stop the highest slot, because lower slots are the first to be assigned again.
    let last = tasks.values().filter(spare).max_by_key(|task| task.report.slot);
    last.map(|task| task.report.id)
}

/// Returns `true` if this node is over a limit that stopping a task of this service would help with: the service's
/// replicas per node, or the node's resources. That can happen while moving tasks wait for their successors.
pub(crate) fn exceeds(turn: &Turn<'_>, tasks: &Tasks, service: &Service) -> bool {
    let cluster = turn.cluster;
    let runs = || tasks.values().filter(|task| task.report.state == TaskState::Running);
    let most = service.spec.placement.replicas_per_node_max as usize;
    let replicas = runs().filter(|task| task.report.service == service.id).count();
    let too_many = most > 0 && replicas > most;

    let all = runs().map(|task| held_by(turn, task)).fold(Amounts::default(), Amounts::plus);
    let overfull = !all.fits(&capacity(&cluster.membership.own().meta));

    too_many || (overfull && reserved(&service.spec) != Amounts::default())
}

/// Returns the resources that a task of an unassigned slot holds. Earlier formats did not record the reservation with
/// which it started, but that cannot have been more than its node has.
fn stranded_on(node: &NodeId, service: &Service, cluster: StateRef<'_>) -> Amounts {
    let held = stranded(service);
    let fits = cluster.membership.members().get(node).is_none_or(|member| held.fits(&capacity(&member.meta)));
    if fits || mutation::on(Mutation::NewestReservationCounts) { held } else { Amounts::default() }
}

/// Returns `true` if the running tasks of unassigned slots may leave a node no room for its assigned slots, so that
/// waiting for it to start one could take forever.
pub(crate) fn is_crowded(node: &NodeId, cluster: StateRef<'_>) -> bool {
    let mut used = Room::default();
    let tasks = cluster.reports.of(node).into_iter().flat_map(|report| report.tasks.values());
    for task in tasks.filter(|task| task.state == TaskState::Running) {
        if cluster.plan.assignments.get(&(task.service, task.slot)).is_none()
            && let Some(service) = cluster.intent.service(&task.service).filter(|it| it.spec.has_slot(task.slot))
        {
            if service.spec.placement.replicas_per_node_max > 0 {
                return true;
            }
            used = used.with(stranded_on(node, service, cluster));
        }
    }
    if used == Room::default() {
        return false;
    }

    for service in cluster.plan.assignments.of(node).filter_map(|(id, _)| cluster.intent.service(&id)) {
        used = used.with(reserved(&service.spec));
    }
    let member = cluster.membership.members().get(node);
    member.is_none_or(|member| !used.fits(&cluster.plan.inputs().room(capacity(&member.meta))))
}

impl FreeRoom {
    /// Reserves the room for one task of `service`. Returns `false` if the task does not fit.
    pub(crate) fn take(&mut self, service: &Service) -> bool {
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
