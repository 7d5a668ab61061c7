//! Commands of operators.

use alloc::collections::BTreeMap;
use alloc::string::String;

use super::TrustCommand;
use crate::id::{NodeId, ObjectId, ServiceId};
use crate::intent::model::node::NodeSpec;
use crate::intent::model::object::{DataKind, NetworkSpec, ObjectName};
use crate::intent::model::service::ServiceSpec;
use crate::intent::model::service::container::VolumeName;
use crate::intent::model::verbatim::Verbatim;
use crate::signer::vault::Plain;

/// A command of an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Create a service.
    CreateService(ServiceSpec),
    /// Replace a service's spec.
    UpdateService {
        /// The service.
        id: ServiceId,
        /// The index of the service that the new spec was made from.
        version: u64,
        /// The new spec; the name must stay.
        spec: ServiceSpec,
    },
    /// Write an earlier version of a service again.
    RollbackService {
        /// The service.
        id: ServiceId,
        /// The index of the service that the caller saw last.
        version: u64,
        /// The version to go back to; the one before the present if absent.
        to: Option<u64>,
    },
    /// Remove a service and its tasks.
    RemoveService(ServiceId),
    /// Replace the spec of a node.
    UpdateNode {
        /// The node, which must be a member.
        node: NodeId,
        /// The index of what the new spec was made from; 0 if the node has no spec yet.
        version: u64,
        /// The new spec.
        spec: NodeSpec,
    },
    /// Remove another node for good.
    RemoveNode {
        /// The node.
        node: NodeId,
        /// Whether to do so though it is up.
        force: bool,
    },
    /// Record that a volume lives on this node, which then creates it.
    ClaimVolume(VolumeName),
    /// Record that a volume lives on this node, whoever claimed it. Nothing of its contents is moved.
    PlaceVolume {
        /// The volume.
        name: VolumeName,
        /// The node, which must be a member.
        node: NodeId,
    },
    /// Remove the record of where a volume lives: the volume was removed, or its node is given up.
    ReleaseVolume(VolumeName),
    /// Create a network.
    CreateNetwork {
        /// Its id, name and labels.
        new: NewObject,
        /// The network's spec.
        spec: NetworkSpec,
    },
    /// Remove a network that no service is on.
    RemoveNetwork(ObjectId),
    /// Create a secret or config.
    CreateData {
        /// Whether it is a secret or a config.
        kind: DataKind,
        /// Its id, name and labels.
        new: NewObject,
        /// Its bytes.
        plain: Plain,
    },
    /// Give a secret or config other bytes, and replace the tasks that have it, unless they take a signal.
    UpdateData {
        /// Whether it is a secret or a config.
        kind: DataKind,
        /// The secret or config.
        id: ObjectId,
        /// The new bytes.
        plain: Plain,
    },
    /// Change who is trusted.
    Trust(TrustCommand),
    /// Replace the labels of a secret or config; nothing else of it can be changed.
    LabelData {
        /// Whether it is a secret or a config.
        kind: DataKind,
        /// The secret or config.
        id: ObjectId,
        /// The index of the object that the caller saw last.
        version: u64,
        /// The new labels.
        labels: BTreeMap<String, String>,
    },
    /// Remove a secret or config that no service uses.
    RemoveData {
        /// Whether it is a secret or a config.
        kind: DataKind,
        /// The secret or config.
        id: ObjectId,
    },
    /// Say how a volume is mounted that is on no node, or forget it.
    WriteShare {
        /// The volume.
        name: VolumeName,
        /// Its options; none to forget it.
        options: Option<crate::intent::model::service::container::VolumeOptions>,
    },
    /// Replace what operators wrote on the shoal as a whole.
    UpdateSettings {
        /// The index of the settings that the caller saw last.
        version: u64,
        /// The new fields.
        verbatim: Verbatim,
    },
    /// Keep the format in force where it is, so that nodes can go back to the release before, or let it rise again.
    HoldFormat(bool),
    /// Announce that this node will leave: its tasks move to other nodes, which start the new ones first.
    /// [`Command::Leave`] follows once none is left, or when that takes too long.
    HandOver,
    /// Leave the shoal: this node's tasks no longer count, and other nodes start replacements at once. The caller
    /// stops this node afterwards, and may start it again.
    Leave,
    /// Leave as by [`Self::Leave`], for good: this node is never let in again, and another may take its name.
    Retire,
    /// Ask members that last said otherwise than this node, or nothing, what they know now: whether all agree is seen
    /// in the views once they have answered.
    Compare {
        /// So many of them at most, and never more than a hundred.
        most: usize,
    },
    /// Tell all that this node's host has another address.
    Move {
        /// The one that it has no more.
        from: core::net::IpAddr,
        /// The one in its place.
        to: core::net::IpAddr,
    },
}

impl Command {
    /// Returns `true` if workers accept it, too: it concerns that node alone.
    pub(crate) fn is_allowed_on_workers(&self) -> bool {
        matches!(self, Self::ClaimVolume(_) | Self::ReleaseVolume(_) | Self::Compare { .. } | Self::Move { .. })
            || self.is_leave()
    }

    /// Returns `true` if a node that was removed accepts it, too.
    pub(crate) fn is_leave(&self) -> bool {
        matches!(self, Self::HandOver | Self::Leave | Self::Retire)
    }
}

/// What every new network, secret and config has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewObject {
    /// Its id, a random one that the caller draws.
    pub id: ObjectId,
    /// Its name, which no other object of its kind may have.
    pub name: ObjectName,
    /// Labels of the operator.
    pub labels: BTreeMap<String, String>,
}

/// The operator's command was accepted; it is durable once the actions that came with it are carried out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Receipt {
    /// A service was created or updated.
    Service {
        /// The service.
        id: ServiceId,
        /// The new version.
        version: u64,
    },
    /// Done, with nothing to return.
    Done,
}
