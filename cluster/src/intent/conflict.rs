//! Lists objects that were written concurrently with different values.
//!
//! A conflict stays visible to operators until someone writes the object again. The list depends only on the
//! registers, so nodes with the same registers report the same conflicts.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::time::Duration;

use super::Intent;
use super::key::{Key, Kind};
use super::model::node::NodeIntent;
use super::model::object::{Data, Network};
use super::model::service::Service;
use super::model::volume;
use super::trust::removal;
use crate::clock::Stamp;
use crate::crdt::{Dot, Register, Version};
use crate::id::NodeId;
use crate::wire::extension::{self, Extensible};

/// One object that was written concurrently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    pub key: Key,
    /// All versions, starting with the winner.
    pub versions: Vec<ConflictingWrite>,
}

/// One of several concurrent writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConflictingWrite {
    pub dot: Dot,
    pub author: NodeId,
    /// The time of the write on the author's hybrid clock.
    pub stamp: Stamp,
    /// The encoded value, or `None` if the write removed the object.
    pub value: Option<Vec<u8>>,
}

/// The decoded value of a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Written {
    Service(Box<Service>),
    Node(NodeIntent),
    /// The node that holds a volume.
    Volume(NodeId),
    Network(Network),
    /// A secret or config.
    Data(Data),
    /// The object was removed.
    Nothing,
    /// A kind of object that this release does not understand or never displays.
    Unknown,
}

impl ConflictingWrite {
    /// Decodes the value according to the kind of `key`.
    pub fn written(&self, key: &Key) -> Written {
        let Some(value) = &self.value else { return Written::Nothing };
        let written = match key.kind() {
            Some(Kind::Service) => read(value).map(|service| Written::Service(Box::new(service))),
            Some(Kind::Node) => read(value).map(Written::Node),
            Some(Kind::Volume) => read(value).map(|claim: volume::Claim| Written::Volume(claim.node)),
            Some(Kind::Network) => read(value).map(Written::Network),
            Some(Kind::Secret | Kind::Config) => read(value).map(Written::Data),
            _ => None,
        };
        written.unwrap_or(Written::Unknown)
    }
}

fn read<T: Extensible>(value: &[u8]) -> Option<T> {
    extension::decode(value).map(|(value, _)| value).ok()
}

/// The keys of the registers in conflict.
#[derive(Clone, Debug, Default)]
pub(super) struct Conflicted(BTreeSet<Key>);

impl Conflicted {
    pub(super) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.0.iter()
    }

    /// Updates the set after a register has changed.
    pub(super) fn refresh(&mut self, key: &Key, register: &Register) {
        if is_conflict(key, register) {
            self.0.insert(key.clone());
        } else {
            self.0.remove(key);
        }
    }
}

/// Returns `true` if a register holds concurrent versions that an operator should look at.
///
/// Versions with equal values never conflict. Some kinds also resolve themselves: the node that loses a block claims
/// another block, the greatest verdict or format wins, the later image tag wins, the runs of a job are merged, and the
/// removal of a node overrides all other writes to it.
fn is_conflict(key: &Key, register: &Register) -> bool {
    if key.kind() == Some(Kind::Volume) {
        let mut nodes = volume::claims(register).map(|(_, claim)| claim.node);
        return nodes.next().is_some_and(|first| nodes.any(|node| node != first));
    }

    // A worker cannot overwrite a manager's tombstone, so its later completions only look concurrent with it.
    let ignores_tombstones = key.kind() == Some(Kind::Completions);
    let values = register.versions().iter().map(|version| &version.value);
    let mut values = values.filter(|value| value.is_some() || !ignores_tombstones);
    let differ = values.next().is_some_and(|first| values.any(|value| value != first));

    let resolves_itself = matches!(
        key.kind(),
        Some(Kind::Block | Kind::Verdict | Kind::Format | Kind::ImageTag | Kind::Runs | Kind::VolumeData)
    ) || key.kind().is_some_and(Kind::is_table);
    differ && !resolves_itself && !key.kind().is_some_and(Kind::is_trust_data) && !removal::has_removal(key, register)
}

/// Returns the versions of a register that clients see, starting with the winner.
///
/// Tombstones that are older than the winner by `horizon` or more are left out. Some nodes may have garbage-collected
/// such a tombstone while others still have it, and the author of the winner may be among the former.
pub(super) fn shown(versions: &[Version], horizon: Duration) -> Vec<&Version> {
    let horizon_ms = u64::try_from(horizon.as_millis()).unwrap_or(u64::MAX);
    let mut shown: Vec<&Version> = versions.iter().collect();
    shown.sort_by_key(|version| version.value.is_none());

    let recent_ms = shown.first().map_or(0, |first| first.stamp.wall_ms.saturating_sub(horizon_ms));
    shown.retain(|version| version.value.is_some() || version.stamp.wall_ms > recent_ms);
    shown
}

impl Intent {
    /// Returns every object with differing concurrent writes, sorted by key. This includes kinds that this release
    /// does not understand. Tombstones that are older than the winner by `horizon` or more are ignored.
    pub fn conflicts(&self, horizon: Duration) -> Vec<Conflict> {
        self.conflicted.0.iter().filter_map(|key| self.conflict(key, horizon)).collect()
    }

    fn conflict(&self, key: &Key, horizon: Duration) -> Option<Conflict> {
        let register = self.registers.get(key)?;
        let mut versions = shown(register.versions(), horizon);
        let has_removal = versions.iter().any(|version| version.value.is_none());
        if versions.len() < 2 || (self.served.is_merged_cleanly(key) && !has_removal) {
            return None;
        }

        if key.kind() == Some(Kind::Volume) {
            let (winner, _) = volume::winner(register)?;
            versions.sort_by_key(|version| version.dot != winner.dot);
        }
        Some(Conflict { key: key.clone(), versions: versions.into_iter().map(ConflictingWrite::from).collect() })
    }
}

impl From<&Version> for ConflictingWrite {
    fn from(version: &Version) -> Self {
        Self { dot: version.dot, author: version.dot.actor.node, stamp: version.stamp, value: version.value.clone() }
    }
}
