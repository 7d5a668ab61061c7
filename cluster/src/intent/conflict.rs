//! Lists objects that were written concurrently with different values.
//!
//! A conflict stays visible to operators until someone writes the object again. The list depends only on the
//! registers, so nodes with the same registers report the same conflicts.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use super::Intent;
use super::key::{Key, Kind};
use super::model::access::Grant;
use super::model::backups::{BackupSchedule, BackupTarget};
use super::model::certificates::AcmeSettings;
use super::model::certificates::zones::Zone;
use super::model::edits::{self, Editable};
use super::model::home::HomeKind;
use super::model::image_tag::ImageTag;
use super::model::monitoring::Receiver;
use super::model::node::NodeIntent;
use super::model::object::{Data, Network};
use super::model::service::Service;
use super::model::stored::StoredService;
use super::model::verbatim::Settings;
use super::model::volume;
use super::trust::keyring::{Content, values};
use super::trust::removal;
use crate::clock::Stamp;
use crate::crdt::{Dot, Register, Version};
use crate::id::{NodeId, ObjectId};
use crate::wire::extension::{self, Extensible};

/// One object that was written concurrently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    pub key: Key,
    /// All versions, starting with the winner.
    pub versions: Vec<ConflictingWrite>,
}

impl Conflict {
    /// Returns the name of the object. The key of an image tag is only a hash.
    pub fn name(&self) -> String {
        let tag = self.versions.iter().find_map(|version| match version.written(&self.key) {
            Written::ImageTag(tag) => Some(tag.reference),
            _ => None,
        });
        tag.unwrap_or_else(|| self.key.name.clone())
    }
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
    Settings(Settings),
    BackupTarget(BackupTarget),
    BackupSchedule(BackupSchedule),
    Receiver(Receiver),
    Grant(Grant),
    AcmeSettings(AcmeSettings),
    Zone(Zone),
    ImageTag(ImageTag),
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
            Some(Kind::Service) => read(value).map(|StoredService { service }| Written::Service(Box::new(service))),
            Some(Kind::Node) => read(value).map(Written::Node),
            Some(Kind::Volume) => read(value).map(|claim: volume::Claim| Written::Volume(claim.node)),
            Some(Kind::Network) => read(value).map(Written::Network),
            Some(Kind::Secret | Kind::Config) => read(value).map(Written::Data),
            Some(Kind::Settings) => read(value).map(Written::Settings),
            Some(Kind::BackupTarget) => read(value).map(Written::BackupTarget),
            Some(Kind::BackupSchedule) => read(value).map(Written::BackupSchedule),
            Some(Kind::Receiver) => read(value).map(Written::Receiver),
            Some(Kind::Grant) => read(value).map(Written::Grant),
            Some(Kind::AcmeSettings) => read(value).map(Written::AcmeSettings),
            Some(Kind::CertificateZone) => read(value).map(Written::Zone),
            Some(Kind::ImageTag) => read(value).map(Written::ImageTag),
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
/// another block, the greatest verdict or format wins, the runs of a job are merged, and the removal of a node
/// overrides all other writes to it. The tables that shoal itself writes have their own precedence.
fn is_conflict(key: &Key, register: &Register) -> bool {
    if key.kind() == Some(Kind::Volume) {
        // Any node may find out that a host path is shared.
        let claims = volume::claims(register).map(|(_, claim)| claim);
        let local = claims.filter(|claim| claim.home.as_ref().is_none_or(|home| home.kind != HomeKind::Shared));
        let mut nodes = local.map(|claim| claim.node);
        return nodes.next().is_some_and(|first| nodes.any(|node| node != first));
    }

    // Only the image matters. Each manager also records the answers of the registry, and removes old records.
    if key.kind() == Some(Kind::ImageTag) {
        let mut digests = values::<ImageTag>(register.versions()).map(|tag| tag.digest);
        return digests.next().is_some_and(|first| digests.any(|digest| digest != first));
    }

    // A worker cannot overwrite a manager's tombstone, so its later completions only look concurrent with it.
    let ignores_tombstones = key.kind() == Some(Kind::Completions);
    let values = register.versions().iter().map(|version| &version.value);
    let mut values = values.filter(|value| value.is_some() || !ignores_tombstones);
    let differ = values.next().is_some_and(|first| values.any(|value| value != first));

    let resolves_itself =
        matches!(key.kind(), Some(Kind::Block | Kind::Verdict | Kind::Format | Kind::Runs | Kind::VolumeData))
            || key.kind().is_some_and(|kind| kind.is_table() && !kind.is_written_by_operators());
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
        let edited = self.outcome_of_edits(key, register);
        let is_clean = self.served.is_merged_cleanly(key) || edited.is_some_and(|outcome| outcome.is_clean);
        if versions.len() < 2 || (is_clean && !has_removal) {
            return None;
        }

        if let Some(outcome) = edited {
            versions.sort_by_key(|version| version.dot != outcome.winner);
        }
        if key.kind() == Some(Kind::Volume) {
            let (winner, _) = volume::winner(register)?;
            versions.sort_by_key(|version| version.dot != winner.dot);
        }
        Some(Conflict { key: key.clone(), versions: versions.into_iter().map(ConflictingWrite::from).collect() })
    }

    /// Returns `None` unless the register holds a record that is [merged](edits).
    fn outcome_of_edits(&self, key: &Key, register: &Register) -> Option<Outcome> {
        match key.kind()? {
            Kind::Node => Outcome::of::<NodeIntent>(register),
            Kind::Settings => Outcome::of::<Settings>(register),
            Kind::BackupSchedule => Outcome::of::<BackupSchedule>(register),
            Kind::AcmeSettings => Outcome::of::<AcmeSettings>(register),
            Kind::Secret | Kind::Config => {
                let outcome = Outcome::of::<Data>(register)?;
                let id = values::<Data>(register.versions()).next()?.id;
                Some(Outcome { is_clean: outcome.is_clean && !self.has_rival_contents(id), ..outcome })
            }
            _ => None,
        }
    }

    /// Returns `true` if operators have replaced the contents of a secret or config concurrently.
    fn has_rival_contents(&self, id: ObjectId) -> bool {
        let contents = values::<Content>(self.versions(&Key::of(Kind::Content, id)));
        let mut replacements = contents.filter(|content| content.revision > 0).map(|content| content.parts);
        replacements.next().is_some_and(|first| replacements.any(|parts| parts != first))
    }
}

/// The result of merging the concurrent edits of a record.
#[derive(Clone, Copy)]
struct Outcome {
    /// Whether all changes apply.
    is_clean: bool,
    winner: Dot,
}

impl Outcome {
    fn of<T: Editable>(register: &Register) -> Option<Self> {
        let merged = edits::merge::<T>(register.versions())?;
        // A value that this release cannot fully read may differ in more than it shows.
        let mut written = register.versions().iter().filter_map(|version| version.value.as_ref());
        let is_understood = merged.needs.is_none() && written.all(|value| read::<T>(value).is_some());
        Some(Self { is_clean: is_understood && !merged.has_conflict, winner: merged.winner })
    }
}

impl From<&Version> for ConflictingWrite {
    fn from(version: &Version) -> Self {
        Self { dot: version.dot, author: version.dot.actor.node, stamp: version.stamp, value: version.value.clone() }
    }
}
