//! The form in which a service is stored and sent: as its last author has written it, whatever the verdict says.
//!
//! Each earlier spec is encoded as the difference between its bytes and the bytes of the spec that followed it. See
//! `docs/internals/protocol.md#history`.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::history::{Ended, Kept};
use super::service::{Service, ServiceSpec};
use super::update::Rollout;
use crate::id::{NodeId, ServiceId};
use crate::limits::HISTORY_MAX;
use crate::wire;
use crate::wire::extension::{Extensible, ExtensionFields, Field, extension_field};

/// The value of a service's register. Its spec may be an update that was rolled back, so only intent can look inside.
/// All other code reads the [`Service`] that intent derives from this value and its verdict.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Packed", into = "Packed")]
pub struct StoredService {
    pub(in crate::intent) service: Service,
}

impl From<&Service> for StoredService {
    fn from(service: &Service) -> Self {
        debug_assert!(service.failed_update().is_none(), "an automatic rollback is never stored in the service");
        Self { service: service.clone() }
    }
}

/// The encoded form of a [`StoredService`].
#[derive(Serialize, Deserialize)]
struct Packed {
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
impl Extensible for StoredService {
    const EXTENSIONS: &'static [Field<Self>] = &[
        Field {
            number: 1,
            write: |Self { service }| {
                let specs = core::iter::once(&service.spec).chain(service.history.iter().map(|kept| &kept.spec));
                let later: Vec<ExtensionFields> = specs.map(ExtensionFields::of).collect();
                let needs = later.iter().filter(|later| !later.is_empty()).map(|later| later.needs).max()?;
                Some((needs, wire::encode(&later)))
            },
            read: |Self { service }, bytes| {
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
        extension_field!(2, since 3, service.ports_ms),
        extension_field!(3, since 5, service.contents),
        extension_field!(4, since 6, service.scheduled),
        extension_field!(5, since 8, service.users),
        extension_field!(6, since 9, service.https_ms),
        extension_field!(7, since 16, service.changes),
        extension_field!(8, since 16, service.reserved_before),
        extension_field!(9, since 17, service.kept_secrets),
        extension_field!(10, since 19, service.keeps_restrictions),
    ];
}

/// An encoded history is too long or does not match the spec that it was stored with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a service's history does not match its spec")]
struct HistoryError;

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

impl From<StoredService> for Packed {
    fn from(StoredService { service }: StoredService) -> Self {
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

impl TryFrom<Packed> for StoredService {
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

        let service = Service {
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
            keeps_restrictions: None,
            changes: Default::default(),
            spec,
        };
        Ok(Self { service })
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
