//! FreeRoom: whether a task fits beside those that run on here though no node has their slots.
//!
//! Input: what runs here, the plan, what this node has. Output: whether a task that is assigned here may start. The
//! plan knows nothing of what runs: when nodes are lost and the others are full, it may give a slot to this node and
//! leave one without a node that runs here. The task that runs goes on and the new one waits. Tasks that move
//! elsewhere do not count; they end soon. See `docs/scheduling.md#handover`.

use alloc::collections::BTreeMap;

use super::Agent;
use super::task::Task;
use crate::clock::Now;
use crate::id::{NodeId, ServiceId};
use crate::intent::model::service::Service;
use crate::plan::Planes;
use crate::plan::placement::{Amounts, Room};
use crate::plan::{capacity, reserved};
use crate::reports::task::TaskState;

/// What is left for new tasks. Without tasks that run on it is what the plan says, and nothing is counted.
#[derive(Debug)]
pub(super) struct FreeRoom {
    left: Option<Room>,
    mates: BTreeMap<ServiceId, u32>,
}

impl Agent {
    /// Returns what is left beside the tasks that remain: those assigned here, and those whose slots no node has.
    pub(super) fn room(&self, planes: Planes<'_>) -> FreeRoom {
        let mut room = FreeRoom { left: None, mates: BTreeMap::new() };
        let live = self.tasks.values().filter(|task| task.report.state < TaskState::Stopping);
        let remains = |node: Option<&NodeId>| node.is_none_or(|node| *node == self.own);
        let remaining = live.filter(|task| remains(planes.plan.assignments.get(&task.slot())));
        let mut left = planes.plan.inputs().room(capacity(&planes.membership.own().meta));
        let mut counts = false;
        for task in remaining {
            counts |= planes.plan.assignments.get(&task.slot()).is_none();
            *room.mates.entry(task.report.service).or_default() += 1;
            let service = planes.intent.service(&task.report.service);
            let reserved = service.map(|service| reserved(&service.spec)).unwrap_or_default();
            left = left.minus(Room::default().with(reserved));
        }
        room.left = counts.then_some(left);
        room
    }
}

impl Agent {
    /// Stops a task that runs on though no node has its slot, if its revision is outdated: another of its service
    /// waits for the room, and a rollout would wait for ever.
    pub(super) fn make_way(&mut self, now: Now, planes: Planes<'_>, service: &Service, target: u64) {
        let spare = |task: &&Task| {
            let report = &task.report;
            report.service == service.id
                && report.state == TaskState::Running
                && report.revision != target
                && planes.plan.assignments.get(&task.slot()).is_none()
        };
        // The first slots get their nodes back first.
        let last = self.tasks.values().filter(spare).max_by_key(|task| task.report.slot);
        if let Some(id) = last.map(|task| task.report.id) {
            self.stop(now, id, planes);
        }
    }

    /// Returns `true` if more runs here than may, and an end of a task of this service would help: more of its tasks
    /// than may be on one node, or more reserved than the node has. So it is while what moves waits for its
    /// successors.
    pub(super) fn exceeds(&self, planes: Planes<'_>, service: &Service) -> bool {
        let runs = || self.tasks.values().filter(|task| task.report.state == TaskState::Running);
        let most = service.spec.placement.replicas_per_node_max as usize;
        let mates = runs().filter(|task| task.report.service == service.id).count();
        let of = |task: &Task| planes.intent.service(&task.report.service).map(|service| reserved(&service.spec));
        let all = runs().filter_map(of).fold(Amounts::default(), Amounts::plus);
        let overfull = !all.fits(&capacity(&planes.membership.own().meta));
        most > 0 && mates > most || overfull && reserved(&service.spec) != Amounts::default()
    }
}

/// Returns `true` if a node reports that it runs what no node has room for: it may have none for what it is to run,
/// and what waits for that to run there may wait for ever.
pub(super) fn is_crowded(node: &NodeId, planes: Planes<'_>) -> bool {
    let tasks = planes.reports.of(node).into_iter().flat_map(|report| report.tasks.values());
    tasks.filter(|task| task.state == TaskState::Running).any(|task| {
        let wanted = planes.intent.service(&task.service).is_some_and(|service| service.spec.has_slot(task.slot));
        wanted && planes.plan.assignments.get(&(task.service, task.slot)).is_none()
    })
}

impl FreeRoom {
    /// Takes what a task of `service` needs. Returns `true` if it was there.
    pub(super) fn take(&mut self, service: &Service) -> bool {
        let Some(left) = &mut self.left else { return true };
        let mates = self.mates.entry(service.id).or_default();
        let most = service.spec.placement.replicas_per_node_max;
        let one = Room::default().with(reserved(&service.spec));
        let fits = one.fits(left) && (most == 0 || *mates < most);
        if fits {
            *mates += 1;
            *left = left.minus(one);
        }
        fits
    }
}
