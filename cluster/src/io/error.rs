//! Why a command is refused.

use alloc::string::String;

use super::TrustError;
use crate::id::{NodeId, ServiceId};
use crate::intent::model::node::NodeSpecError;
use crate::intent::model::object::ObjectName;
use crate::intent::model::service::SpecError;
use crate::intent::model::service::container::VolumeName;
use crate::name::Name;
use crate::plan::ports::PortError;

/// A command was refused. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// Only managers may change intent. Clients of Docker match the first words.
    #[error(
        "This node is not a swarm manager. Workers run tasks and can't change what is wanted. Run this command on a manager \
         (`shoal node ls` shows them)"
    )]
    NotManager,
    /// The command would write a format that some members cannot read.
    #[error(
        "this takes format {needs}, and format {in_force} is in force{}: `shoal upgrade` shows how far the shoal is",
        waits_for(behind)
    )]
    FormatBehind {
        /// The format that it needs.
        needs: u16,
        /// The format in force.
        in_force: u16,
        /// The names of the nodes whose release cannot read it; empty if an operator holds the format.
        behind: String,
    },
    /// A later release wrote the object, and this one does not understand all of it.
    #[error(
        "{name} was written by a later release of shoal (format {needs}): change it on a node that runs that release, or \
         replace the binary here"
    )]
    FormatNewer {
        /// Its name.
        name: String,
        /// The format that it needs.
        needs: u16,
    },
    /// Another service has this name.
    #[error("name conflicts with an existing object: service {0} already exists")]
    NameTaken(Name),
    /// No service has this id.
    #[error("service {0} not found")]
    NoSuchService(ServiceId),
    /// The object was written since the caller saw it, or a write has arrived that it had not seen. Clients match the
    /// text's ending.
    #[error(
        "{what} {name} is no longer as it was in version {named}: read it again, and make the change from that: update out \
         of sequence"
    )]
    OutOfSequence {
        /// Its kind: service, node, secret or config.
        what: &'static str,
        /// Its name, or the id of a node.
        name: String,
        /// The index that the caller named.
        named: u64,
    },
    /// Who is trusted cannot be changed so.
    #[error(transparent)]
    Trust(#[from] TrustError),
    /// A port cannot be published.
    #[error(transparent)]
    Port(#[from] PortError),
    /// The service's history does not have this version, or is empty.
    #[error("service {name} does not have {}: see what it has with shoal service history", kept(*version))]
    NotKept {
        /// The service.
        name: Name,
        /// The version asked for; absent for the previous one.
        version: Option<u64>,
    },
    /// The service's history has this version, but something that it used is gone.
    #[error("service {name} cannot go back to version {version}: {missing}; update it, or choose another version")]
    Gone {
        /// The service.
        name: Name,
        /// The version asked for.
        version: u64,
        /// What is gone, as a sentence.
        missing: String,
    },
    /// No member has this id.
    #[error("node {0} not found")]
    NoSuchNode(NodeId),
    /// A node that is up is removed only by force.
    #[error("node {0} is up and can't be removed: stop it first, or use --force, which ends its tasks")]
    NodeIsUp(NodeId),
    /// The node was removed.
    #[error("node {0} was removed: its machine can join again as a new node, with a token (`shoal join-token`)")]
    NodeRemoved(NodeId),
    /// Nobody removes itself.
    #[error("a node can't remove itself: `shoal leave` leaves the shoal for good")]
    RemovesItself,
    /// This node was removed.
    #[error(
        "this node was removed from its shoal: type `shoal leave` here, then start it again with --seed and a token \
         (`shoal join-token` on a node of the shoal prints both)"
    )]
    Removed,
    /// The volume lives on another node.
    #[error(
        "volume {volume} lives on node {node} already: use it there, remove it first, or run on a manager: shoal volume place \
         {volume} NODE"
    )]
    VolumeElsewhere {
        /// The volume.
        volume: VolumeName,
        /// The node it lives on.
        node: NodeId,
    },
    /// The service mounts volumes of different nodes: none has them all.
    #[error(
        "volume {} lives on node {} and volume {} on node {}: no node could run these tasks, mount volumes of one node",
        .one.0, .one.1, .other.0, .other.1
    )]
    VolumesApart {
        /// One volume and the node it lives on.
        one: (VolumeName, NodeId),
        /// Another volume and its node.
        other: (VolumeName, NodeId),
    },
    /// A service mounts the volume.
    #[error("volume {volume} is in use by service {service}: remove the service, or its mount, first")]
    VolumeInUse {
        /// The volume.
        volume: VolumeName,
        /// The service.
        service: Name,
    },
    /// Another object of this kind has the name. Clients match the words.
    #[error("name conflicts with an existing object: {what} {name} already exists")]
    ObjectTaken {
        /// Its kind: network, secret or config.
        what: &'static str,
        /// Its name.
        name: ObjectName,
    },
    /// No object of this kind has this name or id.
    #[error("{what} {name} not found")]
    NoSuchObject {
        /// Its kind: network, secret or config.
        what: &'static str,
        /// Its name or id.
        name: String,
    },
    /// Services use the object.
    #[error("{what} {name} is in use by the following services: {services}; update or remove these first")]
    ObjectInUse {
        /// Its kind: network, secret or config.
        what: &'static str,
        /// Its name.
        name: ObjectName,
        /// The names of these services.
        services: String,
    },
    /// The shoal has the maximum number of objects of this kind.
    #[error("the shoal has {max} {what}s, as many as it may have: remove one first")]
    TooManyObjects {
        /// Their kind: network, secret or config.
        what: &'static str,
        /// The limit.
        max: usize,
    },
    /// The labels are too long.
    #[error("the labels of {what} {name} are too long: shorten them")]
    TooManyLabels {
        /// Its kind: network, secret or config.
        what: &'static str,
        /// Its name.
        name: ObjectName,
    },
    /// The secret or config is too long.
    #[error("{what} {name} has more than {bytes_max} bytes, the most that one may have: use a volume, or an image")]
    TooManyBytes {
        /// Its kind: network, secret or config.
        what: &'static str,
        /// Its name.
        name: ObjectName,
        /// The limit in bytes.
        bytes_max: usize,
    },
    /// All secrets and configs together would be too long.
    #[error("no room for another {what}: all of them may have {bytes_max} bytes together: remove some first")]
    NoRoom {
        /// Its kind: network, secret or config.
        what: &'static str,
        /// The limit in bytes.
        bytes_max: usize,
    },
    /// The node's spec is not valid.
    #[error(transparent)]
    NodeSpec(#[from] NodeSpecError),
    /// The mode of a service cannot be changed.
    #[error("the mode of service {0} cannot be changed: remove it and create it anew")]
    ModeChange(Name),
    /// An update may not rename.
    #[error("renaming services is not supported: {from} cannot become {to}")]
    Rename {
        /// The present name.
        from: Name,
        /// The name asked for.
        to: Name,
    },
    /// The spec is not valid.
    #[error(transparent)]
    Spec(#[from] SpecError),
    /// The shoal has the maximum number of services.
    #[error("the shoal has {0} services, as many as it may have: remove one first")]
    TooManyServices(usize),
}

/// Names the version that was asked for; clients of Docker match the text for the previous one.
fn kept(version: Option<u64>) -> String {
    version.map_or("a previous spec".into(), |version| alloc::format!("version {version} any more"))
}

fn waits_for(behind: &str) -> String {
    if behind.is_empty() { String::new() } else { alloc::format!(", until these nodes run a newer release: {behind}") }
}
