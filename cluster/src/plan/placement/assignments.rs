//! A compact, shareable map from slots to nodes.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::{NOWHERE, Placement};
use crate::hash;
use crate::id::{NodeId, ServiceId};
use crate::maps::changed_keys;

/// The node that runs each slot of each service. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Assignments(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// Sorted by id.
    nodes: Vec<NodeId>,
    services: BTreeMap<ServiceId, AssignedSlots>,
    crowded: BTreeSet<NodeId>,
}

/// The node index of each slot of one service.
#[derive(Debug, PartialEq)]
enum AssignedSlots {
    /// The slots from 1 upwards. A pending slot holds [`NOWHERE`].
    Replicated(Vec<u16>),
    /// Slots with sparse numbers: the per-node slots of a global service, or the current slots of a job.
    Numbered(BTreeMap<u32, u16>),
}

impl AssignedSlots {
    fn numbered(&self) -> impl Iterator<Item = (u32, u16)> + '_ {
        let (replicated, numbered) = match self {
            Self::Replicated(nodes) => (Some(nodes), None),
            Self::Numbered(nodes) => (None, Some(nodes)),
        };
        let replicated = replicated.into_iter().flatten().zip(1..).map(|(node, number)| (number, *node));
        replicated.chain(numbered.into_iter().flatten().map(|(number, node)| (*number, *node)))
    }
}

impl Assignments {
    /// Returns the node that runs a slot.
    pub fn get(&self, slot: &(ServiceId, u32)) -> Option<&NodeId> {
        let node = match self.0.services.get(&slot.0)? {
            AssignedSlots::Replicated(nodes) => *nodes.get((slot.1 as usize).checked_sub(1)?)?,
            AssignedSlots::Numbered(nodes) => *nodes.get(&slot.1)?,
        };
        self.0.nodes.get(usize::from(node))
    }

    /// Returns every assigned slot and its node, sorted by service and slot number.
    pub fn iter(&self) -> impl Iterator<Item = ((ServiceId, u32), NodeId)> + '_ {
        self.indexed().filter_map(|(slot, node)| Some((slot, *self.0.nodes.get(usize::from(node))?)))
    }

    /// Returns the slots of one node, sorted by service and slot number.
    pub fn of(&self, node: &NodeId) -> impl Iterator<Item = (ServiceId, u32)> + '_ {
        let index = self.0.nodes.binary_search(node).ok();
        self.indexed().filter(move |(_, at)| Some(usize::from(*at)) == index).map(|(slot, _)| slot)
    }

    /// Returns the assigned slots of one service and their nodes, sorted by slot number.
    pub fn slots(&self, service: &ServiceId) -> impl Iterator<Item = (u32, NodeId)> + '_ {
        let slots = self.0.services.get_key_value(service).into_iter().flat_map(|(_, slots)| slots.numbered());
        slots.filter_map(|(number, node)| Some((number, *self.0.nodes.get(usize::from(node))?)))
    }

    /// Returns the services of which a slot may have another node than in the `earlier` assignments.
    pub(crate) fn changed_services(&self, earlier: &Self) -> Vec<ServiceId> {
        if Arc::ptr_eq(&self.0, &earlier.0) {
            return Vec::new();
        }
        if self.0.nodes == earlier.0.nodes {
            return changed_keys(&self.0.services, &earlier.0.services).copied().collect();
        }

        let services = self.0.services.keys().chain(earlier.0.services.keys());
        services.filter(|service| self.slots(service).ne(earlier.slots(service))).copied().collect()
    }

    /// Returns the nodes that have reached their task limit. Empty unless placement had leftover slots.
    pub(super) fn crowded(&self) -> &BTreeSet<NodeId> {
        &self.0.crowded
    }

    /// Returns the number of assigned slots.
    pub fn len(&self) -> usize {
        self.iter().count()
    }

    pub fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    /// Returns a digest of the assignments. It does not depend on nodes that run nothing, because nodes are numbered
    /// in the order of their first slot.
    pub fn digest(&self) -> [u8; 32] {
        let mut services = Vec::new();
        let mut nodes = Vec::new();
        let mut slots = Vec::new();
        let mut last = None;
        let mut numbers = alloc::vec![0_u16; self.0.nodes.len()];

        for ((service, slot), at) in self.indexed() {
            let Some(node) = self.0.nodes.get(usize::from(at)) else { continue };
            if last.replace(service) != Some(service) {
                services.extend(service.0);
                services.extend((slots.len() as u64).to_be_bytes());
            }

            let number = &mut numbers[usize::from(at)];
            if *number == 0 {
                nodes.extend(node.0);
                *number = (nodes.len() / node.0.len()) as u16;
            }
            slots.extend(slot.to_be_bytes());
            slots.extend(number.to_be_bytes());
        }

        hash::digest("assignments", &[&services, &nodes, &slots])
    }

    fn indexed(&self) -> impl Iterator<Item = ((ServiceId, u32), u16)> + '_ {
        self.0.services.iter().flat_map(|(id, slots)| slots.numbered().map(|(number, node)| ((*id, number), node)))
    }
}

