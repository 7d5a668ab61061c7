//! The keys of registers, and the kinds of objects that they name.

use alloc::format;
use alloc::string::{String, ToString};

use serde::{Deserialize, Serialize};

use super::model::object::ObjectName;
use super::model::service::container::VolumeName;
use crate::address::BLOCK_COUNT;
use crate::id::{self, NodeId, ObjectId, RolloutId, ServiceId};
use crate::limits::KEY_BYTES_MAX;
use crate::name::Name;

/// Identifies one register. Objects that are created concurrently with the same name share a register.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Key {
    /// The [`Kind::number`] of the object. Entries of unknown kinds are stored and forwarded, but not served.
    pub kind: u16,
    /// The name within the kind, in the canonical form of that kind.
    pub name: String,
}

/// The kinds of objects that this release understands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Maps a lower-case service name to a [`Service`](super::model::service::Service).
    Service,
    /// Maps the number of an IPv4 block of the overlay to the node that claims the block.
    Block,
    /// Maps a volume name to the node that holds the volume.
    Volume,
    /// Maps a node's short id to a [`NodeIntent`](super::model::node::NodeIntent).
    Node,
    /// Maps a service id and a rollout id to a [`Ruling`](super::model::update::Ruling).
    Verdict,
    /// Maps a network name to a [`Network`](super::model::object::Network).
    Network,
    /// Maps a secret name to its [`Data`](super::model::object::Data).
    Secret,
    /// Maps a config name to its [`Data`](super::model::object::Data).
    Config,
    /// Maps an id and a part number to a [`Part`](super::model::object::Part) of an encrypted secret or config.
    Part,
    /// Maps a job's service id and a node id to the [`Completions`](super::model::job::Completions) on that node.
    Completions,
    /// Maps `raised` to the cluster format and `held` to the format at which it is held. See [`super::format`].
    Format,
    /// Maps the empty name to the cluster's [`Settings`](super::model::verbatim::Settings).
    Settings,
    /// Maps the name of a shared volume, such as an NFS export, to its mount options.
    Share,
    /// Maps the hash of a [`RoleChange`](super::trust::role_log::RoleChange) to that role change.
    RoleLog,
    /// Maps a fixed name to an [`Item`](super::trust::credentials::Item), such as the root CA or a join token.
    Trust,
    /// Maps a node id to the node's [`Certificate`](super::trust::credentials::Certificate).
    Certificate,
    /// Maps a node id to the root CA of the certificate that the node reports to be using.
    Shown,
    /// Maps a key id and a node id to a [`Handed`](super::trust::keyring::Handed), the key sealed for that node.
    Handed,
    /// Maps the id of a secret or config to its current [`Content`](super::trust::keyring::Content).
    Content,
    /// Maps the hash of an image name to its [`ImageTag`](super::model::image_tag::ImageTag).
    ImageTag,
    /// Maps the service id of a scheduled job to its [`Runs`](super::model::runs::Runs).
    Runs,
    /// Maps the name of an alert receiver to its [`Receiver`](super::model::monitoring::Receiver).
    Receiver,
    /// Maps the id of a receiver to its [`Delivery`](super::model::monitoring::Delivery).
    Delivery,
    /// Maps the id of a receiver and the hash of a problem to a [`SentAlert`](super::model::monitoring::SentAlert).
    SentAlert,
    /// Maps the hash of a dashboard cookie to its [`Login`](super::model::monitoring::Login).
    Login,
    /// Maps the id of a grant to its [`Grant`](super::model::access::Grant).
    Grant,
    /// Holds the [`AcmeSettings`](super::model::certificates::AcmeSettings).
    AcmeSettings,
    /// Maps the hash of a directory to its [`AcmeAccount`](super::model::certificates::AcmeAccount).
    AcmeAccount,
    /// Maps the hash of a directory and a host to its [`Order`](super::model::certificates::Order).
    AcmeOrder,
    /// Maps a host or the id of a secret to its [`Certificate`](super::model::certificates::Certificate).
    HttpsCertificate,
    /// Maps a domain to its [`Zone`](super::model::certificates::zones::Zone).
    CertificateZone,
    /// Maps the hash of a name and a value to its [`TxtRecord`](super::model::certificates::zones::TxtRecord).
    TxtRecord,
    /// Holds the [`InternalRoot`](super::model::certificates::zones::InternalRoot).
    InternalRoot,
    /// Maps a host to its [`SuggestedRenewal`](super::model::certificates::SuggestedRenewal).
    SuggestedRenewal,
    /// Maps a volume name to the claim under which its node has [had its directory](super::model::volume_data).
    VolumeData,
    /// Maps the id of the parts of a secret or config to a [`ContentVersion`](super::model::contents::ContentVersion).
    ContentVersion,
    /// Maps a stack, a deployment and the hash of an object's key to an [`Undo`](super::model::deployment::Undo).
    Undo,
    /// Maps the name of a backup target to its [`BackupTarget`](super::model::backups::BackupTarget).
    BackupTarget,
    /// Maps a volume and a target to their [`BackupSchedule`](super::model::backups::BackupSchedule).
    BackupSchedule,
    /// Maps the id of a schedule and a node id to a [`BackupResult`](super::model::backups::BackupResult).
    BackupResult,
    /// Maps the id of a network, secret or config to its [`RemovedObject`](super::model::removed::RemovedObject).
    RemovedObject,
    /// Maps a stack and a deployment to its [`Release`](super::model::release::Release).
    Release,
}

