//! The targets and schedules of backups, and the results that nodes record.
//!
//! See `docs/internals/storage.md#scheduled-backups`.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::edits::{self, Editable, changes_field};
use super::object::ObjectName;
use super::service::container::VolumeName;
use super::service::settings::Combiner;
use super::table::{Row, Table};
use super::volume::Identity;
use crate::crdt::Register;
use crate::id::{NodeId, ObjectId};
use crate::intent::Intent;
use crate::intent::key::{Key, Kind};
use crate::intent::trust::keyring::Wrapped;
use crate::wire::extension::{Extensible, Field, extension_field};

/// The first format in which the schedule of the cluster covers all volumes, and follows the changes of the state.
pub const FORMAT_WITH_COVERAGE: u16 = 19;

/// The records of this module. Clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Backups {
    pub targets: Table<BackupTarget>,
    pub schedules: Table<BackupSchedule>,
    pub results: Table<BackupResult>,
}

/// A location that stores backups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupTarget {
    pub name: ObjectName,
    /// The location without its credentials.
    pub location: String,
    /// The complete location, the password and the credentials of the storage.
    pub credentials: Wrapped,
}

/// Regular backups of one volume, or of the cluster's state, to one target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSchedule {
    /// Also identifies the encrypted credentials, which open only the repository of this schedule.
    pub id: ObjectId,
    pub spec: BackupSpec,
    /// The time at which the cron expression was set, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// The number of times that an operator has asked for an immediate backup.
    pub requests: u64,
    /// For the volume of a slot: the last slot of its service that is not new, or 0 if that is not recorded yet.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub known_slots: u32,
}

/// The settings of a schedule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSpec {
    pub target: ObjectName,
    /// A volume or a home. `None` for the cluster's state.
    pub volume: Option<VolumeName>,
    pub cron: String,
    /// An IANA name. The default is UTC.
    pub timezone: Option<String>,
    pub keep: Retention,
    /// The longest time for which the tasks that write to the volume may be paused. `None` means the default.
    pub pause_ms: Option<u64>,
    /// The time between two verifications. `None` means the default, and 0 means never.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub verify_ms: Option<u64>,
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub coverage: VolumeCoverage,
}

/// The relation between the schedule of the cluster and the schedules of volumes in one target.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeCoverage {
    /// For a volume: the schedule has the settings of the cluster's schedule, and ends with it or with the volume.
    pub follows_cluster: bool,
    /// For the cluster: the volumes that get no schedule from it.
    pub excluded: BTreeSet<VolumeName>,
}

/// The number of backups to keep for each period. If all numbers are 0, no backup is ever removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Retention {
    pub last: u32,
    pub hourly: u32,
    pub daily: u32,
    pub weekly: u32,
    pub monthly: u32,
    pub yearly: u32,
}

/// The runs of one schedule on one node. Times are in milliseconds since the Unix epoch, on that node's clock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupResult {
    pub schedule: ObjectId,
    pub node: NodeId,
    /// Orders the runs of all nodes without their clocks. A run gets a greater number than all runs that it knows.
    pub run: u64,
    /// The value of [`BackupSchedule::requests`] at the start of the last run that has ended.
    pub requests: u64,
    pub started_ms: u64,
    /// `None` while the last run is in progress.
    pub ended_ms: Option<u64>,
    pub success: Option<BackupSuccess>,
    /// Set if the last run that has ended saved no backup.
    pub failure: Option<BackupFailure>,
    /// Set if old backups could not be removed after the last success.
    pub cleanup_failure: Option<BackupFailure>,
    /// The last backup of the cluster's state that this node has begun to upload. A volume stores its marks itself.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub mark: Option<BackupMark>,
    /// Whether the last run has paused tasks in vain, so that it is not repeated before its next time.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub skips_retry: bool,
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub findings: Findings,
    /// Identifies the state of the cluster that the last run has tried to save.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub state_digest: Option<[u8; 16]>,
}

/// The place of a backup in the history of a repository. The data remembers the mark of its last backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupMark {
    pub branch: String,
    /// Increases along the branch.
    pub number: u64,
    /// Names the capture. It is the same in all targets and volumes that were captured together.
    pub token: String,
}

/// The state in which a node has last found the repository of a schedule.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Findings {
    /// Orders the findings of all nodes, like [`BackupResult::run`].
    pub sequence: u64,
    /// The number of branches between which no operator has chosen.
    pub branches: u32,
    /// The time of the last attempt to read a backup back.
    pub checked_ms: Option<u64>,
    /// The time of the last attempt that has succeeded.
    pub verified_ms: Option<u64>,
    /// The damage that the last attempt has found, if it has reached the storage.
    pub error: Option<String>,
}

/// A complete backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSuccess {
    pub snapshot: String,
    pub started_ms: u64,
    /// The size before deduplication and compression.
    pub bytes: u64,
    pub paused_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupFailure {
    pub error: String,
    pub in_a_row: u32,
}

impl Extensible for BackupTarget {}