impl PartialEq for Assignments {
    fn eq(&self, other: &Self) -> bool {
        self.changed_services(other).iter().all(|service| self.slots(service).eq(other.slots(service)))
    }
}

impl Eq for Assignments {}

impl FromIterator<((ServiceId, u32), NodeId)> for Assignments {
    fn from_iter<T: IntoIterator<Item = ((ServiceId, u32), NodeId)>>(slots: T) -> Self {
        let slots: BTreeMap<(ServiceId, u32), NodeId> = slots.into_iter().collect();
        let mut nodes: Vec<NodeId> = slots.values().copied().collect();
        nodes.sort_unstable();
        nodes.dedup();

        let mut services: BTreeMap<ServiceId, AssignedSlots> = BTreeMap::new();
        for ((service, number), node) in slots {
            let index = nodes.partition_point(|other| *other < node) as u16;
            let slots = services.entry(service).or_insert_with(|| AssignedSlots::Numbered(BTreeMap::new()));
            if let AssignedSlots::Numbered(slots) = slots {
                slots.insert(number, index);
            }
        }

        Self(Arc::new(Inner { nodes, services, crowded: BTreeSet::new() }))
    }
}

/// Returns the slot number that each node has in global services.
///
/// The number is a hash of the node id, so it depends on the other nodes only if two hashes collide. It is never 0.
pub(crate) fn node_numbers(nodes: impl Iterator<Item = NodeId>) -> BTreeMap<NodeId, u32> {
    let mut taken = BTreeSet::new();
    let mut numbers = BTreeMap::new();

    for node in nodes {
        let mut number = (hash::rank64("placement-global", &[&node.0]) >> 33) as u32;
        while number == 0 || !taken.insert(number) {
            number = number.wrapping_add(1);
        }
        numbers.insert(node, number);
    }

    numbers
}

impl Placement {
    /// Returns the node that runs each slot.
    pub fn assignments(&self) -> Assignments {
        let nodes: Vec<NodeId> = self.topology.nodes.iter().map(|node| node.id).collect();
        let numbers = if self.globals.is_empty() { BTreeMap::new() } else { node_numbers(nodes.iter().copied()) };

        let inputs = self.inputs.services.iter();
        let services = self.services.iter().zip(inputs).enumerate().map(|(index, (service, input))| {
            let placed = &self.slot_nodes()[service.range()];
            let slots = match (self.globals.get(&(index as u16)), &input.job) {
                (Some(global_nodes), job) => {
                    let slots = global_nodes.iter().map(|node| (numbers[&nodes[usize::from(*node)]], *node));
                    let done = |slot: u32| job.as_ref().is_some_and(|job| job.done.contains(slot));
                    AssignedSlots::Numbered(slots.filter(|(slot, _)| !done(*slot)).collect())
                }
                (None, Some(job)) => {
                    let runners = (1..).zip(placed).filter(|(_, node)| **node != NOWHERE);
                    let slots = runners.filter_map(|(runner, node)| Some((job.turn(input.replicas, runner)?, *node)));
                    AssignedSlots::Numbered(slots.collect())
                }
                (None, None) => AssignedSlots::Replicated(placed.to_vec()),
            };
            (service.id, slots)
        });

        let services = services.collect();
        Assignments(Arc::new(Inner { nodes, services, crowded: self.crowded() }))
    }

    /// Returns the nodes that have reached their task limit. Empty unless there are leftover slots.
    pub(super) fn crowded(&self) -> BTreeSet<NodeId> {
        let remaining = self.adjusted.as_ref().map_or(&self.remaining, |adjusted| &adjusted.remaining);
        let crowded = self.topology.nodes.iter().zip(remaining).filter(|(_, room)| room.tasks == 0);
        crowded.map(|(node, _)| node.id).collect()
    }

    /// Returns the number of slots that have no node. The finished runners of a job do not count.
    pub fn pending(&self) -> usize {
        let wanted = self.inputs.services.iter().zip(&self.services).filter(|(_, service)| !service.global);
        let mut pending = 0;
        for (input, service) in wanted {
            let has_work = |runner| input.job.as_ref().is_none_or(|job| job.turn(input.replicas, runner).is_some());
            let nodes = (1..).zip(&self.slot_nodes()[service.range()]);
            pending += nodes.filter(|(runner, node)| **node == NOWHERE && has_work(*runner)).count();
            pending += (input.replicas - service.replicas) as usize;
        }
        pending
    }
}
