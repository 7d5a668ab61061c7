//! Chooses each slot's home, the node on which it would run if capacity were unlimited.
//!
//! The slots of a service choose in order of number, and each looks only at the slots before it. Scaling a service
//! therefore never changes the homes of its existing slots. Other services have no influence on this step.
//!
//! A slot first descends to the branch that has the fewest earlier slots. Within that branch it tries nodes in its own
//! pseudo-random order, and it picks the first node that has less than its [`quota`] of the earlier slots.
//!
//! Slots that are pinned to active nodes choose a home like all others, so that pinning a slot at its home moves no
//! other slot. Afterwards they are moved back to their nodes, and [`make_way`] rebalances the unpinned slots.

use alloc::vec::Vec;

use super::number::{mix, quota};
use super::topology::Topology;
use super::{NOWHERE, Service, Slots};

/// The number of nodes that a slot tries by consistent hashing before it scans its whole pool.
const STEPS: u64 = 16;
/// Separates the hashes for choosing a home from the other uses of a slot's seed.
const WALK: u64 = 0x5e1f_0000;

/// The number of one service's slots on each node and in each branch.
#[derive(Debug, Default)]
pub(super) struct SlotCounts {
    nodes: Vec<u32>,
    branches: Vec<u32>,
}

impl SlotCounts {
    pub(super) fn new(topology: &Topology) -> Self {
        Self { nodes: alloc::vec![0; topology.nodes.len()], branches: alloc::vec![0; topology.branches.len()] }
    }

    /// Counts a slot on `node`. `path` holds the branches that contain the node.
    fn add(&mut self, path: &[usize], node: u16) {
        for branch in path {
            self.branches[*branch] += 1;
        }
        self.nodes[usize::from(node)] += 1;
    }
}

/// Chooses the homes of all slots of a service, except those that are pinned to a paused node.
///
/// `taken` is scratch space that is shared between services. It is all zeros before and after the call.
pub(super) fn settle(topology: &Topology, service: &Service, slots: &mut Slots, taken: &mut SlotCounts) {
    let has_pinned = slots.pinned_active.range(service.first..service.first + service.replicas).next().is_some();

    for number in 1..=service.replicas {
        let index = service.first as usize + number as usize - 1;
        if slots.is_pinned(index) && !slots.is_pinned_active(index) {
            continue;
        }
        if !settle_one(topology, service, index, slots, taken) {
            break;
        }
    }
    let even_counts = has_pinned.then(|| taken.branches.clone());

    for home in slots.home[service.range()].iter().filter(|home| **home != NOWHERE) {
        taken.nodes[usize::from(*home)] = 0;
    }
    reset_counts(topology, service.branch, &mut taken.branches);

    if let Some(even_counts) = even_counts {
        make_way(topology, service, slots, &even_counts);
    }
}

/// Chooses the home of one slot and counts it in `taken`. Returns `false` if every branch is full.
fn settle_one(topology: &Topology, service: &Service, index: usize, slots: &mut Slots, taken: &mut SlotCounts) -> bool {
    let seed = service.slot_seed(index as u32 - service.first + 1);
    let Some(leaf) = descend(topology, service, seed, &mut taken.branches) else { return false };
    taken.branches[leaf] += 1;

    let pool = topology.branches[leaf].pool;
    let node_quota = service.cap_per_node(quota(taken.branches[leaf], topology.pools[pool].count()));
    slots.leaf[index] = pool as u32;

    let home = choose(topology, pool, seed, |node| taken.nodes[usize::from(node)] < node_quota);
    slots.home[index] = home.unwrap_or(NOWHERE);
    if let Some(home) = home {
        taken.nodes[usize::from(home)] += 1;
    }

    true
}

/// Moves the homes of a service's pinned slots to the nodes where they run, and rebalances the other slots.
///
/// `even_counts` holds the number of slots that each branch would have without pinning. An unpinned slot keeps its
/// home if neither that node nor any of its branches has its quota yet. Otherwise the slot chooses again.
fn make_way(topology: &Topology, service: &Service, slots: &mut Slots, even_counts: &[u32]) {
    let mut taken = SlotCounts::new(topology);
    let mut others: Vec<usize> = Vec::new();
    for index in service.range() {
        if !slots.is_pinned(index) {
            others.push(index);
        } else if slots.is_pinned_active(index) {
            let path = topology.path(service.branch, slots.node[index]);
            slots.home[index] = slots.node[index];
            slots.leaf[index] = topology.branches[*path.last().expect("a path is never empty")].pool as u32;
            taken.add(&path, slots.home[index]);
        }
    }
    others.retain(|index| slots.home[*index] != NOWHERE);

    let mut displaced: Vec<usize> = Vec::new();
    for index in others {
        let path = topology.path(service.branch, slots.home[index]);
        let leaf = *path.last().expect("a path is never empty");
        let node_quota =
            service.cap_per_node(quota(even_counts[leaf], topology.pools[topology.branches[leaf].pool].count()));
        let branches_have_room = path.iter().skip(1).all(|branch| taken.branches[*branch] < even_counts[*branch]);
        if branches_have_room && taken.nodes[usize::from(slots.home[index])] < node_quota {
            taken.add(&path, slots.home[index]);
        } else {
            slots.home[index] = NOWHERE;
            displaced.push(index);
        }
    }

    for index in displaced {
        if !settle_one(topology, service, index, slots, &mut taken) {
            break;
        }
    }
}

/// Sets the counts of a branch and all its sub-branches to zero.
fn reset_counts(topology: &Topology, branch: usize, taken: &mut [u32]) {
    taken[branch] = 0;
    for (_, part) in &topology.branches[branch].parts {
        reset_counts(topology, *part, taken);
    }
}

/// Returns the leaf branch for the next slot, and counts the slot in the branches above it.
///
/// At each level, the slot takes the sub-branch with the fewest slots that is not full. Ties are broken by hash.
fn descend(topology: &Topology, service: &Service, seed: u64, taken: &mut [u32]) -> Option<usize> {
    let mut branch = service.branch;
    while !topology.branches[branch].parts.is_empty() {
        taken[branch] += 1;
        let has_room = |part: usize| {
            let nodes = topology.pools[topology.branches[part].pool].nodes.len() as u64;
            service.per_node_max == 0 || u64::from(taken[part]) < nodes * u64::from(service.per_node_max)
        };
        let parts = topology.branches[branch].parts.iter().filter(|(_, part)| has_room(*part));
        branch = parts.min_by_key(|(value, part)| (taken[*part], mix(seed ^ value), *part)).map(|(_, part)| *part)?;
    }

    Some(branch)
}

/// Returns the first node in a slot's pseudo-random order that has room.
///
/// After [`STEPS`] nodes without room, it scans the whole pool and picks the node with room that has the highest hash.
fn choose(topology: &Topology, pool: usize, seed: u64, has_room: impl Fn(u16) -> bool) -> Option<u16> {
    for step in 0..STEPS {
        let node = topology.owner(pool, mix(seed.wrapping_add(WALK + step)))?;
        if has_room(node) {
            return Some(node);
        }
    }

    let nodes = topology.pools[pool].nodes.iter().copied().filter(|node| has_room(*node));
    nodes.max_by_key(|node| (mix(seed ^ topology.nodes[usize::from(*node)].hash), *node))
}