impl Extensible for BackupResult {
    const EXTENSIONS: &'static [Field<Self>] = &[
        extension_field!(1, since 17, mark),
        extension_field!(2, since 17, skips_retry),
        extension_field!(3, since 17, findings),
        extension_field!(4, since 19, state_digest),
    ];
}

impl Extensible for BackupSchedule {
    const EXTENSIONS: &'static [Field<Self>] = &[
        extension_field!(1, since 17, spec.verify_ms),
        extension_field!(2, since 17, known_slots),
        extension_field!(3, since 19, spec.coverage),
        changes_field(),
    ];
}

impl Editable for BackupSchedule {
    fn combine(&mut self, other: &Self, combiner: &mut Combiner<'_>) {
        let Self { id: _, spec, since_ms, requests, known_slots } = self;
        let BackupSpec { target: _, volume: _, cron, timezone, keep, pause_ms, verify_ms, coverage } = spec;

        *requests = (*requests).max(other.requests);
        *known_slots = (*known_slots).max(other.known_slots);
        coverage.excluded.extend(other.spec.coverage.excluded.iter().cloned());
        combiner.value("follows", &mut coverage.follows_cluster, &other.spec.coverage.follows_cluster);
        combiner.value("verify", verify_ms, &other.spec.verify_ms);
        combiner.value("keep", keep, &other.spec.keep);
        combiner.value("pause", pause_ms, &other.spec.pause_ms);
        combiner.value("times", cron, &other.spec.cron);
        combiner.value("times", timezone, &other.spec.timezone);
        if *cron == other.spec.cron && *timezone == other.spec.timezone {
            *since_ms = (*since_ms).max(other.since_ms);
        }
    }

    fn identity(&self) -> Option<ObjectId> {
        Some(self.id)
    }

    fn protect_data_of(&mut self, loser: &Self) {
        self.spec.keep = self.spec.keep.union(loser.spec.keep);
    }
}

impl Retention {
    /// Returns the retention that keeps every backup which one of the two keeps.
    fn union(self, other: Self) -> Self {
        if self == Self::default() || other == Self::default() {
            return Self::default();
        }

        Self {
            last: self.last.max(other.last),
            hourly: self.hourly.max(other.hourly),
            daily: self.daily.max(other.daily),
            weekly: self.weekly.max(other.weekly),
            monthly: self.monthly.max(other.monthly),
            yearly: self.yearly.max(other.yearly),
        }
    }
}

impl Row for BackupTarget {
    const KIND: Kind = Kind::BackupTarget;

    fn name(&self) -> String {
        self.name.to_string()
    }
}

impl BackupSpec {
    /// Returns the name of the schedule's record.
    pub fn name(&self) -> String {
        format!("{}/{}", self.volume.as_ref().map_or("", VolumeName::as_str), self.target)
    }
}

impl Row for BackupSchedule {
    const KIND: Kind = Kind::BackupSchedule;

    fn name(&self) -> String {
        self.spec.name()
    }

    fn merged(register: &Register) -> Option<Self> {
        Some(edits::merge(register.versions())?.record)
    }
}

impl BackupResult {
    /// Returns the result of a node that has not run the schedule.
    pub fn empty(schedule: ObjectId, node: NodeId) -> Self {
        Self {
            schedule,
            node,
            run: 0,
            requests: 0,
            started_ms: 0,
            ended_ms: Some(0),
            success: None,
            failure: None,
            cleanup_failure: None,
            mark: None,
            skips_retry: false,
            findings: Findings::default(),
            state_digest: None,
        }
    }

    /// Returns `true` if a key names a result of this node.
    pub(crate) fn is_key_of(key: &Key, node: &NodeId) -> bool {
        key.name.split_once('.').is_some_and(|(_, named)| named == node.to_string())
    }
}

impl Row for BackupResult {
    const KIND: Kind = Kind::BackupResult;

    fn name(&self) -> String {
        format!("{}.{}", self.schedule, self.node)
    }
}

impl Intent {
    pub fn backups(&self) -> &Backups {
        &self.served.backups
    }

    /// Returns the keys of the schedules that have survived their removal only through a concurrent request for a
    /// backup. They have lost their credentials.
    pub(crate) fn half_removed_schedules(&self) -> Vec<Key> {
        let mut keys: Vec<Key> = self.backups().schedules.iter().map(Row::key).collect();
        keys.retain(|key| {
            let versions = self.versions(key);
            let mut removals = versions.iter().filter(|version| version.value.is_none());
            removals.any(|removal| {
                edits::merge::<BackupSchedule>(versions).is_some_and(|merged| merged.changes_nothing_since(removal))
            })
        });
        keys
    }

    /// Returns the identity of each volume that has a schedule.
    pub(crate) fn backed_up_volumes(&self) -> BTreeMap<VolumeName, Identity> {
        let mut identities = BTreeMap::new();
        for name in self.backups().schedules.iter().filter_map(|schedule| schedule.spec.volume.as_ref()) {
            if let Some((version, claim)) = self.claim_of(name) {
                let first = Identity { since_ms: version.stamp.wall_ms, moves: 0 };
                identities.insert(name.clone(), claim.identity.unwrap_or(first));
            }
        }
        identities
    }
}
