//! Conflicts: objects with concurrent writes, which operators should see until someone writes again.
//!
//! Input: the registers that hold more than one version. Output: for each, all versions with author and stamp, the one
//! that counts first. Pure, and alike on all nodes with the same registers.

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
use crate::wire::extension::Extensible;
use crate::wire::{self, extension};

/// One object that was written concurrently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The key of the object.
    pub key: Key,
    /// All versions, the one that counts first.
    pub versions: Vec<Rival>,
}

/// One of several concurrent writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rival {
    /// Which write it is.
    pub dot: Dot,
    /// The node on which it was written.
    pub author: NodeId,
    /// When, by that node's hybrid clock.
    pub stamp: Stamp,
    /// What was written, encoded; absent if the object was removed.
    pub value: Option<Vec<u8>>,
}

/// What a write says, as far as this code understands it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Written {
    /// A service.
    Service(Box<Service>),
    /// What is wanted of a node.
    Node(NodeIntent),
    /// Where a volume lives.
    Volume(NodeId),
    /// A network.
    Network(Network),
    /// A secret or config.
    Data(Data),
    /// The object was removed.
    Nothing,
    /// A kind that this code does not understand, or that is never shown.
    Unknown,
}

impl Rival {
    /// Reads what was written to `key`.
    pub fn written(&self, key: &Key) -> Written {
        let Some(value) = &self.value else { return Written::Nothing };
        let written = match key.kind() {
            Some(Kind::Service) => read(value).map(|service| Written::Service(Box::new(service))),
            Some(Kind::Node) => read(value).map(Written::Node),
            Some(Kind::Volume) => wire::decode(value).map(Written::Volume).ok(),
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
    /// Follows a change of one register.
    pub(super) fn refresh(&mut self, key: &Key, register: &Register) {
        if is_conflict(key, register) {
            self.0.insert(key.clone());
        } else {
            self.0.remove(key);
        }
    }
}

/// Two versions with one value are no conflict. A block that two nodes claim settles by itself: the loser moves. Of
/// verdicts and formats the greatest counts. A removed node is out whatever else was wanted of it. What a worker says
/// of itself overwrites no tombstone of a manager's, but follows it.
fn is_conflict(key: &Key, register: &Register) -> bool {
    if key.kind() == Some(Kind::Volume) {
        let mut nodes = volume::claims(register).map(|(_, node)| node);
        return nodes.next().is_some_and(|first| nodes.any(|node| node != first));
    }
    let follows = key.kind() == Some(Kind::Completions);
    let mut values =
        register.versions().iter().map(|version| &version.value).filter(|value| value.is_some() || !follows);
    let differ = values.next().is_some_and(|first| values.any(|value| value != first));
    let settled = matches!(key.kind(), Some(Kind::Block | Kind::Verdict | Kind::Format));
    differ && !settled && !key.kind().is_some_and(Kind::is_of_trust) && !removal::settles(key, register)
}

/// Returns the versions of a register that whoever reads it is shown, the one that counts first. A removal that is
/// older than that by `horizon` is none of them: who wrote the value may have forgotten the tombstone, as some nodes
/// have and others have not.
pub(super) fn shown(versions: &[Version], horizon: Duration) -> Vec<&Version> {
    let horizon_ms = u64::try_from(horizon.as_millis()).unwrap_or(u64::MAX);
    let mut shown: Vec<&Version> = versions.iter().collect();
    shown.sort_by_key(|version| version.value.is_none());
    let recent_ms = shown.first().map_or(0, |first| first.stamp.wall_ms.saturating_sub(horizon_ms));
    shown.retain(|version| version.value.is_some() || version.stamp.wall_ms > recent_ms);
    shown
}

impl Intent {
    /// Returns every object with concurrent writes that differ, in order of key. Those of kinds that this code does
    /// not understand are among them, removals that [are not shown](shown) after `horizon` are not.
    pub fn conflicts(&self, horizon: Duration) -> Vec<Conflict> {
        let conflict = |key: &Key| {
            let versions: Vec<Rival> = shown(self.versions(key), horizon).into_iter().map(Rival::from).collect();
            (versions.len() > 1).then(|| Conflict { key: key.clone(), versions })
        };
        self.conflicted.0.iter().filter_map(conflict).collect()
    }
}

impl From<&Version> for Rival {
    fn from(version: &Version) -> Self {
        Self { dot: version.dot, author: version.dot.actor.node, stamp: version.stamp, value: version.value.clone() }
    }
}
