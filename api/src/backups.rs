//! Request and response bodies of `/shoal/backups`. In all of them, a `volume` of `None` means the cluster's state.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
pub use shoal_cluster::intent::model::backups::{BackupSuccess, Retention};

use crate::status::Stored;

/// The maximum total size of a target's location, password and variables.
pub const CREDENTIALS_BYTES_MAX: usize = 16 << 10;

/// The request body of `POST /shoal/backups/targets`. It does not implement `Debug`, because it contains secrets.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AddTarget {
    pub name: String,
    /// A location in restic's notation, such as `s3:s3.example.com/backups`.
    pub repository: String,
    pub password: String,
    /// Environment variables for restic, such as the credentials of the storage.
    pub env: BTreeMap<String, String>,
    /// The same file as releases before 0.4.0 read it, with its quotes. It is tried if `env` does not open an existing
    /// repository.
    pub verbatim_env: BTreeMap<String, String>,
    /// Replaces the password and the variables of an existing target.
    pub force: bool,
}

/// The request body of `POST /shoal/backups/schedules`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AddSchedule {
    #[serde(skip)]
    pub selection: Selection,
    pub cron: String,
    pub timezone: Option<String>,
    pub keep: Retention,
    /// The longest pause. `None` means the default.
    pub pause_ms: Option<u64>,
    /// The time between two verifications, or 0 for none. `None` keeps the current setting.
    pub verify_ms: Option<u64>,
    /// For the cluster: further volumes that get no schedule from it.
    pub exclude: Vec<String>,
}

/// Selects schedules or stored backups. It travels in the query, where the audit log reads it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    /// A restore accepts several volumes, separated by commas.
    pub volume: Option<String>,
    pub target: Option<String>,
}

/// The response to a change of targets or schedules.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Changed {
    /// The schedules that the request has selected.
    pub schedules: Vec<ShownSchedule>,
    pub warnings: Vec<String>,
    pub stored: Stored,
}

/// The response to `GET /shoal/backups`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupList {
    pub targets: Vec<ShownTarget>,
    pub schedules: Vec<ShownSchedule>,
    /// The volumes that are assigned to a node and have no schedule.
    pub unscheduled: Vec<String>,
    /// The homes of host directories that services write to, and that have no schedule.
    pub unscheduled_homes: Vec<String>,
    /// Describes the data that cannot have a schedule, such as shares.
    pub unsupported: Vec<String>,
    /// The volumes of each stack that can have a schedule.
    pub stacks: BTreeMap<String, Vec<String>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShownTarget {
    pub name: String,
    /// The location without its credentials.
    pub repository: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ShownSchedule {
    pub id: String,
    pub volume: Option<String>,
    pub target: String,
    pub cron: String,
    pub timezone: Option<String>,
    pub keep: Retention,
    pub pause_ms: Option<u64>,
    pub verify_ms: Option<u64>,
    /// Whether the volume has this schedule because the cluster has one.
    pub follows_cluster: bool,
    /// The node that runs the next backup.
    pub node: Option<String>,
    pub state: BackupState,
    pub last_success: Option<BackupSuccess>,
    /// The time of the next run, in milliseconds since the Unix epoch.
    pub next_ms: Option<u64>,
    /// The reason why the last run has failed.
    pub error: Option<String>,
    /// The reason why old backups were not removed.
    pub cleanup_error: Option<String>,
    /// The reason why no node can run a backup at the moment.
    pub obstacle: Option<String>,
    /// The number of requests for an immediate backup.
    pub requests: u64,
    /// The last request whose run has ended.
    pub finished_requests: u64,
    /// The number of branches between which no operator has chosen. More than one is a problem.
    pub branches: u32,
    /// The time at which a backup was last read back completely.
    pub verified_ms: Option<u64>,
    /// The reason why the last verification has failed.
    pub verify_error: Option<String>,
}

impl ShownSchedule {
    /// Returns the most urgent thing that is wrong with the schedule or its backups.
    pub fn trouble(&self) -> Option<String> {
        let errors = [&self.obstacle, &self.error, &self.verify_error, &self.cleanup_error];
        let error = errors.into_iter().flatten().next().cloned();
        error.or_else(|| (self.branches > 1).then(|| format!("the backups have {} branches", self.branches)))
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BackupState {
    Ok,
    Running,
    Failed,
    Overdue,
    /// The first backup has not started yet.
    #[default]
    #[serde(other)]
    Pending,
}

impl BackupState {
    pub fn word(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Running => "running",
            Self::Failed => "failed",
            Self::Overdue => "overdue",
            Self::Pending => "pending",
        }
    }
}

/// One complete backup in the response to `GET /shoal/backups/snapshots`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ShownSnapshot {
    pub id: String,
    pub target: String,
    /// In milliseconds since the Unix epoch.
    pub time_ms: u64,
    pub bytes: u64,
    /// The name of the node that made the backup.
    pub node: String,
    /// Identifies the cluster that made the backup.
    pub cluster: String,
    pub is_own_cluster: bool,
    pub branch: String,
    /// Whether this is the newest backup of a branch that no operator has rejected.
    pub is_newest: bool,
    /// Whether the retention in the request would remove this backup after the next backup.
    pub would_expire: bool,
    /// The number of files in the repository that could not be read, so that the list may lack backups.
    pub unreadable_files: usize,
    /// In the first backup of each target: the IDs of some snapshots that lack their archive or their manifest.
    pub unpaired: Vec<String>,
}

/// One element of the response to `POST /shoal/backups/verify`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Verified {
    pub target: String,
    /// The backups that were read completely.
    pub snapshots: Vec<String>,
    pub bytes: u64,
    pub error: Option<String>,
}

/// The request and the response body of `POST /shoal/backups/choose`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Choose {
    /// A prefix of the ID of a backup in the branch. The default is the schedule's last backup.
    pub snapshot: Option<String>,
}

/// The request body of `POST /shoal/backups/restore`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Restore {
    #[serde(skip)]
    pub selection: Selection,
    /// A prefix of a snapshot's ID. The default is the newest backup.
    pub snapshot: Option<String>,
    /// The name or ID of the node that receives a volume.
    pub node: Option<String>,
    /// Restores a volume under another name.
    pub name: Option<String>,
    /// Allows data to be replaced.
    pub force: bool,
    /// Also creates the services whose volumes have no backup.
    pub empty_volumes: bool,
    /// Leaves out everything that would touch the original cluster's storage, domains or alert receivers.
    pub drill: bool,
    /// Restores only these services, and the objects that they need.
    pub services: Vec<String>,
    /// Restores only these stacks, and the objects that they need.
    pub stacks: Vec<String>,
    /// Only reports the plan. It selects the route `restore-plan`.
    #[serde(skip)]
    pub is_dry_run: bool,
}

/// One line of the response to `POST /shoal/backups/restore`. The last line is `Done` or `Failed`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestoreEvent {
    Progress(String),
    Warning(String),
    Failed(String),
    /// Names the services that should start now.
    Done(Vec<String>),
}

/// Names the contents of a backup in a sentence.
pub fn subject(volume: Option<&str>) -> String {
    volume.map_or_else(|| "the cluster state".to_owned(), |name| format!("volume {name}"))
}

/// Returns the periods for which backups are kept, each with its number of backups.
pub fn periods(keep: Retention) -> impl Iterator<Item = (&'static str, u32)> {
    let counts = [keep.last, keep.hourly, keep.daily, keep.weekly, keep.monthly, keep.yearly];
    ["last", "hourly", "daily", "weekly", "monthly", "yearly"].into_iter().zip(counts).filter(|(_, count)| *count > 0)
}
