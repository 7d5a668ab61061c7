//! Chooses the id and the creation time of a new task, and makes sure that no id is used twice.
//!
//! A task normally takes both from the pending task that clients have seen ([`NextTask`]).

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::agent::tasks::Tasks;
use crate::agent::tasks::task::Slot;
use crate::agent::turn::Turn;
use crate::id::{NodeId, TaskId};
use crate::intent::model::service::Service;
use crate::plan::StateRef;
use crate::plan::next_task::{NextTask, creation_time, stand_in};
use crate::reports::origin::Origin;
use crate::reports::task::TaskReport;

/// The inputs of a task's id that change within an epoch. Each start in a slot needs a greater value than the last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    version: u64,
    number: u32,
}

#[derive(Clone, Debug)]
pub(crate) struct Identities {
    own: NodeId,
    epoch: u64,
    /// The position of the last task that each slot has started here, for as long as its service exists.
    positions: BTreeMap<Slot, Position>,
}

impl Identities {
    pub(crate) fn new(own: NodeId, epoch: u64) -> Self {
        Self { own, epoch, positions: BTreeMap::new() }
    }

    /// Returns the id and the origin of a task that starts now. `number` is its local number.
    pub(crate) fn identify(
        &mut self,
        turn: &Turn<'_>,
        tasks: &Tasks,
        service: &Service,
        slot: u32,
        number: u64,
    ) -> (TaskId, Origin) {
        let Turn { now, cluster, .. } = *turn;
        let earlier = tasks_in_cluster(self.own, cluster, tasks, (service.id, slot));
        let next = NextTask::of(service, slot, cluster.membership.own(), &earlier);
        let other = stand_in(service, cluster.membership.members().values()).filter(|member| member.id != turn.own);
        let unassigned_id = other.map(|member| NextTask::of(service, slot, member, &earlier).id);

        // The state does not show when a slot began to move, or when its last node failed.
        let is_replacement = earlier.iter().any(|task| !task.state.is_final());
        let needed_ms = if is_replacement { now.wall_ms } else { next.created_ms };

        // The numbers of a slot repeat if its newest task has been forgotten, but the log of that task still exists.
        let position = Position { version: service.version, number: next.number };
        if self.positions.get(&(service.id, slot)).is_some_and(|last| *last >= position) {
            let created_ms = creation_time(now.wall_ms, &earlier, now.wall_ms);
            let origin = Origin { number: next.number, created_ms, unassigned_id: None };
            return (self.unrelated_id(number), origin);
        }

        let created_ms = creation_time(needed_ms, &earlier, now.wall_ms);
        self.positions.insert((service.id, slot), position);
        (next.id, Origin { number: next.number, created_ms, unassigned_id })
    }

    /// Returns an id that no pending task has had. Each task number gives one id.
    pub(crate) fn unrelated_id(&self, number: u64) -> TaskId {
        TaskId::derive(&self.own, self.epoch, number)
    }

    /// Forgets the positions of removed services.
    pub(crate) fn forget(&mut self, cluster: StateRef<'_>) {
        self.positions.retain(|slot, _| cluster.intent.service(&slot.0).is_some() || cluster.intent.is_frozen(&slot.0));
    }
}

/// Returns the tasks of a slot that the views list.
fn tasks_in_cluster<'a>(own: NodeId, cluster: StateRef<'a>, local: &'a Tasks, slot: Slot) -> Vec<&'a TaskReport> {
    // This node's report lacks the changes of the current turn.
    let mut tasks: Vec<_> = local.values().filter(|task| task.slot() == slot).map(|task| &task.report).collect();
    for (node, report) in cluster.reports.iter() {
        if *node != own && !cluster.membership.is_outsider(node) {
            tasks.extend(report.tasks_in(slot.0, slot.1..=slot.1));
        }
    }
    tasks
}
