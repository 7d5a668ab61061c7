//! Finds out when the state log has contents that must not stay on the disk.

use std::collections::BTreeSet;

use shoal_cluster::ObjectId;
use shoal_cluster::intent::Intent;

/// The versions of secrets and configs at the time of the last write.
#[derive(Debug)]
pub(super) struct Erasure {
    destroyed: BTreeSet<ObjectId>,
    secrets: BTreeSet<ObjectId>,
}

impl Erasure {
    pub(super) fn new(intent: &Intent) -> Self {
        Self { destroyed: BTreeSet::new(), secrets: intent.secret_parts().collect() }
    }

    /// Returns `true` if a version was destroyed, or a version of a secret was deleted, since the last call.
    pub(super) fn update(&mut self, intent: &Intent) -> bool {
        let encrypted = intent.encrypted();
        let destroyed = encrypted.destroyed();
        let has_destroyed = !destroyed.is_subset(&self.destroyed);
        self.destroyed = destroyed;

        // The removal of the parts can arrive later than the removal of their secret.
        let deleted = self.secrets.extract_if(.., |parts| encrypted.part_keys(*parts).is_empty()).count();
        self.secrets.extend(intent.secret_parts());
        has_destroyed || deleted > 0
    }
}