impl Kind {
    const ALL: [Self; 42] = [
        Self::Service,
        Self::Block,
        Self::Node,
        Self::Verdict,
        Self::Volume,
        Self::Network,
        Self::Secret,
        Self::Config,
        Self::Part,
        Self::Completions,
        Self::Format,
        Self::Settings,
        Self::Share,
        Self::RoleLog,
        Self::Trust,
        Self::Certificate,
        Self::Shown,
        Self::Handed,
        Self::Content,
        Self::ImageTag,
        Self::Runs,
        Self::Receiver,
        Self::Delivery,
        Self::SentAlert,
        Self::Login,
        Self::Grant,
        Self::AcmeSettings,
        Self::AcmeAccount,
        Self::AcmeOrder,
        Self::HttpsCertificate,
        Self::CertificateZone,
        Self::TxtRecord,
        Self::InternalRoot,
        Self::SuggestedRenewal,
        Self::VolumeData,
        Self::ContentVersion,
        Self::Undo,
        Self::BackupTarget,
        Self::BackupSchedule,
        Self::BackupResult,
        Self::RemovedObject,
        Self::Release,
    ];

    /// Returns `true` if operators write objects of this kind directly.
    pub fn is_written_by_operators(self) -> bool {
        use Kind::{AcmeSettings, BackupSchedule, BackupTarget, CertificateZone, Grant, Receiver};
        use Kind::{Config, Network, Node, Secret, Service, Settings, Share, Volume};
        matches!(self, Service | Node | Volume | Network | Secret | Config | Settings | Share)
            || matches!(self, BackupTarget | BackupSchedule | Receiver | Grant | AcmeSettings | CertificateZone)
    }

    /// Returns `true` if this kind holds roles, credentials or encryption keys.
    pub fn is_trust_data(self) -> bool {
        matches!(self, Self::RoleLog | Self::Trust | Self::Certificate | Self::Shown | Self::Handed | Self::Content)
    }

    /// Returns `true` if this kind holds the records of a [table](super::model::table).
    pub fn is_table(self) -> bool {
        matches!(
            self,
            Self::Receiver
                | Self::Delivery
                | Self::SentAlert
                | Self::Login
                | Self::Grant
                | Self::AcmeSettings
                | Self::AcmeAccount
                | Self::AcmeOrder
                | Self::HttpsCertificate
                | Self::CertificateZone
                | Self::TxtRecord
                | Self::InternalRoot
                | Self::SuggestedRenewal
                | Self::ContentVersion
                | Self::Undo
                | Self::BackupTarget
                | Self::BackupSchedule
                | Self::BackupResult
                | Self::RemovedObject
                | Self::Release
        )
    }

    /// Returns the number of this kind on the wire.
    pub const fn number(self) -> u16 {
        match self {
            Self::Service => 1,
            Self::Block => 2,
            Self::Node => 3,
            Self::Verdict => 4,
            Self::Volume => 5,
            Self::Network => 6,
            Self::Secret => 7,
            Self::Config => 8,
            Self::Part => 9,
            Self::Completions => 10,
            Self::Format => 11,
            Self::Settings => 12,
            Self::Share => 13,
            Self::RoleLog => 14,
            Self::Trust => 15,
            Self::Certificate => 16,
            Self::Shown => 17,
            Self::Handed => 18,
            Self::Content => 19,
            Self::ImageTag => 20,
            Self::Runs => 21,
            Self::Receiver => 22,
            Self::Delivery => 23,
            Self::SentAlert => 24,
            Self::Login => 25,
            Self::AcmeSettings => 26,
            Self::AcmeAccount => 27,
            Self::AcmeOrder => 28,
            Self::HttpsCertificate => 29,
            Self::VolumeData => 30,
            Self::CertificateZone => 31,
            Self::TxtRecord => 32,
            Self::InternalRoot => 33,
            Self::SuggestedRenewal => 34,
            Self::Grant => 35,
            Self::ContentVersion => 40,
            Self::Undo => 41,
            Self::BackupTarget => 42,
            Self::BackupSchedule => 43,
            Self::BackupResult => 44,
            Self::RemovedObject => 50,
            Self::Release => 45,
        }
    }
}

impl Key {
    pub fn of(kind: Kind, name: impl ToString) -> Self {
        Self { kind: kind.number(), name: name.to_string() }
    }

    pub fn service(name: &Name) -> Self {
        Self { kind: Kind::Service.number(), name: name.folded().to_string() }
    }

