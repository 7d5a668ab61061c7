//! A consistent-hashing ring that maps hashes to nodes in proportion to their capacity.
//!
//! Each node has points on a circle of 2³² positions, and larger nodes have more points. A lookup derives [`PROBES`]
//! positions from the hash and returns the owner of the point that follows any of them most closely. This is
//! multi-probe consistent hashing (Appleton and O'Reilly, 2015), which gives even shares with few points. Removing a
//! node affects only the hashes that mapped to that node.

use alloc::vec::Vec;

use super::number::mix;

/// The number of positions per lookup. More probes give more even shares but slower lookups.
const PROBES: u64 = 8;

/// Points on a circle, each owned by a node.
#[derive(Clone, Debug, Default)]
pub(super) struct Ring {
    /// The positions of all points, in ascending order.
    keys: Vec<u32>,
    /// The node that owns each point.
    owners: Vec<u16>,
    /// A lookup table that divides the circle into equal buckets and holds the first point in or after each bucket.
    starts: Vec<u32>,
    /// Shifting a position right by this many bits gives its bucket.
    shift: u32,
}

impl Ring {
    /// Builds a ring. Each node is given as its index, the hash of its id, and its number of points.
    pub(super) fn new(nodes: impl Iterator<Item = (u16, u64, u32)> + Clone) -> Self {
        let total = nodes.clone().map(|(_, _, points)| points as usize).sum();
        let mut points: Vec<u64> = Vec::with_capacity(total);
        for (node, hash, count) in nodes {
            // The key is in the high bits, so points sort by key and then by node.
            let key = |number: u32| mix(hash.wrapping_add(u64::from(number))) >> 32;
            points.extend((0..count).map(|number| key(number) << 16 | u64::from(node)));
        }
        points.sort_unstable();

        let bits = total.next_power_of_two().trailing_zeros().clamp(1, 24);
        let mut ring = Self {
            keys: points.iter().map(|point| (point >> 16) as u32).collect(),
            owners: points.iter().map(|point| *point as u16).collect(),
            starts: Vec::with_capacity(1 << bits),
            shift: u32::BITS - bits,
        };

        let mut at = 0;
        for bucket in 0..1_u64 << bits {
            while ring.keys.get(at).is_some_and(|key| u64::from(*key) < bucket << ring.shift) {
                at += 1;
            }
            ring.starts.push(at as u32);
        }

        ring
    }

    /// Maps a hash to one of the nodes that pass `is_eligible`. At least one node must pass.
    pub(super) fn owner(&self, hash: u64, is_eligible: impl Fn(u16) -> bool) -> u16 {
        let mut best = (u32::MAX, u16::MAX);
        for probe in 0..PROBES / 2 {
            // Each 64-bit hash yields two 32-bit positions.
            let positions = mix(hash.wrapping_add(probe));
            for position in [(positions >> 32) as u32, positions as u32] {
                best = best.min(self.successor(position, best.0, &is_eligible));
            }
        }
        best.1
    }

    /// Returns the distance to the next eligible point after `position`, and its owner. Returns the maximum values if
    /// that point is farther away than `distance_max`.
    fn successor(&self, position: u32, distance_max: u32, is_eligible: impl Fn(u16) -> bool) -> (u32, u16) {
        let mut at = self.starts[(position >> self.shift) as usize] as usize;
        while at < self.keys.len() && self.keys[at] < position {
            at += 1;
        }

        for _ in 0..self.keys.len() {
            if at >= self.keys.len() {
                at = 0;
            }
            let distance = self.keys[at].wrapping_sub(position);
            if distance > distance_max {
                return (u32::MAX, u16::MAX);
            }
            if is_eligible(self.owners[at]) {
                return (distance, self.owners[at]);
            }
            at += 1;
        }

        (u32::MAX, u16::MAX)
    }
}
