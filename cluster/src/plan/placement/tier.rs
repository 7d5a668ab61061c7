//! Matches the slots of one size class to nodes, subject to capacity and limits.
//!
//! A slot makes offers to one node after another until a node keeps it. This sequence of nodes is the slot's walk, and
//! it starts at the slot's home. A node evaluates its offers in order of rank: by position in the walk, then by size,
//! then by a hash of the slot. It keeps offers for as long as they fit. After the first offer that does not fit, it
//! rejects all further offers.
//!
//! Slots and nodes both prefer offers of lower rank, so there is exactly one stable result, in whatever order the
//! offers are made. The proof is in `docs/internals/placement.md#why-the-result-is-unique`.

use alloc::vec::Vec;

use super::number::mix;
use super::topology::Topology;
use super::{NOWHERE, Room, Service, Slots};

/// The length of a walk: the home, then nodes in the slot's own leaf branch, then nodes in the service's whole pool.
pub(super) const POSITIONS: u8 = 1 + PART_STEPS + POOL_STEPS;
const PART_STEPS: u8 = 12;
const POOL_STEPS: u8 = 12;
// These constants separate the different hashes that are derived from a slot's seed.
const WALK: u64 = 0x0ff3_0000;
const RANK: u64 = 0x4a4e_0000;

/// One slot's offer to one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Offer {
    /// From the high bits to the low bits: the position in the walk, the bit length of the size, and a hash.
    rank: u64,
    pub(super) slot: u32,
    pub(super) service: u16,
    /// Whether the node keeps the slot.
    pub(super) is_kept: bool,
}

impl Offer {
    pub(super) fn of(slots: &Slots, service: &Service, slot: u32, position: u8) -> Self {
        let seed = service.slot_seed(slot - service.first + 1);
        let size_bits = u64::from(service.size_bits);
        Self {
            rank: u64::from(position) << 56 | size_bits << 48 | mix(seed ^ RANK) >> 16,
            slot,
            service: slots.service[slot as usize],
            is_kept: false,
        }
    }

    pub(super) fn position(&self) -> u8 {
        (self.rank >> 56) as u8
    }
}

/// The offers of one tier to one node, and the result of evaluating them.
#[derive(Clone, Debug, Default)]
pub(super) struct NodeOffers {
    /// All offers, including rejected offers, sorted by rank.
    pub(super) offers: Vec<Offer>,
    /// The service index of each slot that is pinned to the node.
    pub(super) pinned: Vec<u16>,
    /// The number of offers that the node may keep. Unlimited in the small tier, where the level applies instead.
    pub(super) limit: u32,
    /// The total of the kept offers.
    pub(super) used: Room,
}

impl NodeOffers {
    /// Returns the number of a service's slots that are pinned to the node.
    pub(super) fn pinned_count(&self, service: u16) -> usize {
        self.pinned.iter().filter(|pinned| **pinned == service).count()
    }
}

/// The offers of the slots of one size class.
#[derive(Clone, Debug, Default)]
pub(super) struct Tier {
    /// The offers to each node, by node index.
    pub(super) nodes: Vec<NodeOffers>,
    /// Whether this is the tier of small slots, which is limited by the nodes' levels instead of by count.
    pub(super) is_small: bool,
}

/// The state of a node while it evaluates its offers in order of rank.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Evaluation {
    pub(super) used: Room,
    /// Whether an offer did not fit, so that all further offers are rejected.
    closed: bool,
}

impl Evaluation {
    /// Evaluates the next offer and returns `true` if the node keeps it. `siblings` counts the slots of its service
    /// that the node already has.
    pub(super) fn keeps(
        &mut self,
        offer: &Offer,
        service: &Service,
        limit: u32,
        room: &Room,
        siblings: impl Fn() -> usize,
    ) -> bool {
        if self.closed || (offer.position() > 0 && siblings() >= service.displaced_max as usize) {
            return false;
        }

        let used = self.used.with(service.reserved);
        if used.tasks > limit || !used.fits(room) {
            self.closed = true;
            return false;
        }

        self.used = used;
        true
    }
}

/// Returns the node at one position of a slot's walk.
pub(super) fn walk(topology: &Topology, service: &Service, slots: &Slots, slot: u32, position: u8) -> u16 {
    let index = slot as usize;
    if position == 0 {
        return slots.home[index];
    }

    let in_part = position <= PART_STEPS;
    let pool = if in_part { slots.leaf[index] as usize } else { topology.branches[service.branch].pool };
    let seed = service.slot_seed(slot - service.first + 1);
    topology.owner(pool, mix(seed.wrapping_add(WALK + u64::from(position)))).unwrap_or(NOWHERE)
}

impl Tier {
    /// Makes and evaluates the offers of the slots in `own`, one walk position at a time.
    ///
    /// `rooms` holds the capacity that each node has left for this tier. A slot that no node keeps ends with the
    /// position [`POSITIONS`].
    pub(super) fn settle(
        &mut self,
        topology: &Topology,
        services: &[Service],
        slots: &mut Slots,
        own: &[u32],
        rooms: &[Room],
    ) {
        let mut evaluations = alloc::vec![Evaluation::default(); self.nodes.len()];
        let mut waiting: Vec<u32> = own.to_vec();

        for position in 0..POSITIONS {
            let mut offers: Vec<(u16, Offer)> = Vec::with_capacity(waiting.len());
            for slot in waiting.drain(..) {
                let service = &services[slots.service[slot as usize] as usize];
                let node = walk(topology, service, slots, slot, position);
                offers.push((node, Offer::of(slots, service, slot, position)));
            }
            offers.sort_unstable();

            for (node, offer) in offers {
                let node = usize::from(node);
                let index = offer.slot as usize;
                let service = &services[usize::from(offer.service)];
                let node_offers = &mut self.nodes[node];
                let siblings = || {
                    let kept =
                        node_offers.offers.iter().filter(|other| other.is_kept && other.service == offer.service);
                    node_offers.pinned_count(offer.service) + kept.count()
                };

                let keeps = evaluations[node].keeps(&offer, service, node_offers.limit, &rooms[node], siblings);
                node_offers.offers.push(Offer { is_kept: keeps, ..offer });
                slots.position[index] = if keeps { position } else { position + 1 };
                slots.node[index] = if keeps { node as u16 } else { NOWHERE };
                if !keeps {
                    waiting.push(offer.slot);
                }
            }
            waiting.sort_unstable();
        }

        for (node_offers, evaluation) in self.nodes.iter_mut().zip(evaluations) {
            node_offers.used = evaluation.used;
        }
    }
}
