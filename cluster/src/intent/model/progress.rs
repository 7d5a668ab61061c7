//! Records which slots have left the base revision, so that a reboot or a move does not take a slot back to it.
//!
//! A service that is not a job uses its [`Completions`](super::job::Completions) for this. Every node stores them, so
//! they also outlive the node of the slot. See `docs/internals/rollouts.md#progress-of-a-slot`.

use super::history::Ended;
use super::service::Service;
use crate::intent::Intent;

impl Intent {
    /// Returns the version under which the progress of slots is recorded.
    ///
    /// For a service with data, that is the last version in which all slots should run the base. Its progress lasts
    /// through any number of unfinished updates, and ends with a completion or a rollback. Other services start over
    /// with each update, so that a broken release gets only its first slots.
    pub(crate) fn progress_version(&self, service: &Service) -> Option<u64> {
        let base = service.base()?;
        let has_data = [&service.spec, &base.spec].iter().any(|spec| {
            !spec.task.written_storage().is_empty()
                || !self.claims().anonymous_of_slot(service, &spec.task, 1).is_empty()
        });
        let last = if has_data {
            service.history.iter().find(|kept| kept.revision == base.revision || kept.ended == Ended::RolledBack)
        } else {
            service.history.iter().find(|kept| kept.revision != service.revision)
        };
        last.map(|kept| kept.version)
    }

    /// Returns `true` if a later revision than the base has run in a slot, on any node.
    pub fn has_left_base(&self, service: &Service, slot: u32) -> bool {
        let Some(version) = self.progress_version(service) else { return false };
        self.served.completions(&service.id).any(|record| record.revision == version && record.slots.contains(slot))
    }
}
