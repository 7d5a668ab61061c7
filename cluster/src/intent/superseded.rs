//! Shadows: tombstones that were overwritten, kept for the day on which what overwrote them is set aside.
//!
//! Input: tombstones that leave their register. Output: the one to put back when repair brings a version that it had
//! removed; until then it is neither served nor passed on. See `docs/protocol.md#the-role_log`.

use super::key::Key;
use super::{Entry, Intent};
use crate::crdt::Version;

impl Intent {
    /// Returns the shadows that count, in order of key.
    pub(crate) fn superseded(&self) -> impl Iterator<Item = Entry> {
        let all =
            self.superseded.iter().flat_map(|(key, held)| held.versions().iter().map(move |version| (key, version)));
        let counting = all.filter(|(key, version)| self.counts(key, version));
        counting.map(|(key, version)| Entry { key: key.clone(), version: version.clone() })
    }

    /// Keeps a tombstone that is overwritten, in place of those that it overwrites itself.
    pub(super) fn keep_superseded(&mut self, key: &Key, tombstone: Version) {
        let weight = tombstone.weight() + key.name.len();
        let joined = self.superseded.entry(key.clone()).or_default().join(tombstone);
        self.bytes += if joined.added { weight } else { 0 };
        self.bytes -= weight_of(key, &joined.removed);
    }

    /// Returns the shadow that has removed a version, if nothing else here says that it is overwritten.
    pub(super) fn shadow_over(&self, key: &Key, version: &Version) -> Option<Version> {
        let superseded = self.superseded.get(key)?.versions();
        let removes = |shadow: &&Version| shadow.overwrites(version) && self.counts(key, shadow);
        let is_overwritten = self.versions(key).iter().any(|held| held.overwrites(version));
        superseded.iter().find(removes).filter(|_| !is_overwritten).cloned()
    }

    /// Forgets the shadows of a key if its register is forgotten.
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
