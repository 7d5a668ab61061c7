//! Keeps the earlier revisions of a service and encodes them together with the service.
//!
//! On the wire and on disk, each earlier spec is stored as the difference between its bytes and the bytes of the spec
//! that followed it. See `docs/internals/protocol.md#history`.

use alloc::borrow::Cow;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::service::{PlacementSpec, Service, ServiceSpec, TaskSpec};
use super::update::{Rollout, Verdict};
use crate::id::{NodeId, ServiceId};
use crate::limits::{BASE_PORTS_MAX, HISTORY_MAX, VALUE_BYTES_MAX};
use crate::wire;
use crate::wire::extension::{self, Extensible, ExtensionFields, Field, extension_field};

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
    /// Returns the number and the spec of the current version and of each earlier version, newest first.
    pub fn versions(&self) -> impl Iterator<Item = (u64, &ServiceSpec)> {
        core::iter::once((self.version, &self.spec)).chain(self.history.iter().map(|kept| (kept.version, &kept.spec)))
    }

    /// Returns the last spec that was written with a revision, if the service still has it.
    pub fn spec_of(&self, revision: u64) -> Option<&ServiceSpec> {
        if self.revision == revision {
            return Some(&self.spec);
        }
        self.history.iter().find(|kept| kept.revision == revision).map(|kept| &kept.spec)
    }

    /// Returns the newest earlier revision that was rolled out completely. Slots run this revision until the rollout
    /// reaches them, and a rollback returns to it.
    pub fn base(&self) -> Option<&Kept> {
        self.history.iter().find(|kept| kept.ended == Ended::Completed)
    }

    /// Returns `true` if a revision other than `revision` was rolled out completely after `version` was written.
    ///
    /// The runs of a scheduled job do not depend on its versions, and never return to an earlier revision.
    pub fn ran_another_since(&self, revision: u64, version: u64) -> bool {
        let ran = |kept: &Kept| kept.ended == Ended::Completed && kept.revision != revision && kept.version > version;
        self.scheduled.is_none() && self.history.iter().any(ran)
    }

    /// Returns the revision and the task spec that slots should run under this verdict.
    pub fn effective(&self, verdict: Verdict) -> (u64, &TaskSpec) {
        match self.base().filter(|_| verdict.is_back()) {
            Some(base) => (base.revision, &base.spec.task),
            None => (self.revision, &self.spec.task),
        }
    }

    /// Returns the specs from which tasks may still be started under this verdict: first the target, and then the base
    /// if the rollout is unfinished. The networks, secrets and configs that these specs use must not be removed.
    pub fn in_use(&self, verdict: Verdict) -> impl Iterator<Item = &ServiceSpec> {
        let base = self.base().filter(|base| base.revision != self.revision).map(|base| &base.spec);
        let specs = match verdict {
            Verdict::Completed => [Some(&self.spec), None],
            Verdict::Progressing | Verdict::Paused => [Some(&self.spec), base],
            Verdict::RolledBack | Verdict::RollbackCompleted | Verdict::RollbackPaused => {
                [base.or(Some(&self.spec)), None]
            }
        };
        specs.into_iter().flatten()
    }

    /// Returns the spec that currently applies. `back` is `true` if a verdict has rolled the service back.
    ///
    /// A rollback restores the task spec, networks, ports and placement rules of the base revision. The number of
    /// replicas, the limit per node and the reservations keep their latest values.
    pub fn in_force(&self, back: bool) -> Cow<'_, ServiceSpec> {
        let Some(base) = self.base().map(|base| &base.spec).filter(|_| back) else { return Cow::Borrowed(&self.spec) };

        let replicas_per_node_max = self.spec.placement.replicas_per_node_max;
        Cow::Owned(ServiceSpec {
            task: base.task.clone(),
            networks: base.networks.clone(),
            endpoint: base.endpoint.clone(),
            placement: PlacementSpec { replicas_per_node_max, ..base.placement.clone() },
            ..self.spec.clone()
        })
    }

    /// Returns the history that the service has after `next` replaces its current spec, newest first.
    ///
    /// Consecutive writes of the same revision and contents are merged into the last write. The history is trimmed so
    /// that it fits into one entry together with `next`. The base revision is dropped last, because rollbacks
    /// need it.
    pub fn history_with(&self, ended: Ended, next: &ServiceSpec) -> Vec<Kept> {
        let mut current = Kept {
            version: self.version,
            revision: self.spec_revision(),
            author: self.author,
            written_ms: self.updated_ms,
            ended,
            spec: self.requested().into_owned(),
        };
        let mut earlier = self.history.as_slice();
        if let Some((newest, rest)) = earlier.split_first()
            && newest.revision == current.revision
            && newest.spec.task.container.pins == self.spec.task.container.pins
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

/// The encoded form of a [`Service`].
#[derive(Serialize, Deserialize)]
pub(crate) struct Packed {
    id: ServiceId,
    version: u64,
    revision: u64,
    created_ms: u64,
    updated_ms: u64,
    author: NodeId,
    rollout: Option<Rollout>,
    spec: ServiceSpec,
    history: Vec<PackedKept>,
}

#[derive(Serialize, Deserialize)]
struct PackedKept {
    version: u64,
    revision: u64,
    author: NodeId,
    written_ms: u64,
    ended: Ended,
    spec: Difference,
}

/// The difference between the bytes of a spec and the bytes of the spec that followed it.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Difference {
    /// The length of the common prefix.
    before: u32,
    /// The length of the common suffix.
    after: u32,
    /// The bytes of the earlier spec between the prefix and the suffix.
    #[serde(with = "serde_bytes")]
    between: Vec<u8>,
}

