//! A mutable assignment of slots to nodes, which can be compared with the target.
//!
//! The comparison is by count, because it does not matter which of a service's slots a node runs. A node has a
//! *surplus* of a service if it has more of its slots than in the target, and a *deficit* if it has fewer.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use super::{NOWHERE, Placement, Room};

/// The number of one service's slots on one node.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Count {
    pub(super) actual: u32,
    pub(super) target: u32,
}

impl Count {
    pub(super) fn has_surplus(self) -> bool {
        self.actual > self.target
    }

    pub(super) fn has_deficit(self) -> bool {
        self.actual < self.target
    }
}

#[derive(Debug)]
pub(super) struct Layout<'a> {
    pub(super) target: &'a Placement,
    /// The node of each slot.
    pub(super) nodes: Vec<u16>,
    /// The unpinned slots on each node.
    pub(super) slots: Vec<BTreeSet<u32>>,
    /// The total of `slots` for each node. Stranded tasks are added once all slots are placed.
    pub(super) used: Vec<Room>,
    /// The counts of each service, by node. They include pinned slots.
    counts: Vec<BTreeMap<u16, Count>>,
}

impl<'a> Layout<'a> {
    /// Creates a layout in which only the pinned slots have a node.
    pub(super) fn new(target: &'a Placement) -> Self {
        let node_count = target.topology.nodes.len();
        let mut layout = Self {
            target,
            nodes: alloc::vec![NOWHERE; target.slots.node.len()],
            slots: alloc::vec![BTreeSet::new(); node_count],
            used: alloc::vec![Room::default(); node_count],
            counts: alloc::vec![BTreeMap::new(); target.services.len()],
        };

        for (slot, node) in target.slots.node.iter().enumerate().filter(|(_, node)| **node != NOWHERE) {
            let count = layout.counts[usize::from(target.slots.service[slot])].entry(*node).or_default();
            count.target += 1;
            if target.slots.is_pinned(slot) {
                count.actual += 1;
                layout.nodes[slot] = *node;
            }
        }

        layout
    }

    /// Returns the index of a slot's service.
    pub(super) fn service_of(&self, slot: u32) -> usize {
        usize::from(self.target.slots.service[slot as usize])
    }

    pub(super) fn count(&self, service: usize, node: u16) -> Count {
        self.counts[service].get(&node).copied().unwrap_or_default()
    }

    /// Returns the nodes that have a surplus of a service.
    pub(super) fn surpluses(&self, service: usize) -> impl Iterator<Item = u16> {
        self.counts[service].iter().filter(|(_, count)| count.has_surplus()).map(|(node, _)| *node)
    }

    /// Returns the nodes that have a deficit of a service.
    pub(super) fn deficits(&self, service: usize) -> impl Iterator<Item = u16> {
        self.counts[service].iter().filter(|(_, count)| count.has_deficit()).map(|(node, _)| *node)
    }

    /// Returns the unpinned slots of a service that have no node.
    pub(super) fn unplaced(&self, service: usize) -> Vec<u32> {
        let is_unplaced = |slot: &usize| self.nodes[*slot] == NOWHERE && !self.target.slots.is_pinned(*slot);
        self.target.services[service].range().filter(is_unplaced).map(|slot| slot as u32).collect()
    }

    /// Returns `true` if a node has room for another slot of a service. Constraints are not checked.
    pub(super) fn has_room(&self, service: usize, node: u16) -> bool {
        let limit = self.target.services[service].per_node_max;
        let used = self.used[usize::from(node)].with(self.target.services[service].reserved);
        used.fits(&self.target.rooms[usize::from(node)]) && (limit == 0 || self.count(service, node).actual < limit)
    }

    /// Returns the number of a service's slots in each of its branches below the root. Empty branches are left out.
    pub(super) fn branch_counts(&self, service: usize) -> BTreeMap<usize, u32> {
        let mut branches = BTreeMap::new();
        for (node, count) in self.counts[service].iter().filter(|(_, count)| count.actual > 0) {
            for branch in self.branches_of(service, *node) {
                *branches.entry(branch).or_default() += count.actual;
            }
        }
        branches
    }

    /// Returns the branches of a service that contain a node, from the top down and without the root.
    pub(super) fn branches_of(&self, service: usize, node: u16) -> Vec<usize> {
        let root = self.target.services[service].branch;
        if self.target.topology.branches[root].parts.is_empty() {
            return Vec::new();
        }
        self.target.topology.path(root, node).split_off(1)
    }

    /// Moves an unpinned slot to a node, or to [`NOWHERE`].
    pub(super) fn set(&mut self, slot: u32, node: u16) {
        let service = self.service_of(slot);
        let reserved = self.target.services[service].reserved;

        let before = core::mem::replace(&mut self.nodes[slot as usize], node);
        if before != NOWHERE {
            let index = usize::from(before);
            self.slots[index].remove(&slot);
            self.used[index] = self.used[index].minus(Room::default().with(reserved));
            self.counts[service].entry(before).or_default().actual -= 1;
        }

        if node != NOWHERE {
            let index = usize::from(node);
            self.slots[index].insert(slot);
            self.used[index] = self.used[index].with(reserved);
            self.counts[service].entry(node).or_default().actual += 1;
        }
    }
}
