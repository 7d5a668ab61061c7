//! The commands that operators send to the core.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use super::{BackupCommand, CertificateCommand, MonitoringCommand, TrustCommand};
use crate::id::{NodeId, ObjectId, RolloutId, ServiceId};
use crate::intent::model::deployment::Deployment;
use crate::intent::model::node::NodeSpec;
use crate::intent::model::object::{DataKind, NetworkSpec, ObjectName};
use crate::intent::model::release::ReleaseEvent;
use crate::intent::model::service::ServiceSpec;
use crate::intent::model::service::container::VolumeName;
use crate::intent::model::verbatim::Verbatim;
use crate::plan::canary::Evidence;
use crate::signer::vault::Plain;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    CreateService(ServiceSpec),
    /// Replace a service's spec. The secrets and configs that it already mounts keep their versions.
    UpdateService {
        id: ServiceId,
        /// The index of the service when the caller read it.
        version: u64,
        /// The new spec. The name must not change.
        spec: ServiceSpec,
    },
    /// Like [`Self::UpdateService`], but the service gets the current version of each secret and config.
    DeployService {
        id: ServiceId,
        version: u64,
        spec: ServiceSpec,
    },
    /// Run a command as a part of a deployment, and record what it replaces.
    InDeployment {
        deployment: Deployment,
        command: Box<Command>,
    },
    /// Add to the history of a stack. This has an effect only inside [`Self::InDeployment`].
    RecordRelease(ReleaseEvent),
    /// Undo a deployment, which must be the last one of its stack.
    RollbackStack(Deployment),
    /// Delete earlier versions of secrets or configs, which are named by the ids of their parts.
    DestroyContents(BTreeSet<ObjectId>),
    /// Restore an earlier version of a service.
    RollbackService {
        id: ServiceId,
        /// The index of the service when the caller read it.
        version: u64,
        /// The version to restore, or `None` for the previous version.
        to: Option<u64>,
    },
    /// Let an update continue beyond its canary.
    PromoteCanary(ServiceId),
    /// Start the hold of a canary, promote it or reject it, if that is due. A manager repeats this while it is open.
    JudgeCanary {
        service: ServiceId,
        rollout: RolloutId,
        evidence: Evidence,
    },
    /// Start a run of a scheduled job now.
    RunJob(ServiceId),
    /// Remove a service and its tasks.
    RemoveService(ServiceId),
    /// Replace the spec of a node.
    UpdateNode {
        /// The node, which must be a member.
        node: NodeId,
        /// The index of the node's spec when the caller read it, or 0 if the node has no spec yet.
        version: u64,
        spec: NodeSpec,
    },
    /// Remove another node permanently.
    RemoveNode {
        node: NodeId,
        /// Whether to remove the node even if it is up, and to discard its writes that this node has not received.
        force: bool,
    },
    /// Record that a volume is stored on this node, which then creates it.
    ClaimVolume(VolumeName),
    /// Record that a volume is stored on `node`, overriding any claim. This does not move the volume's contents.
    PlaceVolume {
        name: VolumeName,
        /// The node, which must be a member.
        node: NodeId,
    },
    /// Like [`Self::PlaceVolume`], but for several volumes, whose new location reaches the disk in one write.
    PlaceVolumes {
        names: BTreeSet<VolumeName>,
        /// The node, which must be a member.
        node: NodeId,
    },
    /// Stop this node's tasks that mount these volumes, and start no others. This replaces the previous set, and is
    /// not stored.
    HoldVolumes(BTreeSet<VolumeName>),
    /// Record that the directories of these volumes are durable on this node.
    RecordVolumes(Vec<VolumeName>),
    /// Delete the record of a volume's location, because the volume was removed or its node will not return.
    ReleaseVolume(VolumeName),
    CreateNetwork {
        new: NewObject,
        spec: NetworkSpec,
    },
    /// Remove a network that no service uses.
    RemoveNetwork(ObjectId),
    /// Create a secret or config.
    CreateData {
        kind: DataKind,
        new: NewObject,
        plain: Plain,
        is_template: bool,
    },
    /// Replace the contents of a secret or config. Tasks that use it are replaced, unless they reload on a signal.
    UpdateData {
        kind: DataKind,
        id: ObjectId,
        plain: Plain,
    },
    Backup(BackupCommand),
    Trust(TrustCommand),
    Monitoring(MonitoringCommand),
    Certificate(CertificateCommand),
    /// Run a command, and name `user` in the history of the services that it writes.
    ByUser {
        user: String,
        command: Box<Command>,
    },
    /// Replace the labels of a secret or config.
    LabelData {
        kind: DataKind,
        id: ObjectId,
        /// The index of the object when the caller read it.
        version: u64,
        labels: BTreeMap<String, String>,
    },
    /// Remove a secret or config that no service uses.
    RemoveData {
        kind: DataKind,
        id: ObjectId,
    },
    /// Set or delete the mount options of a volume that is not tied to a node.
    WriteShare {
        name: VolumeName,
        /// `None` deletes the volume's record.
        options: Option<crate::intent::model::service::container::VolumeOptions>,
    },
    /// Record which image a tag refers to from now on.
    TagImage(crate::intent::model::image_tag::ImageTag),
    /// Record the driver of a plugin's volume. [`Self::WriteShare`] deletes the record.
    WritePluginVolume {
        name: VolumeName,
        driver: crate::intent::model::service::driver::VolumeDriver,
    },
    /// Replace the cluster-wide settings.
    UpdateSettings {
        /// The index of the settings when the caller read them.
        version: u64,
        verbatim: Verbatim,
    },
    /// Hold the cluster at the active format so that nodes can still be downgraded, or release the hold.
    HoldFormat(bool),
    /// Confirm that the members which do not respond are off, so that this side takes over all their work.
    TakeOver,
    /// Stop waiting for the peers of a node whose log is damaged, and continue with the records that can be read.
    Salvage,
    /// Announce that this node is about to leave. Its tasks move to other nodes, which start the replacements first.
    ///
    /// The caller sends [`Command::Leave`] when no task is left or after a timeout.
    HandOver,
    /// Leave the cluster. Other nodes replace this node's tasks immediately.
    ///
    /// The caller then stops this node, and may start it again later.
    Leave,
    /// Like [`Self::Leave`], but permanent. This node cannot rejoin, and another node may use its name.
    Retire,
    /// Request a new summary from the members whose last summary is missing or differs from this node's state.
    ///
    /// Once they have responded, the views show whether all nodes agree.
    Compare {
        /// The maximum number of members to ask. At most 100 are asked in any case.
        most: usize,
    },
    /// Announce that the IP address of this node's host has changed.
    Move {
        from: core::net::IpAddr,
        to: core::net::IpAddr,
    },
    /// Replace this node's engine labels, because its devices have changed. The labels must be within their limit.
    Relabel(BTreeMap<String, String>),
}

