//! Keeps overwritten tombstones in case the write that overwrote them is revoked.
//!
//! Suppose that a service is removed, a manager creates it again, and that manager's write is then revoked. Repair
//! could now bring back a version from before the removal. The superseded tombstone prevents this: when such a version
//! arrives, the tombstone returns to the register instead. Until then it is neither served nor forwarded. See
//! `docs/internals/trust.md#revoked-writes`.

use super::key::Key;
use super::{Entry, Intent};
use crate::crdt::Version;

impl Intent {
    /// Returns the superseded tombstones that have not been revoked, sorted by key.
    pub(crate) fn superseded(&self) -> impl Iterator<Item = Entry> {
        let all =
            self.superseded.iter().flat_map(|(key, held)| held.versions().iter().map(move |version| (key, version)));
        let accepted = all.filter(|(key, version)| self.is_accepted(key, version));
        accepted.map(|(key, version)| Entry { key: key.clone(), version: version.clone() })
    }

    /// Returns the tombstones that conflict with a value and that a revoked write may have overwritten.
    ///
    /// A node that applied or received only the revoked write lacks such a tombstone, and so does not show the
    /// conflict. Anti-entropy cannot detect this, because the digest does not cover tombstones.
    pub(crate) fn contested_tombstones(&self) -> impl Iterator<Item = Entry> {
        let is_revoked = |node| self.role_log().revoked().any(|term| term.node() == Some(node));
        self.conflicted.keys().flat_map(move |key| {
            // A revoked write is dropped once it is overwritten. Only its author remains, in the newer context.
            let mut overwritten = self.versions(key).iter().flat_map(|version| version.context.iter());
            let had_revoked_author = overwritten.any(|(actor, _)| is_revoked(actor.node));
            let is_contested = move |version: &&Version| {
                version.value.is_none()
                    && (had_revoked_author || self.revoked_versions(key).iter().any(|write| write.overwrites(version)))
            };
            let tombstones = self.versions(key).iter().filter(is_contested);
            tombstones.map(move |version| Entry { key: key.clone(), version: version.clone() })
        })
    }

    /// Stores an overwritten tombstone. It replaces the older superseded tombstones that it overwrites.
    pub(super) fn keep_superseded(&mut self, key: &Key, tombstone: Version) {
        let weight = tombstone.weight() + key.name.len();
        let joined = self.superseded.entry(key.clone()).or_default().join(tombstone);

        if joined.added {
            self.bytes += weight;
        }
        self.bytes -= weight_of(key, &joined.removed);
    }

    /// Returns the superseded tombstone that removed `version`, unless a version in the register overwrites it anyway.
    pub(super) fn superseded_tombstone_over(&self, key: &Key, version: &Version) -> Option<Version> {
        let superseded = self.superseded.get(key)?.versions();
        if self.versions(key).iter().any(|held| held.overwrites(version)) {
            return None;
        }

        superseded.iter().find(|tombstone| tombstone.overwrites(version) && self.is_accepted(key, tombstone)).cloned()
    }

    /// Drops the superseded tombstones of a key if its register is empty.
    pub(super) fn forget_superseded(&mut self, key: &Key) {
        if self.versions(key).is_empty()
            && let Some(superseded) = self.superseded.remove(key)
        {
            self.bytes -= weight_of(key, superseded.versions());
        }
    }
}

fn weight_of(key: &Key, versions: &[Version]) -> usize {
    versions.iter().map(|version| version.weight() + key.name.len()).sum()
}
