//! Garbage-collects tombstones.
//!
//! A tombstone is needed only while some node may still hold the value that it removed. Once the members have
//! acknowledged it and it is old enough, its register is dropped. All dropped tombstones are summarised in one
//! context, so that a node that returns after a long absence cannot bring the values back. See
//! `docs/internals/replication.md#tombstones`.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::Intent;
use super::key::Key;
use crate::crdt::{Context, Dot, Register};
use crate::mutation::{self, Mutation};

/// The registers that hold only tombstones, numbered in the order in which this node saw their removal.
#[derive(Clone, Debug, Default)]
pub(super) struct Tombstones {
    last: u64,
    by_order: BTreeMap<u64, Key>,
    orders: BTreeMap<Key, u64>,
}

impl Tombstones {
    /// Updates the list after a register has changed.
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
    /// Returns the number of registers that hold only tombstones.
    pub fn tombstone_count(&self) -> usize {
        self.tombstones.by_order.len()
    }

    /// Returns `true` if a register holds only tombstones.
    pub(crate) fn is_removed(&self, key: &Key) -> bool {
        self.tombstones.orders.contains_key(key)
    }

    /// Returns the sequence number of the newest tombstone.
    pub fn last_tombstone(&self) -> u64 {
        self.tombstones.last
    }

    /// Returns the keys of the tombstones with sequence numbers above `after`, oldest first.
    pub(crate) fn tombstones_after(&self, after: u64) -> impl Iterator<Item = &Key> {
        self.tombstones.by_order.range(after.saturating_add(1)..).map(|(_, key)| key)
    }

    /// Returns the sequence number up to which a member knows all tombstones. The search starts after `after`, and
    /// `knows` returns whether the member knows a write.
    pub fn tombstones_known(&self, after: u64, knows: impl Fn(&Dot) -> bool) -> u64 {
        for (order, key) in self.tombstones.by_order.range(after.saturating_add(1)..) {
            if !self.versions(key).iter().all(|version| knows(&version.dot)) {
                return order - 1;
            }
        }
        self.tombstones.last
    }

    /// Garbage-collects the old tombstones with sequence numbers up to `upto`.
    ///
    /// A tombstone is old if its number is at most `aged`, or if it was written at or before `before_ms`. If any
    /// tombstone was dropped, returns the new value of [`Self::collected`], which the caller must store.
    pub fn collect(&mut self, upto: u64, aged: u64, before_ms: u64) -> Option<Context> {
        let written_before = |key: &Key| self.versions(key).iter().all(|version| version.stamp.wall_ms <= before_ms);
        let tombstones = self.tombstones.by_order.range(..=upto);
        let old = tombstones.filter(|(order, key)| **order <= aged || written_before(key));
        let due: Vec<Key> = old.filter(|(_, key)| !self.needs_tombstones(key)).map(|(_, key)| key.clone()).collect();

        for key in &due {
            self.collect_one(key);
        }
        (!due.is_empty()).then(|| self.collected.clone())
    }

    /// Returns `true` if a removed write could come back without the tombstones. This node would accept an unknown
    /// write as new, and would restore a write that a revoked write has overwritten.
    fn needs_tombstones(&self, key: &Key) -> bool {
        if mutation::on(Mutation::CollectedUnheard) {
            return false;
        }

        let mut removed = self.versions(key).iter().flat_map(|version| version.context.iter());
        removed.any(|(actor, counter)| self.vector.counter(&actor) < counter)
            || self.revoked_versions(key).iter().any(|revoked| !revoked.context.is_empty())
    }

    /// Returns a context that covers all writes that may have been garbage-collected along with their tombstones.
    pub fn collected(&self) -> &Context {
        &self.collected
    }

    /// Merges [`Self::collected`] from another node or from disk. Returns `true` if it changed.
    pub fn merge_collected(&mut self, collected: &Context) -> bool {
        let before = self.collected.clone();
        self.collected.merge(collected);
        self.collected != before
    }

    /// Returns `true` if a write was removed and its tombstone has been garbage-collected.
    pub fn is_gone(&self, key: &Key, dot: &Dot) -> bool {
        // The cluster format is never removed. A node discards a format write that arrives before its author's term,
        // and must accept that write again in a repair.
        *key != Key::format_raised()
            && self.collected.covers(dot)
            && self.vector.knows(dot)
            && !self.versions(key).iter().any(|version| version.dot == *dot)
            && !self.is_missing_through_revocation(key, dot)
    }

    /// Returns `true` if a write is revoked, or if a revoked write is the only known reason for its absence.
    fn is_missing_through_revocation(&self, key: &Key, dot: &Dot) -> bool {
        let revoked = self.revoked_versions(key);
        let is_overwritten = revoked.iter().any(|version| version.context.covers(dot));
        let is_confirmed_gone = self.confirmed_gone.get(key).is_some_and(|gone| gone.covers(dot));

        revoked.iter().any(|version| version.dot == *dot) || (is_overwritten && !is_confirmed_gone)
    }

    /// Drops a version that other nodes have removed and garbage-collected. Returns `true` if this node had it.
    pub fn drop_gone(&mut self, key: &Key, dot: &Dot) -> bool {
        let Some(version) = self.versions(key).iter().find(|version| version.dot == *dot).cloned() else {
            return false;
        };

        // The peer may have collected a tombstone that was revoked later. It will never accept this version again, so
        // this node must not restore it either.
        if self.revoked_versions(key).iter().any(|revoked| revoked.context.covers(dot)) {
            self.confirmed_gone.entry(key.clone()).or_default().add(*dot);
        }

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