/// Spec fields that were added after format 1 are encoded after the whole service: first the fields of the current
/// spec, and then the fields of each spec in the history.
impl Extensible for Service {
    const EXTENSIONS: &'static [Field<Self>] = &[
        Field {
            number: 1,
            write: |service| {
                let specs = core::iter::once(&service.spec).chain(service.history.iter().map(|kept| &kept.spec));
                let later: Vec<ExtensionFields> = specs.map(ExtensionFields::of).collect();
                let needs = later.iter().filter(|later| !later.is_empty()).map(|later| later.needs).max()?;
                Some((needs, wire::encode(&later)))
            },
            read: |service, bytes| {
                let later: Vec<ExtensionFields> = wire::decode(bytes)?;
                let specs =
                    core::iter::once(&mut service.spec).chain(service.history.iter_mut().map(|kept| &mut kept.spec));

                let mut needs = None;
                for (spec, later) in specs.zip(&later) {
                    needs = later.fill(spec)?.max(needs);
                }
                Ok(needs)
            },
        },
        extension_field!(2, since 3, ports_ms),
        extension_field!(3, since 5, contents),
        extension_field!(4, since 6, scheduled),
        extension_field!(5, since 8, users),
        extension_field!(6, since 9, https_ms),
        extension_field!(7, since 16, changes),
        extension_field!(8, since 16, reserved_before),
        extension_field!(9, since 17, kept_secrets),
        extension_field!(10, since 19, keeps_restrictions),
    ];
}

/// An encoded history is too long or does not match the spec that it was stored with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a service's history does not match its spec")]
pub(crate) struct HistoryError;

impl Difference {
    fn new(later: &[u8], earlier: &[u8]) -> Self {
        let is_equal = |(one, other): &(&u8, &u8)| one == other;
        let before = later.iter().zip(earlier).take_while(is_equal).count();

        let later = &later[before..];
        let earlier = &earlier[before..];
        let after = later.iter().rev().zip(earlier.iter().rev()).take_while(is_equal).count();
        let between = earlier[..earlier.len() - after].to_vec();

        let count = |bytes: usize| u32::try_from(bytes).expect("a value is shorter than 4 GiB");
        Self { before: count(before), after: count(after), between }
    }

    /// Reconstructs the earlier bytes. Returns `None` if `later` is too short for this difference.
    fn apply(self, later: &[u8]) -> Option<Vec<u8>> {
        let before = usize::try_from(self.before).ok()?;
        let after = usize::try_from(self.after).ok()?;
        let end = later.len().checked_sub(after).filter(|end| *end >= before)?;
        Some([&later[..before], &self.between, &later[end..]].concat())
    }
}

impl From<Service> for Packed {
    fn from(service: Service) -> Self {
        let Service {
            id,
            version,
            index: _,
            revision,
            created_ms,
            updated_ms,
            author,
            rollout,
            history,
            ports_ms: _,
            contents: _,
            scheduled: _,
            users: _,
            https_ms: _,
            changes: _,
            reserved_before: _,
            kept_secrets: _,
            keeps_restrictions: _,
            failed_labels: _,
            spec,
        } = service;

        let mut later = wire::encode(&spec);
        let mut packed_history = Vec::with_capacity(history.len());
        for Kept { version, revision, author, written_ms, ended, spec } in history {
            let earlier = wire::encode(&spec);
            let spec = Difference::new(&later, &earlier);
            packed_history.push(PackedKept { version, revision, author, written_ms, ended, spec });
            later = earlier;
        }

        Self { id, version, revision, created_ms, updated_ms, author, rollout, spec, history: packed_history }
    }
}

impl TryFrom<Packed> for Service {
    type Error = HistoryError;

    fn try_from(packed: Packed) -> Result<Self, HistoryError> {
        let Packed { id, version, revision, created_ms, updated_ms, author, rollout, spec, history } = packed;
        if history.len() > HISTORY_MAX {
            return Err(HistoryError);
        }

        let mut later = wire::encode(&spec);
        let mut unpacked_history = Vec::with_capacity(history.len());
        for PackedKept { version, revision, author, written_ms, ended, spec } in history {
            later = spec.apply(&later).ok_or(HistoryError)?;
            let spec = wire::decode(&later).map_err(|_| HistoryError)?;
            unpacked_history.push(Kept { version, revision, author, written_ms, ended, spec });
        }

        Ok(Self {
            id,
            version,
            index: 0,
            revision,
            created_ms,
            updated_ms,
            author,
            rollout,
            history: unpacked_history,
            ports_ms: Default::default(),
            contents: Default::default(),
            scheduled: None,
            users: Default::default(),
            https_ms: Default::default(),
            reserved_before: None,
            kept_secrets: Default::default(),
            keeps_restrictions: false,
            failed_labels: None,
            changes: Default::default(),
            spec,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn difference_holds_only_changed_bytes() {
        let difference = Difference::new(b"web replicas 3 image", b"web replicas 12 image");
        assert_eq!(difference, Difference { before: 13, after: 6, between: b"12".to_vec() });
    }

    #[test]
    fn mismatched_difference_is_rejected() {
        for (before, after) in [(3, 2), (5, 0), (0, 5), (u32::MAX, u32::MAX)] {
            assert_eq!(Difference { before, after, between: Vec::new() }.apply(b"four"), None);
        }
    }

    proptest! {
        #[test]
        fn difference_round_trips(
            later in proptest::collection::vec(0_u8..3, 0..9),
            earlier in proptest::collection::vec(0_u8..3, 0..9),
        ) {
            prop_assert_eq!(Difference::new(&later, &earlier).apply(&later), Some(earlier));
        }
    }
}