    pub fn block(number: u16) -> Self {
        Self { kind: Kind::Block.number(), name: format!("{number:05}") }
    }

    /// Returns the key that records which node holds a volume.
    pub fn volume(name: &VolumeName) -> Self {
        Self { kind: Kind::Volume.number(), name: name.to_string() }
    }

    pub fn node(node: &NodeId) -> Self {
        Self { kind: Kind::Node.number(), name: node.to_string() }
    }

    pub fn verdict(service: &ServiceId, rollout: RolloutId) -> Self {
        Self { kind: Kind::Verdict.number(), name: format!("{service}.{:016x}", rollout.0) }
    }

    /// Returns the key that records which slots of a job a node has completed.
    pub fn completions(service: &ServiceId, node: &NodeId) -> Self {
        Self { kind: Kind::Completions.number(), name: format!("{service}.{node}") }
    }

    /// Returns the key that records the runs of a scheduled job.
    pub fn runs(service: &ServiceId) -> Self {
        Self::of(Kind::Runs, service)
    }

    /// Returns the key of the cluster format.
    pub fn format_raised() -> Self {
        Self { kind: Kind::Format.number(), name: "raised".to_string() }
    }

    /// Returns the key of the format at which the cluster is held.
    pub fn format_held() -> Self {
        Self { kind: Kind::Format.number(), name: "held".to_string() }
    }

    pub fn settings() -> Self {
        Self { kind: Kind::Settings.number(), name: String::new() }
    }

    /// Returns the key of the network, secret or config with this name.
    pub fn object(kind: Kind, name: &ObjectName) -> Self {
        Self { kind: kind.number(), name: name.to_string() }
    }

    /// Returns the key of a part of a secret or config.
    pub fn part(id: &ObjectId, number: u8) -> Self {
        Self { kind: Kind::Part.number(), name: format!("{id}.{number:03}") }
    }

    /// Parses a canonical [`Kind::Part`] key into the id and the part number.
    pub fn part_of(&self) -> Option<(ObjectId, u8)> {
        let (id, number) = self.name.split_once('.')?;
        let id = ObjectId(id::parse(id)?);
        let number = number.parse().ok()?;
        (Self::part(&id, number) == *self).then_some((id, number))
    }

    /// Parses a canonical [`Kind::Verdict`] key into the service and the rollout.
    pub fn verdict_of(&self) -> Option<(ServiceId, RolloutId)> {
        let (service, rollout) = self.name.split_once('.')?;
        let service = ServiceId(id::parse(service)?);
        let rollout = RolloutId(u64::from_str_radix(rollout, 16).ok()?);
        (Self::verdict(&service, rollout) == *self).then_some((service, rollout))
    }

    /// Parses a [`Kind::Completions`] key into the job and the node's short id.
    pub fn completions_of(&self) -> Option<(ServiceId, [u8; 16])> {
        let (service, node) = self.name.split_once('.')?;
        Some((ServiceId(id::parse(service)?), id::parse(node)?))
    }

    /// Parses a canonical [`Kind::Runs`] key into the job.
    pub fn runs_of(&self) -> Option<ServiceId> {
        Some(ServiceId(id::parse(&self.name)?)).filter(|service| Self::runs(service) == *self)
    }

    /// Returns the kind, or `None` if this release does not know it.
    pub fn kind(&self) -> Option<Kind> {
        Kind::ALL.into_iter().find(|kind| kind.number() == self.kind)
    }

    /// Parses a canonical [`Kind::Block`] key into the block number.
    pub fn block_number(&self) -> Option<u16> {
        let number = self.name.parse().ok().filter(|number| *number < BLOCK_COUNT)?;
        (Self::block(number) == *self).then_some(number)
    }

    /// Returns `true` if the name is within [`KEY_BYTES_MAX`].
    pub fn is_bounded(&self) -> bool {
        self.name.len() <= KEY_BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_keys_are_canonical() {
        assert_eq!(Key::block(7).block_number(), Some(7));
        for bad in ["7", "0007", "+0007", "000007", "16384", "-0001", ""] {
            let key = Key { kind: Kind::Block.number(), name: bad.to_string() };
            assert_eq!(key.block_number(), None, "{bad}");
        }
    }

    #[test]
    fn verdict_and_job_keys_are_canonical() {
        let service = ServiceId([0xfe; 16]);
        let rollout = RolloutId(0xabc);
        let node = NodeId([7; 32]);

        let verdict = Key::verdict(&service, rollout);
        let completions = Key::completions(&service, &node);
        assert_eq!(verdict.verdict_of(), Some((service, rollout)));
        assert_eq!(completions.completions_of(), Some((service, node.shown())));

        let upper = |key: &Key| Key { name: key.name.to_uppercase(), ..key.clone() };
        assert_eq!(upper(&verdict).verdict_of(), None);
        assert_eq!(upper(&completions).completions_of(), None);
        assert_eq!(completions.verdict_of(), None);
        assert_eq!(verdict.completions_of(), None);
    }
}
