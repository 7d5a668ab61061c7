//! Finds out from a service's history whether the tasks of one of its versions are still the target.

use shoal_cluster::intent::model::canary::CANARY_LABEL;
use shoal_cluster::intent::model::history::{Ended, Kept};
use shoal_cluster::intent::model::service::Service;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// The write was made on another node, and is still on its way.
    NotReceived,
    /// Later writes, such as scaling, have left its tasks alone.
    InForce,
    /// A later write has changed the tasks again.
    Superseded,
    /// Like `Superseded`, but the write was an unfinished update with a canary, which nobody can promote now.
    CanaryReplaced,
    /// The service has the tasks from before the write again, after a failure or by a command.
    RolledBack,
}

/// Returns the entry of the history that stands for a version. The history merges consecutive writes with the same
/// tasks into the last of them.
pub(super) fn entry_of(service: &Service, version: u64) -> Option<&Kept> {
    service.history.iter().filter(|kept| kept.version >= version).min_by_key(|kept| kept.version)
}

impl Fate {
    pub(super) fn of(service: &Service, version: u64) -> Self {
        if version > service.version {
            return Self::NotReceived;
        }

        let own = entry_of(service, version).filter(|own| own.revision != service.spec_revision());
        let Some(own) = own else { return Self::InForce };

        // `own.ended` is not enough, because merging keeps the better of two ends.
        let mut earlier = service.history.iter().filter(|kept| kept.version < version);
        let is_back = earlier.any(|kept| kept.revision == service.spec_revision())
            || service.spec.task.force_update < own.spec.task.force_update;

        if is_back || own.ended == Ended::RolledBack {
            Self::RolledBack
        } else if own.ended != Ended::Completed && own.spec.labels.contains_key(CANARY_LABEL) {
            Self::CanaryReplaced
        } else {
            Self::Superseded
        }
    }
}
