//! Tombstones: registers whose value was removed, and when they may be forgotten.
//!
//! Input: changes of registers; which tombstones each member has acknowledged. Output: the registers to forget. A
//! tombstone is needed only by nodes that may still have what it removed. What is forgotten is summed up in one
//! context, so that a node that was away for longer does not bring it back. See `docs/protocol.md#tombstones`.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::Intent;
use super::key::Key;
use crate::crdt::{Context, Dot, Register};

/// Registers that hold nothing but tombstones, in the order in which this node saw them removed. A tombstone's number
/// is its place in that order.
#[derive(Clone, Debug, Default)]
pub(super) struct Tombstones {
    last: u64,
    by_order: BTreeMap<u64, Key>,
    orders: BTreeMap<Key, u64>,
}

impl Tombstones {
    /// Follows a change of one register.
    pub(super) fn refresh(&mut self, key: &Key, register: &Register) {
        if let Some(order) = self.orders.remove(key) {
            self.by_order.remove(&order);
        }
        let versions = register.versions();
        if !versions.is_empty() && versions.iter().all(|version| version.value.is_none()) {
            self.last += 1;
            self.by_order.insert(self.last, key.clone());
            self.orders.insert(key.clone(), self.last);
        }
    }
}

impl Intent {
    /// Returns how many registers hold nothing but tombstones.
    pub fn tombstone_count(&self) -> usize {
        self.tombstones.by_order.len()
    }

    /// Returns `true` if a register holds nothing but tombstones.
    pub(crate) fn is_removed(&self, key: &Key) -> bool {
        self.tombstones.orders.contains_key(key)
    }

    /// Returns the number of the last tombstone.
    pub fn last_tombstone(&self) -> u64 {
        self.tombstones.last
    }

    /// Returns the number up to which a member knows all tombstones, beginning after `after`; `knows` says which
    /// writes it knows.
    pub fn tombstones_known(&self, after: u64, knows: impl Fn(&Dot) -> bool) -> u64 {
        for (order, key) in self.tombstones.by_order.range(after.saturating_add(1)..) {
            if !self.versions(key).iter().all(|version| knows(&version.dot)) {
                return order - 1;
            }
        }
        self.tombstones.last
    }

    /// Forgets the tombstones up to number `upto` that are old: those up to `aged`, and those that were written at
    /// `before_ms` or earlier. Returns what was forgotten in all so far, to be made durable, if anything was.
    pub fn collect(&mut self, upto: u64, aged: u64, before_ms: u64) -> Option<Context> {
        let written_before = |key: &Key| self.versions(key).iter().all(|version| version.stamp.wall_ms <= before_ms);
        let tombstones = self.tombstones.by_order.range(..=upto);
        let old = tombstones.filter(|(order, key)| **order <= aged || written_before(key));
        let due: Vec<Key> = old.map(|(_, key)| key.clone()).collect();
        for key in &due {
            self.collect_one(key);
        }
        (!due.is_empty()).then(|| self.collected.clone())
    }

    /// Returns the writes of which some may have been forgotten with the tombstones that removed them.
    pub fn collected(&self) -> &Context {
        &self.collected
    }

    /// Takes in what another node has forgotten, or this one before a restart. Returns `true` if anything was new.
    pub fn merge_collected(&mut self, collected: &Context) -> bool {
        let before = self.collected.clone();
        self.collected.merge(collected);
        self.collected != before
    }

    /// Returns `true` if a write that is known and yet not here was removed, and its tombstone forgotten.
    pub fn is_gone(&self, key: &Key, dot: &Dot) -> bool {
        self.collected.covers(dot)
            && self.vector.knows(dot)
            && !self.versions(key).iter().any(|version| version.dot == *dot)
            && !self.aside(key).iter().any(|version| version.dot == *dot || version.context.covers(dot))
    }

    /// Drops one version that others have removed and forgotten. Returns `true` if it was here.
    pub fn drop_gone(&mut self, key: &Key, dot: &Dot) -> bool {
        let Some(version) = self.versions(key).iter().find(|version| version.dot == *dot).cloned() else {
            return false;
        };
        self.collected.add(*dot);
        self.forget(key, &[version]);
        self.forget_superseded(key);
        true
    }

    fn collect_one(&mut self, key: &Key) {
        let versions = self.versions(key).to_vec();
        for version in &versions {
            self.collected.merge(&version.context);
            self.collected.add(version.dot);
        }
        self.forget(key, &versions);
        self.forget_superseded(key);
    }
}
