//! Computes how much each node may keep, so that no node gets much more than its fair part.
//!
//! There are two kinds of limits:
//!
//! - Large slots, and slots that reserve nothing, are limited by *count*, separately for each tier.
//! - All small slots form one tier and are limited by *size*. A node accepts them until its reservations, including
//!   those of its large slots, reach its *level*. The level is about a seventh above the mean load of all nodes, or
//!   above the node's own expected load if constraints make that clearly higher.
//!
//! The limits leave some slack, so that few slots have to leave their homes. The totals that they depend on are
//! rounded, so that losing a node rarely changes them. See `docs/internals/placement.md#offers`.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::input::Amounts;
use super::number::{ceil_to, near_to};
use super::topology::{Node, Topology};
use super::{NOWHERE, Placement};

/// The size class of small slots. Class 0 reserves nothing, and classes above this one hold large slots.
pub(super) const SMALL: u8 = 1;

/// Fractions are fixed-point numbers with this many fractional bits.
const FRACTION: u32 = 20;

/// The total reservations of the slots that have their home in a pool, or the expected part of that on one node.
#[derive(Clone, Copy, Debug, Default)]
struct PoolLoad {
    nano_cpus: u128,
    memory_bytes: u128,
    sizes: u128,
    /// The sum of the squared sizes, from which the standard deviation of the load is estimated.
    squares: u128,
    /// The size of the largest small slot.
    largest: u64,
}

/// The levels of all nodes, and the totals from which levels and count limits are computed.
#[derive(Clone, Debug, Default)]
pub(super) struct Limits {
    /// A slot is small if its size has at most this many bits.
    pub(super) small: u8,
    /// The number of slots that have their home in a pool, by tier and pool.
    counts: BTreeMap<(usize, usize), u64>,
    /// The load of each pool.
    loads: Vec<PoolLoad>,
    /// The fraction of the cluster's capacity that all slots reserve.
    mean: u64,
    /// The level of each node, which is the total reservation up to which it accepts small slots.
    pub(super) levels: Vec<Amounts>,
}

/// Returns the bit length of a size.
pub(super) fn bit_length(size: u64) -> u8 {
    (u64::BITS - size.leading_zeros()) as u8
}

/// Returns the largest bit length of a small slot. A small slot is less than a sixteenth of the mean node size, where
/// the mean is rounded down to a power of two.
pub(super) fn small(topology: &Topology) -> u8 {
    bit_length(topology.total.size / topology.total.nodes.max(1)).saturating_sub(5)
}

/// Returns the size class of a slot. Slots of the same class form a tier.
pub(super) fn class(size: u64, small: u8) -> u8 {
    match bit_length(size) {
        0 => 0,
        digits if digits <= small => SMALL,
        digits => digits.max(SMALL + 1),
    }
}

/// Returns `amount / whole` as a fixed-point number.
fn fraction(amount: u128, whole: u128) -> u64 {
    u64::try_from((amount << FRACTION) / whole.max(1)).unwrap_or(u64::MAX)
}

impl PoolLoad {
    /// Adds `other`, multiplied by `times`.
    fn plus(self, other: Self, times: u64) -> Self {
        let times = u128::from(times);
        Self {
            nano_cpus: self.nano_cpus + other.nano_cpus * times,
            memory_bytes: self.memory_bytes + other.memory_bytes * times,
            sizes: self.sizes + other.sizes * times,
            squares: self.squares + other.squares * times,
            largest: self.largest.max(other.largest),
        }
    }

    fn divided(self, by: u64) -> Self {
        let by = u128::from(by);
        Self {
            nano_cpus: self.nano_cpus / by,
            memory_bytes: self.memory_bytes / by,
            sizes: self.sizes / by,
            squares: self.squares / by,
            largest: self.largest,
        }
    }

    /// Returns the fraction of this CPU capacity or of this memory capacity that the load uses, whichever is higher.
    fn fraction_of(&self, nano_cpus: u128, memory_bytes: u128) -> u64 {
        fraction(self.nano_cpus, nano_cpus).max(fraction(self.memory_bytes, memory_bytes))
    }

    /// Returns the level of a node that expects this load, in a cluster whose mean load is the fraction `mean`.
    fn level(&self, node: &Node, mean: u64) -> Amounts {
        let capacity = node.capacity;
        let own = self.fraction_of(capacity.nano_cpus.into(), capacity.memory_bytes.into());
        let base = if own > mean + mean / 16 { own } else { mean };

        // The slack is 9/64 of the base. On a node with few slots, the load varies more by chance, so the slack is at
        // least one standard deviation plus one more slot.
        let variation = u128::from(own) * (self.squares.isqrt() + u128::from(self.largest)) / self.sizes.max(1);
        let variation = u64::try_from(variation).unwrap_or(u64::MAX);
        let slack = variation.max(base / 64 * 9);

        let level = u128::from(base.saturating_add(slack).min(1 << FRACTION));
        let scale = |amount: u64| ((u128::from(amount) * level) >> FRACTION) as u64;
        Amounts { nano_cpus: scale(capacity.nano_cpus), memory_bytes: scale(capacity.memory_bytes) }
    }
}

