//! Places the services that need something which tasks cannot share: generic resources, or a host-mode port that
//! another service publishes too.
//!
//! Their slots are placed one at a time, before the slots that make offers. Running slots keep their nodes. Global
//! services come next, and then the remaining slots. Within each step, the service that asked first goes first. See
//! `docs/internals/engine.md#host-ports-and-generic-resources`.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Reverse;

use super::number::mix;
use super::{Assignments, Inputs, NOWHERE, NodeInput, PINNED, Placement, Room, ServiceInput};
use crate::id::NodeId;
use crate::intent::model::service::generic::{Reservations, Supply};
use crate::intent::model::service::network::Outside;

/// The things that each task of a service needs for itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Exclusive {
    pub resources: Reservations,
    /// The host-mode ports that other services publish too. One port stands for all ports with the same services.
    pub ports: BTreeSet<Outside>,
    /// The time at which the service asked for them, or 0 if it needs nothing.
    pub since_ms: u64,
}

impl Exclusive {
    pub fn is_empty(&self) -> bool {
        self.resources.is_empty() && self.ports.is_empty()
    }

    /// Returns `true` if an empty node has the resources for one task.
    pub fn is_offered_by(&self, node: &NodeInput) -> bool {
        Ledger::default().has_resources(self, node)
    }
}

/// The resources and ports that the slots placed so far use on each node.
#[derive(Clone, Debug, Default)]
pub(super) struct Ledger {
    resources: BTreeMap<NodeId, Reservations>,
    ports: BTreeSet<(NodeId, Outside)>,
}

impl Ledger {
    /// Returns the ledger of a finished placement.
    pub(super) fn of(inputs: &Inputs, assignments: &Assignments) -> Self {
        let mut ledger = Self::default();
        for service in inputs.services.iter().filter(|service| !service.exclusive.is_empty()) {
            for (_, node) in assignments.slots(&service.id) {
                ledger.take(&service.exclusive, node);
            }
        }
        ledger
    }

    pub(super) fn fits(&self, needs: &Exclusive, node: &NodeInput) -> bool {
        self.has_ports(needs, node) && self.has_resources(needs, node)
    }

    pub(super) fn has_ports(&self, needs: &Exclusive, node: &NodeInput) -> bool {
        needs.ports.iter().all(|port| !self.ports.contains(&(node.id, *port)))
    }

    fn has_resources(&self, needs: &Exclusive, node: &NodeInput) -> bool {
        needs.resources.iter().all(|(kind, count)| {
            let used = self.resources.get(&node.id).and_then(|used| used.get(kind)).copied().unwrap_or(0);
            Supply::of_node(&node.engine_labels, kind).is_some_and(|all| *count <= all.count().saturating_sub(used))
        })
    }

    pub(super) fn take(&mut self, needs: &Exclusive, node: NodeId) {
        self.ports.extend(needs.ports.iter().map(|port| (node, *port)));
        for (kind, count) in &needs.resources {
            let used = self.resources.entry(node).or_default().entry(kind.clone()).or_default();
            *used = used.saturating_add(*count);
        }
    }
}

/// Counts the slots of one service on each node, and under each combination of the labels that it is spread over.
struct Siblings {
    /// For each node, the groups that contain it, from the largest to the node itself.
    groups: BTreeMap<u16, Vec<usize>>,
    counts: Vec<u32>,
}

impl Siblings {
    fn new(service: &ServiceInput, nodes: &[Arc<NodeInput>], pool: &[u16]) -> Self {
        let mut numbers: BTreeMap<Vec<String>, usize> = BTreeMap::new();
        let mut groups: BTreeMap<u16, Vec<usize>> = BTreeMap::new();
        for index in pool {
            let node = &nodes[usize::from(*index)];
            let values = service.spread.iter().map(|spread| node.attribute(spread.attribute()).into_owned());

            let mut path = Vec::new();
            for value in values.chain([alloc::format!("{index}")]) {
                path.push(value);
                let next = numbers.len();
                groups.entry(*index).or_default().push(*numbers.entry(path.clone()).or_insert(next));
            }
        }
        Self { groups, counts: alloc::vec![0; numbers.len()] }
    }

    fn add(&mut self, node: u16) {
        for group in self.groups.get(&node).into_iter().flatten() {
            self.counts[*group] += 1;
        }
    }

    fn around(&self, node: u16) -> Vec<u32> {
        self.groups[&node].iter().map(|group| self.counts[*group]).collect()
    }
}

impl Placement {
    /// Returns the indices of the services that `is_chosen` selects, in the order in which they get exclusive things.
    pub(super) fn by_priority(&self, is_chosen: impl Fn(&ServiceInput) -> bool) -> Vec<usize> {
        let services = &self.inputs.services;
        let mut indices: Vec<usize> = (0..services.len()).filter(|index| is_chosen(&services[*index])).collect();
        indices.sort_by_key(|index| services[*index].exclusive.since_ms);
        indices
    }

    /// Keeps the pinned slots of services with exclusive needs on their nodes, as far as those needs allow.
    pub(super) fn hold_exclusive_pins(&mut self) {
        let inputs = Arc::clone(&self.inputs);
        for service_index in self.by_priority(|service| !service.global && !service.exclusive.is_empty()) {
            let input = &inputs.services[service_index];
            let service = self.services[service_index].clone();
            let pins = inputs.pinned.range((input.id, 0)..=(input.id, service.replicas));

            for ((_, number), node) in pins.filter(|((_, number), _)| *number > 0) {
                let Some(node) = self.node_index(node) else { continue };
                let index = service.first as usize + *number as usize - 1;
                let is_kept = if self.topology.nodes[node].open {
                    let fits = Room { amounts: service.reserved, tasks: 0 }.fits(&self.rooms[node]);
                    fits && self.can_hold(service_index, node)
                } else {
                    self.ledger.fits(&input.exclusive, &inputs.nodes[node])
                };

                if is_kept && !self.slots.is_pinned(index) {
                    self.hold(service_index, index, node);
                }
            }
        }
    }

    /// Places the remaining slots of services with exclusive needs. A slot that fits nowhere stays pending.
    pub(super) fn place_exclusive(&mut self) {
        for service_index in self.by_priority(|service| !service.global && !service.exclusive.is_empty()) {
            let service = self.services[service_index].clone();
            let one_task = Room::default().with(service.reserved);
            let mut candidates = self.topology.pools[self.topology.branches[service.branch].pool].nodes.clone();
            let fits = |placement: &Self, node: u16| {
                one_task.fits(&placement.rooms[usize::from(node)]) && placement.can_hold(service_index, node.into())
            };

            let mut siblings = Siblings::new(&self.inputs.services[service_index], &self.inputs.nodes, &candidates);
            for node in self.slots.node[service.range()].iter().filter(|node| **node != NOWHERE) {
                siblings.add(*node);
            }
            candidates.retain(|node| fits(self, *node));

            for (number, index) in (1..).zip(service.range()) {
                if self.slots.is_pinned(index) {
                    continue;
                }
                self.slots.position[index] = PINNED;

                let seed = service.slot_seed(number);
                let hash = |node: u16| mix(seed ^ self.topology.nodes[usize::from(node)].hash);
                let best = candidates.iter().copied().min_by_key(|node| (siblings.around(*node), Reverse(hash(*node))));
                let Some(node) = best else { continue };

                self.hold(service_index, index, node.into());
                siblings.add(node);
                if !fits(self, node) {
                    candidates.retain(|other| *other != node);
                }
            }
        }
    }
}