impl Command {
    /// Returns `true` if the command affects only the node that runs it, so workers accept it too.
    pub(crate) fn is_allowed_on_workers(&self) -> bool {
        matches!(self, Self::ClaimVolume(_) | Self::ReleaseVolume(_) | Self::Compare { .. } | Self::Move { .. })
            || matches!(self, Self::HoldVolumes(_) | Self::RecordVolumes(_) | Self::TakeOver | Self::Salvage)
            || matches!(self, Self::Backup(BackupCommand::Record(_) | BackupCommand::RecordFindings(..)))
            || matches!(self, Self::Relabel(_))
            || self.is_leave()
    }

    /// Returns `true` if the command does not depend on the state that a damaged log has lost.
    pub(crate) fn is_allowed_during_recovery(&self) -> bool {
        matches!(self, Self::Salvage | Self::Compare { .. } | Self::Move { .. } | Self::Relabel(_)) || self.is_leave()
    }

    /// Returns `true` if the command is a step in leaving the cluster. A removed node accepts only these commands.
    pub(crate) fn is_leave(&self) -> bool {
        matches!(self, Self::HandOver | Self::Leave | Self::Retire)
    }
}

/// The fields that all new networks, secrets and configs have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewObject {
    /// A random id, which the caller generates.
    pub id: ObjectId,
    /// The name, which must be unique among the objects of its kind.
    pub name: ObjectName,
    pub labels: BTreeMap<String, String>,
}

/// The result of an accepted command. The change is durable once the resulting actions have been carried out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Receipt {
    /// A service was created or updated.
    Service {
        id: ServiceId,
        /// The new version.
        version: u64,
    },
    /// The command has no result.
    Done,
}
