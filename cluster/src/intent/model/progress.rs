//! Records which slots have left the base revision, so that a reboot or a move never takes a slot back to it.
//!
//! A service that is not a job uses its [`Completions`](super::job::Completions) for this. Every node stores them, so
//! they also outlive the node of the slot. See `docs/internals/rollouts.md#progress-of-a-slot`.

use super::history::Ended;
use super::service::Service;
use crate::intent::Intent;

impl Service {
    /// Returns the last version in which all slots should run the base. Progress is recorded under this number, so it
    /// lasts through any number of unfinished updates, and ends with a completion or a rollback.
    pub(crate) fn last_version_on_base(&self) -> Option<u64> {
        let base = self.base()?.revision;
        let last = self.history.iter().find(|kept| kept.revision == base || kept.ended == Ended::RolledBack)?;
        Some(last.version)
    }
}

impl Intent {
    /// Returns `true` if a later revision than the base has run in a slot, on any node.
    pub fn has_left_base(&self, service: &Service, slot: u32) -> bool {
        let Some(version) = service.last_version_on_base() else { return false };
        self.served.completions(&service.id).any(|record| record.revision == version && record.slots.contains(slot))
    }
}
