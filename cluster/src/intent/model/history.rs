//! Keeps the earlier revisions of a service.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::service::{Service, ServiceSpec};
use super::update::Verdict;
use crate::id::NodeId;
use crate::limits::{BASE_PORTS_MAX, HISTORY_MAX, VALUE_BYTES_MAX};
use crate::wire;
use crate::wire::extension::{self, ExtensionFields};

/// An earlier revision of a service, with its complete spec.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kept {
    /// The [`Service::version`] of the last write of this revision.
    pub version: u64,
    /// [`Service::revision`].
    pub revision: u64,
    /// The node on which it was written.
    pub author: NodeId,
    /// The time of the write, in milliseconds since the Unix epoch on the author's clock.
    pub written_ms: u64,
    pub ended: Ended,
    pub spec: ServiceSpec,
}

/// The state of a revision's rollout at the time when the revision was replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Ended {
    RolledBack,
    Paused,
    /// The rollout was still in progress.
    Replaced,
    /// Every slot ran the revision, or an operator was returning to it after it had worked.
    Completed,
}

impl Service {
    /// Returns the update that an automatic rollback has undone, until the service is written again.
    ///
    /// The rollback is no write, so the update is the only entry of the history that has the service's own version.
    pub fn failed_update(&self) -> Option<&Kept> {
        self.history.first().filter(|kept| kept.version == self.version && kept.ended == Ended::RolledBack)
    }

    /// Returns the history before the last write, newest first.
    pub fn earlier_versions(&self) -> &[Kept] {
        &self.history[usize::from(self.failed_update().is_some())..]
    }

    /// Returns the number and the spec of each version that operators have written, newest first.
    pub fn versions(&self) -> impl Iterator<Item = (u64, &ServiceSpec)> {
        let current = self.failed_update().is_none().then_some((self.version, &self.spec));
        current.into_iter().chain(self.history.iter().map(|kept| (kept.version, &kept.spec)))
    }

    /// Returns the last spec that was written with a revision, if the service still has it.
    pub fn spec_of(&self, revision: u64) -> Option<&ServiceSpec> {
        if self.revision == revision {
            return Some(&self.spec);
        }
        self.history.iter().find(|kept| kept.revision == revision).map(|kept| &kept.spec)
    }

    /// Returns the newest earlier version that has worked. Slots run its revision until the rollout reaches them, and
    /// a rollback returns to it.
    pub fn base(&self) -> Option<&Kept> {
        self.history.iter().find(|kept| kept.ended == Ended::Completed)
    }

    /// Returns the base, unless its tasks are the same as the current tasks.
    pub(crate) fn other_base(&self) -> Option<&Kept> {
        self.base().filter(|base| base.revision != self.revision)
    }

    /// Returns `true` if a revision other than `revision` was rolled out completely after `version` was written.
    ///
    /// The runs of a scheduled job do not depend on its versions, and never return to an earlier revision.
    pub fn ran_another_since(&self, revision: u64, version: u64) -> bool {
        let ran = |kept: &Kept| kept.ended == Ended::Completed && kept.revision != revision && kept.version > version;
        self.scheduled.is_none() && self.history.iter().any(ran)
    }

    /// Returns the specs from which tasks may still be started under this verdict: first the target, and then the base
    /// if the rollout is unfinished. The networks, secrets and configs that these specs use must not be removed.
    pub fn in_use(&self, verdict: Verdict) -> impl Iterator<Item = &ServiceSpec> {
        let base = self.other_base().filter(|_| verdict != Verdict::Completed);
        core::iter::once(&self.spec).chain(base.map(|base| &base.spec))
    }

    /// Returns the current spec as an entry of the history.
    pub(super) fn as_kept(&self, ended: Ended) -> Kept {
        Kept {
            version: self.version,
            revision: self.spec_revision(),
            author: self.author,
            written_ms: self.updated_ms,
            ended,
            spec: self.spec.clone(),
        }
    }

    /// Returns the history that the service has after `next` replaces its current spec, newest first.
    ///
    /// Consecutive writes of the same revision and contents are merged into the last write. The history is trimmed so
    /// that it fits into one entry together with `next`. The base revision is dropped last, because rollbacks
    /// need it.
    pub fn history_with(&self, ended: Ended, next: &ServiceSpec) -> Vec<Kept> {
        let mut current = self.failed_update().cloned().unwrap_or_else(|| self.as_kept(ended));
        let mut earlier = self.earlier_versions();
        if let Some((newest, rest)) = earlier.split_first()
            && newest.revision == current.revision
            && newest.spec.task.container.pins == current.spec.task.container.pins
        {
            current.ended = current.ended.max(newest.ended);
            earlier = rest;
        }
        let mut candidates = alloc::vec![current];
        candidates.extend_from_slice(earlier);

        // Reserve space for the base revision first.
        let size = |kept: &Kept| wire::encode(kept).len() + ExtensionFields::of(&kept.spec).bytes();
        let mut bytes_left = HISTORY_BYTES_MAX.saturating_sub(extension::encode(next).len());
        let base = candidates.iter().position(|kept| kept.ended == Ended::Completed);
        let base_bytes = base.map(|base| size(&candidates[base])).filter(|bytes| *bytes <= bytes_left);
        bytes_left -= base_bytes.unwrap_or(0);

        let mut history = Vec::new();
        let mut others = 0;
        for (index, kept) in candidates.into_iter().enumerate() {
            if Some(index) == base {
                if base_bytes.is_some() {
                    history.push(kept);
                }
                continue;
            }

            let bytes = size(&kept);
            if bytes <= bytes_left && others + 1 < HISTORY_MAX {
                bytes_left -= bytes;
                others += 1;
                history.push(kept);
            }
        }

        history
    }
}

/// The size limit for a spec plus its history: the limit of one value, minus the other fields of a service.
const HISTORY_BYTES_MAX: usize = VALUE_BYTES_MAX - 512 - 16 * BASE_PORTS_MAX;
