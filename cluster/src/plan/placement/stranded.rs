//! Steers slots away from nodes that are filled by stranded tasks.
//!
//! A task is *stranded* if it keeps running although its slot has room nowhere, for example because its reservation
//! was raised. Its node starts only the tasks that fit next to it. See
//! `docs/internals/placement.md#stranded-tasks`.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::keep::best_with_room;
use super::layout::Layout;
use super::{NOWHERE, Phase, Placement, Room};
use crate::mutation::{self, Mutation};

impl Placement {
    /// Returns the room that stranded tasks use on each node, given the node of each slot.
    pub(super) fn stranded(&self, nodes: &[u16]) -> BTreeMap<u16, Room> {
        let mut usage: BTreeMap<u16, Room> = BTreeMap::new();
        if !nodes.contains(&NOWHERE) || mutation::on(Mutation::StrandedIgnored) {
            return usage;
        }

        let running = self.inputs.locations.iter().filter(|task| matches!(task.phase, Phase::Running | Phase::Unknown));
        let pinned = self.inputs.pinned.iter().filter(|((service, _), _)| {
            self.service_index(service).is_some_and(|index| self.inputs.services[index].pinned)
        });
        // A slot that is pinned to a volume can have its task on another node.
        let pinned = pinned.map(|(slot, node)| (slot, self.inputs.overridden.get(slot).unwrap_or(node)));
        for (slot, node) in running.map(|task| (&task.slot, &task.node)).chain(pinned) {
            if let Some(slot) = self.slot_index(*slot).filter(|slot| nodes[*slot] == NOWHERE)
                && let Some(node) = self.node_index(node)
            {
                let used = usage.entry(node as u16).or_default();
                let service = usize::from(self.slots.service[slot]);
                *used = used.with(self.inputs.services[service].stranded.unwrap_or(self.services[service].reserved));
            }
        }
        usage
    }
}

/// Adds the stranded tasks to the usage of their nodes, and moves the slots that cannot start next to them to other
/// nodes. Returns `true` if a slot has moved.
///
/// `phases` holds the phase of each slot's task on its node in `layout`, and is kept up to date.
pub(super) fn divert(layout: &mut Layout<'_>, phases: &mut [Option<Phase>]) -> bool {
    let stranded = layout.target.stranded(&layout.nodes);

    let mut blocked = Vec::new();
    for (&node, &usage) in &stranded {
        let is_live =
            |slot: u32| matches!(phases[slot as usize], Some(Phase::Running | Phase::Starting | Phase::Unknown));
        let waiting: Vec<u32> =
            layout.slots[usize::from(node)].iter().copied().filter(|slot| !is_live(*slot)).collect();
        for slot in &waiting {
            layout.set(*slot, NOWHERE);
        }

        occupy(layout, node, usage);
        for slot in waiting {
            if layout.has_room(layout.service_of(slot), node) {
                layout.set(slot, node);
            } else {
                blocked.push((slot, node));
            }
        }
    }

    let mut has_diverted = false;
    for (slot, node) in blocked {
        if let Some(other) = best_with_room(layout, layout.service_of(slot)) {
            layout.set(slot, other);
            phases[slot as usize].take_if(|phase| *phase != Phase::Finished);
            has_diverted = true;
        } else if layout.target.inputs.services[layout.service_of(slot)].job.is_none() {
            // The slot stays assigned, so that the node can make room for it by stopping an outdated task. A job's
            // runner becomes pending instead, and waits for the place of a finished runner.
            layout.set(slot, node);
            occupy(layout, node, Room::default());
        }
    }
    has_diverted
}

/// Adds to a node's usage, but not beyond its capacity. A full node still accepts slots that reserve nothing.
fn occupy(layout: &mut Layout<'_>, node: u16, usage: Room) {
    let capacity = layout.target.rooms[usize::from(node)];
    let used = &mut layout.used[usize::from(node)];
    *used = capacity.minus(capacity.minus(*used).minus(usage));
}
