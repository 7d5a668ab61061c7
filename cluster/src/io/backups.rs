//! The commands for scheduled backups and for restoring a cluster.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;

use super::NewObject;
use crate::id::{NodeId, ObjectId};
use crate::intent::model::backups::{BackupResult, BackupSpec, Findings};
use crate::intent::model::contents::ContentRef;
use crate::intent::model::home::Home;
use crate::intent::model::object::{DataKind, ObjectName};
use crate::intent::model::service::ServiceSpec;
use crate::intent::model::service::container::VolumeName;
use crate::signer::vault::Plain;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupCommand {
    /// Add or replace a target.
    WriteTarget {
        name: ObjectName,
        location: String,
        credentials: Plain,
    },
    /// Remove a target and its schedules.
    RemoveTarget(ObjectName),
    /// Add or replace a schedule. A new schedule requests its first backup.
    WriteSchedule {
        spec: BackupSpec,
        credentials: Plain,
    },
    RemoveSchedule(ObjectId),
    /// Request an immediate backup.
    Run(ObjectId),
    /// Record the start or the end of a run on this node. Workers accept this command too.
    Record(BackupResult),
    /// Record what this node has found in the repository of a schedule. Workers accept this command too.
    RecordFindings(ObjectId, Findings),
    /// Raise the [`known_slots`](crate::intent::model::backups::BackupSchedule::known_slots) of a schedule.
    KnowSlots(ObjectId, u32),
    /// Keep the schedule of the cluster from giving a volume a schedule.
    Exclude(ObjectId, VolumeName),
    /// Record that a host path has its data on a node, which may belong to a lost cluster. An existing home stays.
    RestoreHome(Home, NodeId),
    /// Create a secret or config with several versions. The last version becomes the current version.
    RestoreData {
        kind: DataKind,
        new: NewObject,
        versions: Vec<Plain>,
        is_template: bool,
    },
    /// Create a service that mounts these versions of its secrets and configs.
    RestoreService {
        spec: Box<ServiceSpec>,
        contents: Vec<ContentRef>,
        /// One of the anonymous volumes that the service has had. It gets an id with which it finds them all again.
        anonymous_volume: Option<VolumeName>,
    },
}
