//! Places the slots that no node on their walk kept.
//!
//! These leftovers are placed one at a time, largest first. Each goes to the eligible node with room that has the
//! fewest tasks of its service, and ties are broken by hash. Only real capacity applies here, not the fairness limits
//! of [`super::limits`].

use alloc::vec::Vec;
use core::cmp::Reverse;

use super::number::mix;
use super::tier::POSITIONS;
use super::{NOWHERE, PINNED, Placement, Room};

impl Placement {
    /// Collects the slots that no node kept, and places them.
    pub(super) fn place_leftovers(&mut self) {
        let is_kept = |index: &usize| self.slots.position[*index] < POSITIONS || self.slots.position[*index] == PINNED;
        let has_home = |index: &usize| self.slots.home[*index] != NOWHERE;
        let rejected = (0..self.slots.node.len()).filter(|index| !is_kept(index) && has_home(index));

        let mut leftovers: Vec<u32> = rejected.map(|index| index as u32).collect();
        leftovers.sort_by_key(|slot| (Reverse(self.service_of(*slot).reserved.size()), *slot));
        if leftovers.is_empty() {
            return;
        }

        let mut rooms = self.rooms.clone();
        for tier in &self.tiers {
            for (room, node_offers) in rooms.iter_mut().zip(&tier.nodes) {
                *room = room.minus(node_offers.used);
            }
        }

        let mut rest = leftovers.as_slice();
        while let Some(first) = rest.first() {
            let service = self.service_of(*first);
            let own = rest.iter().take_while(|slot| service.owns(**slot)).count();
            let (group, others) = rest.split_at(own);
            self.place_group(group, &mut rooms);
            rest = others;
        }

        self.remaining = rooms;
    }

    /// Places the leftovers of one service.
    fn place_group(&mut self, group: &[u32], rooms: &mut [Room]) {
        let service = self.service_of(group[0]).clone();
        let mut siblings = alloc::vec![0_u32; rooms.len()];
        for node in self.slots.node[service.range()].iter().filter(|node| **node != NOWHERE) {
            siblings[usize::from(*node)] += 1;
        }

        let one_task = Room::default().with(service.reserved);
        let pool = self.topology.branches[service.branch].pool;

        for slot in group {
            let seed = service.slot_seed(slot - service.first + 1);
            let candidates = self.topology.pools[pool].nodes.iter().copied().filter(|node| {
                let node = usize::from(*node);
                one_task.fits(&rooms[node]) && (service.per_node_max == 0 || siblings[node] < service.per_node_max)
            });
            let rank = |node: &u16| {
                let hash = mix(seed ^ self.topology.nodes[usize::from(*node)].hash);
                (siblings[usize::from(*node)], Reverse(hash), *node)
            };

            // If this slot fits nowhere, neither do the remaining slots of the same service.
            let Some(node) = candidates.min_by_key(rank) else { break };
            siblings[usize::from(node)] += 1;
            rooms[usize::from(node)] = rooms[usize::from(node)].minus(one_task);
            self.slots.node[*slot as usize] = node;
        }
    }

    fn service_of(&self, slot: u32) -> &super::Service {
        &self.services[usize::from(self.slots.service[slot as usize])]
    }
}
