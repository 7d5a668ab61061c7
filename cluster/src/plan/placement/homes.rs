//! Chooses each slot's home, the node on which it would run if capacity were unlimited.
//!
//! The slots of a service choose in order of number, and each looks only at the slots before it. Scaling a service
//! therefore never changes the homes of its existing slots. Other services have no influence on this step.
//!
//! A slot first descends to the branch that has the fewest earlier slots. Within that branch it tries nodes in its own
//! pseudo-random order, and it picks the first node that has less than its [`share`] of the earlier slots.
//!
//! Slots that are pinned to active nodes choose a home like all others, so that pinning a slot at its home moves no
//! other slot. Afterwards they are moved back to their nodes, and [`make_way`] rebalances the unpinned slots.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use super::number::{mix, share};
use super::topology::Topology;
use super::{NOWHERE, Service, Slots};

/// The number of nodes that a slot tries by consistent hashing before it scans its whole pool.
const STEPS: u64 = 16;
/// Separates the hashes for choosing a home from the other uses of a slot's seed.
const WALK: u64 = 0x5e1f_0000;
/// Homes are scanned in chunks of this size, so that chunks without a match are skipped quickly.
const CHUNK: usize = 64;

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
    let mut refused = Vec::new();
    let has_pinned = slots.pinned_active.range(service.first..service.first + service.replicas).next().is_some();

    for number in 1..=service.replicas {
        let index = service.first as usize + number as usize - 1;
        if slots.is_pinned(index) && !slots.is_pinned_active(index) {
            continue;
        }
        if !settle_one(topology, service, index, slots, taken, &mut refused) {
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

/// Chooses the home of one slot and counts it in `taken`. Returns `false` if every branch is full. `refused` is a
/// scratch buffer.
fn settle_one(
    topology: &Topology,
    service: &Service,
    index: usize,
    slots: &mut Slots,
    taken: &mut SlotCounts,
    refused: &mut Vec<u16>,
) -> bool {
    let seed = service.slot_seed(index as u32 - service.first + 1);
    let Some(leaf) = descend(topology, service, seed, &mut taken.branches) else { return false };
    taken.branches[leaf] += 1;

    let pool = topology.branches[leaf].pool;
    let node_share = service.cap_per_node(share(taken.branches[leaf], topology.pools[pool].count()));
    slots.leaf[index] = pool as u32;
    slots.share[index] = node_share;

    refused.clear();
    let home = choose(topology, pool, seed, |node| taken.nodes[usize::from(node)] < node_share, refused);
    slots.skipped.record(index as u32, refused);
    slots.home[index] = home.unwrap_or(NOWHERE);
    if let Some(home) = home {
        taken.nodes[usize::from(home)] += 1;
    }

    true
}

/// Moves the homes of a service's pinned slots to the nodes where they run, and rebalances the other slots.
///
/// `even_counts` holds the number of slots that each branch would have without pinning. An unpinned slot keeps its
/// home if neither that node nor any of its branches has its share yet. Otherwise the slot chooses again.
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
        let node_share =
            service.cap_per_node(share(even_counts[leaf], topology.pools[topology.branches[leaf].pool].count()));
        let branches_have_room = path.iter().skip(1).all(|branch| taken.branches[*branch] < even_counts[*branch]);
        if branches_have_room && taken.nodes[usize::from(slots.home[index])] < node_share {
            taken.add(&path, slots.home[index]);
        } else {
            slots.home[index] = NOWHERE;
            displaced.push(index);
        }
    }

    let mut refused = Vec::new();
    for index in displaced {
        if !settle_one(topology, service, index, slots, &mut taken, &mut refused) {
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

/// The slots that skipped a node because it already had its share. They must choose again if it loses a slot.
#[derive(Clone, Debug, Default)]
pub(super) struct Skipped {
    /// The slots that skipped each node. Entries may be outdated, which is harmless: such a slot picks the same home.
    by_node: Vec<Vec<u32>>,
    /// The slots that scanned their whole pool and may therefore have skipped any node.
    full_scans: Vec<u32>,
}

impl Skipped {
    pub(super) fn new(nodes: usize) -> Self {
        Self { by_node: alloc::vec![Vec::new(); nodes], full_scans: Vec::new() }
    }

    fn record(&mut self, slot: u32, refused: &[u16]) {
        if refused.len() as u64 == STEPS {
            self.full_scans.push(slot);
        }

        for node in refused {
            self.by_node[usize::from(*node)].push(slot);
        }
    }

    /// Returns the slots that may have skipped a node.
    pub(super) fn by(&self, node: u16) -> impl Iterator<Item = u32> + '_ {
        self.by_node[usize::from(node)].iter().chain(&self.full_scans).copied()
    }
}

/// Returns the first node in a slot's pseudo-random order that has room, and adds the skipped nodes to `refused`.
///
/// After [`STEPS`] nodes without room, it scans the whole pool and picks the node with room that has the highest hash.
fn choose(
    topology: &Topology,
    pool: usize,
    seed: u64,
    has_room: impl Fn(u16) -> bool,
    refused: &mut Vec<u16>,
) -> Option<u16> {
    for step in 0..STEPS {
        let node = topology.owner(pool, mix(seed.wrapping_add(WALK + step)))?;
        if has_room(node) {
            return Some(node);
        }
        refused.push(node);
    }

    let nodes = topology.pools[pool].nodes.iter().copied().filter(|node| has_room(*node));
    nodes.max_by_key(|node| (mix(seed ^ topology.nodes[usize::from(*node)].hash), *node))
}

/// A slot whose home has changed.
pub(super) struct Moved {
    pub(super) slot: u32,
    pub(super) from: u16,
    pub(super) to: u16,
}

/// Updates the homes of one service after a node was closed, with the same result as [`settle`].
///
/// `lost` holds the slots that had their home on the closed node or skipped it. They choose again, in order of number.
/// Each move can affect later slots in two ways: a slot on the new home may now exceed its share, and a slot that
/// skipped the old home may now fit there. Those slots choose again too. Returns all moves, sorted by slot.
pub(super) fn resettle(
    topology: &Topology,
    service: &Service,
    slots: &mut Slots,
    lost: impl IntoIterator<Item = u32>,
) -> Vec<Moved> {
    let mut waiting: BTreeSet<u32> = lost.into_iter().collect();
    let mut original_homes: BTreeMap<u32, u16> = BTreeMap::new();

    while let Some(index) = waiting.pop_first() {
        let seed = service.slot_seed(index - service.first + 1);
        let pool = slots.leaf[index as usize] as usize;
        let node_share = slots.share[index as usize] as usize;
        let settled_on = |node: u16, slots: &Slots| {
            let mut settled = at_home(service, slots, node);
            settled.retain(|other| *other != index && !waiting.contains(other));
            settled
        };

        let has_room = |node: u16| settled_on(node, slots).iter().filter(|other| **other < index).count() < node_share;
        let mut refused = Vec::new();
        let home = choose(topology, pool, seed, has_room, &mut refused).unwrap_or(NOWHERE);
        slots.skipped.record(index, &refused);

        // The first slot that now exceeds its share on the new home must choose again. Once it has left, the slots
        // after it have the same rank as before.
        let mut residents = if home == NOWHERE { Vec::new() } else { settled_on(home, slots) };
        residents.push(index);
        residents.sort_unstable();
        residents.dedup();
        let excess =
            residents.iter().enumerate().find(|(rank, slot)| *rank as u64 >= u64::from(slots.share[**slot as usize]));
        if let Some((_, &evicted)) = excess
            && evicted != index
        {
            waiting.insert(evicted);
        }

        let old_home = slots.home[index as usize];
        if home == old_home {
            continue;
        }
        original_homes.entry(index).or_insert(old_home);
        if old_home != NOWHERE {
            waiting.extend(slots.skipped.by(old_home).filter(|other| *other > index && service.owns(*other)));
        }
        slots.home[index as usize] = home;
    }

    let moves = original_homes.into_iter().map(|(slot, from)| Moved { slot, from, to: slots.home[slot as usize] });
    moves.filter(|moved| moved.from != moved.to).collect()
}

/// Returns the slots of a service that have their home on a node, in ascending order.
fn at_home(service: &Service, slots: &Slots, node: u16) -> Vec<u32> {
    let chunks = slots.home[service.range()].chunks(CHUNK).zip((service.first..).step_by(CHUNK));
    let chunks = chunks.filter(|(homes, _)| homes.contains(&node));
    let own = chunks.flat_map(|(homes, first)| homes.iter().zip(first..).filter(|(home, _)| **home == node));
    own.map(|(_, slot)| slot).collect()
}
