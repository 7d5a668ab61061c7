//! The errors of operator commands.

use alloc::string::String;

use super::{TrustError, VersionError};
use crate::id::{NodeId, ServiceId};
use crate::intent::model::node::NodeSpecError;
use crate::intent::model::object::ObjectName;
use crate::intent::model::service::SpecError;
use crate::intent::model::service::container::VolumeName;
use crate::knowledge::Doubt;
use crate::name::Name;
use crate::plan::https::HttpsError;
use crate::plan::ports::PortError;

/// The reason why a command was rejected. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// Only managers may change intent. Docker clients match on the first sentence.
    #[error(
        "This node is not a swarm manager. Worker nodes cannot change the cluster state. Run this command on a manager \
         (`shoal node ls` lists them)"
    )]
    NotManager,
    /// The command would write a format that some members cannot read.
    #[error(
        "this command needs format {needs}, but the cluster uses format {in_force}{}: run `shoal upgrade` to see \
         the status",
        until_upgraded(behind)
    )]
    FormatBehind {
        needs: u16,
        in_force: u16,
        /// The names of the nodes that do not support the format. It is empty if an operator holds the format.
        behind: String,
    },
    /// The object has fields that this release does not understand.
    #[error(
        "{name} was written by a newer release of shoal (format {needs}): change it on a node that runs that release, \
         or upgrade this node"
    )]
    FormatNewer { name: String, needs: u16 },
    #[error("name conflicts with an existing object: service {0} already exists")]
    NameTaken(Name),
    #[error("service {0} not found")]
    NoSuchService(ServiceId),
    /// The object has changed since the caller read it. Docker clients match on the end of the message.
    #[error(
        "{what} {name} has changed since version {named}: read it again and repeat the change: update out of sequence"
    )]
    OutOfSequence {
        /// The kind of object: service, node, secret or config.
        what: &'static str,
        /// The name of the object, or the id of a node.
        name: String,
        /// The index that the caller sent.
        named: u64,
    },
    #[error(transparent)]
    Trust(#[from] TrustError),
    #[error(transparent)]
    Port(#[from] PortError),
    #[error(transparent)]
    Https(#[from] HttpsError),
    #[error(transparent)]
    Version(#[from] VersionError),
    #[error(
        "service {name} does not have {}: run `shoal service history {name}` to list its versions",
        missing_version(*version)
    )]
    NotKept {
        name: Name,
        /// The requested version, or `None` for the previous version.
        version: Option<u64>,
    },
    /// The version is in the service's history, but something that it uses is no longer available.
    #[error(
        "cannot roll back service {name} to version {version}: {missing}; update the service, or choose another version"
    )]
    Gone {
        name: Name,
        version: u64,
        /// The error message that describes what is unavailable.
        missing: String,
    },
    #[error("node {0} not found")]
    NoSuchNode(NodeId),
    #[error("node {0} is up and can't be removed: stop it first, or use --force, which stops its tasks")]
    NodeIsUp(NodeId),
    #[error("node {0} was removed: its machine can rejoin as a new node with a token from `shoal join-token`")]
    NodeRemoved(NodeId),
    #[error("a node can't remove itself: run `shoal leave` to leave the cluster permanently")]
    RemovesItself,
    #[error(
        "this node was removed from its cluster: run `shoal leave` here, then start it again with --seed and a token \
         (`shoal join-token` on a manager prints both)"
    )]
    Removed,
    #[error(
        "this node's copy of the cluster state is damaged, and it is waiting for another node to send the state: \
         start the other managers, or if there are none, restore a backup or run `shoal node salvage`"
    )]
    StateDamaged,
    #[error(
        "volume {volume} already lives on node {node}: use it there, remove it first, or run `shoal volume move \
         {volume} NODE` on a manager"
    )]
    VolumeElsewhere { volume: VolumeName, node: NodeId },
    #[error(
        "volume {} is on node {} and volume {} is on node {}, so no node can run these tasks: bring them together \
         with `shoal volume move`, or give up one whose node is lost with `shoal volume rm --force`",
        .one.0, .one.1, .other.0, .other.1
    )]
    VolumesApart { one: (VolumeName, NodeId), other: (VolumeName, NodeId) },
    #[error(
        "all replicas of {service} would run on one node and write to volume {volume}, which corrupts a database: \
         name the volume {volume}-{{{{.Task.Slot}}}} to give each replica its own, or set the service label \
         shoal.writers=many if they can share it. A Compose file has the keys `name` and `deploy.labels` for that"
    )]
    SecondWriter { service: Name, volume: VolumeName },
    #[error("volume {volume} is in use by service {service}: remove the service or its mount first")]
    VolumeInUse { volume: VolumeName, service: Name },
    /// Docker clients match on this message.
    #[error("name conflicts with an existing object: {what} {name} already exists")]
    ObjectTaken {
        /// The kind of object: network, secret or config.
        what: &'static str,
        name: ObjectName,
    },
    #[error("{what} {name} not found")]
    NoSuchObject {
        what: &'static str,
        /// The name or id.
        name: String,
    },
    #[error("secret {name} is in use by the DNS zone {zone}: run `shoal cert dns rm {zone}` first")]
    SecretOfZone { name: ObjectName, zone: String },
    #[error("{what} {name} is in use by the following services: {services}; update or remove them first")]
    ObjectInUse {
        what: &'static str,
        name: ObjectName,
        /// The names of the services, separated by commas.
        services: String,
    },
    #[error("the cluster already has the maximum of {max} {what}s: remove one first")]
    TooManyObjects { what: &'static str, max: usize },
    #[error("the labels of {what} {name} are too long: shorten them")]
    TooManyLabels { what: &'static str, name: ObjectName },
    #[error("{what} {name} exceeds the limit of {bytes_max} bytes: use a volume or an image instead")]
    TooManyBytes { what: &'static str, name: ObjectName, bytes_max: usize },
    #[error(
        "no room for another {what}: secrets and configs are limited to {bytes_max} bytes in total, so remove \
         some first, or delete earlier versions with `shoal {what} destroy`"
    )]
    NoRoom { what: &'static str, bytes_max: usize },
    #[error(transparent)]
    NodeSpec(#[from] NodeSpecError),
    #[error("the mode of service {0} cannot be changed: remove the service and create it again")]
    ModeChange(Name),
    #[error("service {0} is not a scheduled job: to run it again, use `shoal service update --force {0}`")]
    NotScheduled(Name),
    #[error("service {0} has no canary to promote: run `shoal service history {0}` to see its last update")]
    NoCanary(Name),
    #[error("cannot set an expiry time, because {0}: check the clock with `timedatectl`, and try again in a minute")]
    ClockInDoubt(Doubt),
    #[error(
        "the previous run of job {0} has not ended: check it with `shoal service ps {0}`, or let new runs stop it with \
         `shoal service update --schedule-overlap replace {0}`"
    )]
    StillRunning(Name),
    #[error(
        "the reservations of service {name} would leave no room for running tasks of {displaced}: reserve less, run \
         fewer replicas, or add a node"
    )]
    TakesRoom { name: Name, displaced: String },
    #[error("renaming services is not supported: cannot rename {from} to {to}")]
    Rename { from: Name, to: Name },
    #[error(transparent)]
    Spec(#[from] SpecError),
    #[error("the cluster already has the maximum of {0} services: remove one first")]
    TooManyServices(usize),
}

/// Describes the requested version. Docker clients match on the text for the previous version.
fn missing_version(version: Option<u64>) -> String {
    version.map_or("a previous spec".into(), |version| alloc::format!("version {version} in its history"))
}

fn until_upgraded(behind: &str) -> String {
    if behind.is_empty() { String::new() } else { alloc::format!(" until these nodes run a newer release: {behind}") }
}