impl Placement {
    /// Computes the limits of all nodes from the homes of all slots.
    pub(super) fn set_limits(&mut self) {
        self.sum_pool_loads();
        self.limits.mean = self.mean();
        self.limits.levels = self.levels();

        // Pinned slots make no offers, so they are subtracted from the limits up front.
        for tier in 0..self.tiers.len() {
            for (node, limit) in self.count_limits(tier).into_iter().enumerate() {
                let tier = &mut self.tiers[tier];
                let node_offers = &mut tier.nodes[node];
                node_offers.limit =
                    if tier.is_small { u32::MAX } else { limit.saturating_sub(node_offers.pinned.len() as u32) };

                for service in &node_offers.pinned {
                    let level = &mut self.limits.levels[node];
                    *level = level.minus(self.services[usize::from(*service)].reserved);
                }
            }
        }
    }

    /// Sums up the number and the reservations of the slots that have their home in each pool.
    fn sum_pool_loads(&mut self) {
        // The slots of the current service in each pool. It is reset to zeros after each service.
        let mut here = alloc::vec![0_u64; self.topology.pools.len()];
        self.limits.loads = alloc::vec![PoolLoad::default(); here.len()];

        for service in &self.services {
            let size = service.reserved.size();
            let one_slot = PoolLoad {
                nano_cpus: u128::from(service.reserved.nano_cpus),
                memory_bytes: u128::from(service.reserved.memory_bytes),
                sizes: u128::from(size),
                squares: u128::from(size) * u128::from(size),
                largest: if self.tiers[service.tier].is_small { size } else { 0 },
            };

            let mut pools: Vec<usize> = Vec::new();
            for slot in service.range().filter(|slot| self.slots.home[*slot] != NOWHERE) {
                let pool = self.slots.leaf[slot] as usize;
                if here[pool] == 0 {
                    pools.push(pool);
                }
                here[pool] += 1;
            }

            for pool in pools {
                let count = core::mem::take(&mut here[pool]);
                *self.limits.counts.entry((service.tier, pool)).or_default() += count;
                self.limits.loads[pool] = self.limits.loads[pool].plus(one_slot, count);
            }
        }
    }

    /// Returns the reserved fraction of the cluster's CPU or memory, whichever is higher, rounded to eight significant
    /// bits. Rounding to the nearest value keeps common loads such as a half far from a rounding boundary.
    fn mean(&self) -> u64 {
        let all = self.limits.loads.iter().fold(PoolLoad::default(), |sum, load| sum.plus(*load, 1));
        near_to(8, all.fraction_of(self.topology.total.nano_cpus, self.topology.total.memory_bytes))
    }

    /// Computes the levels of all nodes. A node expects a part of each pool's load in proportion to its points.
    fn levels(&self) -> Vec<Amounts> {
        let mut load_per_point: Vec<Option<PoolLoad>> = alloc::vec![None; self.topology.pools.len()];
        let level = |node: &Node| {
            let mut expected = PoolLoad::default();
            for pool in node.pools.iter().map(|pool| *pool as usize) {
                let load = || self.limits.loads[pool].divided(self.topology.pools[pool].weight());
                expected = expected.plus(*load_per_point[pool].get_or_insert_with(load), u64::from(node.points));
            }
            expected.level(node, self.limits.mean)
        };

        self.topology.nodes.iter().map(level).collect()
    }

    /// Computes how many slots of a tier each node may keep.
    ///
    /// The limit is the node's expected number of slots, plus a slack of an eighth or of the square root plus one,
    /// whichever is more.
    fn count_limits(&self, tier: usize) -> Vec<u32> {
        let limit = |node: &Node| {
            let mut expected = 0_u64;
            for pool in node.pools.iter().map(|pool| *pool as usize) {
                let count = self.limits.counts.get(&(tier, pool)).copied().unwrap_or(0);
                expected +=
                    (ceil_to(5, count) << FRACTION) / self.topology.pools[pool].weight() * u64::from(node.points);
            }

            let expected = expected.div_ceil(1 << FRACTION);
            let slack = (expected.isqrt() + 1).max(expected / 8);
            u32::try_from(expected + slack).unwrap_or(u32::MAX)
        };

        self.topology.nodes.iter().map(limit).collect()
    }
}
