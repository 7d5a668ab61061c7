//! Keeps the logs and exit reasons of this node's ended tasks. See `docs/internals/engine.md#log-retention`.
//!
//! Each task has a directory with its log files and `task.json`. That record is written last, and contains no paths.

mod lost_record;
mod sweep;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use shoal_cluster::address::Addresses;
use shoal_cluster::id::ID_TEXT_LENGTH;
use shoal_cluster::reports::origin::Origin;
use shoal_cluster::reports::task::TaskReport;
use shoal_cluster::view::TaskView;
use shoal_cluster::{NodeId, ObjectId, ServiceId, TaskId, TaskOutcome};
use shoal_containers::log::stored::{self, Segment};
use shoal_sys::file;

pub(crate) use self::sweep::LiveLog;
use crate::retention::Retention;

/// The directory of the archive, relative to the data directory.
pub const DIRECTORY: &str = "logs";
/// The maximum number of tasks in the archive.
pub const TASKS_MAX: usize = 20_000;

const RECORD: &str = "task.json";
const RECORD_BYTES_MAX: u64 = 64 << 10;
/// The maximum size of the records in one list, which must fit into the response to a query.
const LIST_BYTES_MAX: usize = 15 << 20;

/// The record of a task that has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivedTask {
    pub id: TaskId,
    pub service: ServiceId,
    pub service_name: String,
    pub slot: u32,
    pub revision: u64,
    pub image: String,
    pub addresses: Addresses,
    pub tty: bool,
    pub outcome: TaskOutcome,
    #[serde(default)]
    pub origin: Option<Origin>,
    /// Whether the task failed, and no task of its slot had failed shortly before.
    pub is_first_failure: bool,
    /// The times of the first and the last line, or `None` if the task has no log.
    pub logged: Option<(String, String)>,
}

impl ArchivedTask {
    /// Returns the task in the form in which the views once listed it.
    pub fn view(&self, node: NodeId) -> TaskView {
        let report = TaskReport {
            id: self.id,
            service: self.service,
            slot: self.slot,
            revision: self.revision,
            addresses: self.addresses,
            state: self.outcome.state,
            stable: None,
            proven: None,
            held: false,
            since_ms: self.outcome.since_ms,
            error: self.outcome.error.clone(),
            exit_code: self.outcome.exit_code,
            origin: self.origin,
            reported_end: self.outcome.end,
            is_stand_in: false,
            stop_reason: None,
        };
        TaskView { node, report, reachable: true, desired: false }
    }
}

/// Selects archived tasks. The default selects all.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Selection {
    pub services: Option<Vec<ServiceId>>,
    pub id_prefix: Option<String>,
    /// Selects only tasks that have lines in this range.
    pub lines: Option<TimeRange>,
    /// Selects only this many of the newest tasks of each slot.
    pub per_slot: Option<u64>,
}

/// A range of times in the format of log lines. It includes `since` and excludes `until`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct TimeRange {
    pub since: Option<String>,
    pub until: Option<String>,
}

impl TimeRange {
    fn overlaps(&self, task: &ArchivedTask) -> bool {
        let Some((first, last)) = &task.logged else { return false };
        self.since.as_ref().is_none_or(|since| last >= since) && self.until.as_ref().is_none_or(|until| first < until)
    }
}

impl Selection {
    /// Returns the IDs that start with the prefix, or `None` if there are none.
    ///
    /// IDs have a fixed length, so their texts have the same order as their numbers.
    fn ids(&self) -> Option<RangeInclusive<TaskId>> {
        let prefix = self.id_prefix.as_deref().unwrap_or_default();
        let first = ObjectId::parse(&format!("{prefix:0<ID_TEXT_LENGTH$}"))?;
        // The largest text of this length needs more than 128 bits.
        let last = ObjectId::parse(&format!("{prefix:z<ID_TEXT_LENGTH$}")).map_or([u8::MAX; 16], |id| id.0);
        Some(TaskId(first.0)..=TaskId(last))
    }

    /// Checks everything except the ID.
    fn contains(&self, task: &ArchivedTask) -> bool {
        self.services.as_ref().is_none_or(|services| services.contains(&task.service))
            && self.lines.as_ref().is_none_or(|range| range.overlaps(task))
    }
}

#[derive(Clone, Debug)]
struct Entry {
    task: ArchivedTask,
    record_bytes: usize,
    /// The log files, oldest first.
    files: Vec<Segment>,
    /// Whether `task` is only a substitute for a record that cannot be read.
    is_substitute: bool,
}

impl Entry {
    fn read(directory: &Path) -> io::Result<Self> {
        let path = directory.join(RECORD);
        if fs::metadata(&path)?.len() > RECORD_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }

        let record = fs::read(path)?;
        let task: ArchivedTask = serde_json::from_slice(&record).map_err(|_| io::ErrorKind::InvalidData)?;
        if !directory.ends_with(task.id.to_string()) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(Self { task, record_bytes: record.len(), files: stored::files(directory), is_substitute: false })
    }
}

/// The archive of one node.
#[derive(Debug)]
pub struct LogArchive {
    directory: PathBuf,
    retention: Retention,
    /// The lock is never held while the disk is accessed.
    entries: Mutex<BTreeMap<TaskId, Arc<Entry>>>,
}

impl LogArchive {
    /// Reads the records. A log whose record is damaged or missing is kept like any other. This blocks.
    pub fn open(directory: PathBuf, retention: Retention) -> Self {
        let mut entries = BTreeMap::new();
        for found in fs::read_dir(&directory).into_iter().flatten().flatten() {
            let path = found.path();
            match Entry::read(&path) {
                Ok(entry) => {
                    entries.insert(entry.task.id, Arc::new(entry));
                }
                Err(error) => {
                    tracing::warn!(path = %path.display(), %error, "cannot read the record of an ended task");
                    if let Some(entry) = lost_record::substitute(&path) {
                        entries.insert(entry.task.id, Arc::new(entry));
                    } else {
                        lost_record::remove_unless_logged(&path);
                    }
                }
            }
        }
        Self { directory, retention, entries: Mutex::new(entries) }
    }

    /// Returns the directory that holds a task's log once the task has ended.
    pub(crate) fn directory_of(&self, id: &TaskId) -> PathBuf {
        self.directory.join(id.to_string())
    }

    pub(crate) fn find(&self, id: &TaskId) -> Option<ArchivedTask> {
        self.entries.lock().get(id).map(|entry| entry.task.clone())
    }

    /// Returns the selected tasks, newest first.
    pub fn list(&self, selection: &Selection) -> Vec<ArchivedTask> {
        // Clients look up the task of each log line, so a lookup by ID must not visit the other tasks.
        let Some(ids) = selection.ids() else { return Vec::new() };
        let mut entries: Vec<Arc<Entry>> = self.entries.lock().range(ids).map(|(_, entry)| Arc::clone(entry)).collect();
        entries.retain(|entry| selection.contains(&entry.task));
        entries.sort_by_key(|entry| Reverse(entry.task.outcome.since_ms));

        let mut tasks = Vec::new();
        let mut bytes = 0;
        let mut counts: BTreeMap<(ServiceId, u32), u64> = BTreeMap::new();
        for entry in entries {
            let count = counts.entry((entry.task.service, entry.task.slot)).or_default();
            if selection.per_slot.is_none_or(|limit| *count < limit) && bytes < LIST_BYTES_MAX {
                *count += 1;
                bytes += entry.record_bytes;
                tasks.push(entry.task.clone());
            }
        }
        tasks
    }

    /// Adds a task with the log in the directory `log`, unless the task is already archived. This blocks.
    pub(crate) fn add(&self, mut task: ArchivedTask, log: Option<&Path>) -> io::Result<()> {
        let id = task.id;
        let existing = self.entries.lock().get(&id).cloned();
        if existing.as_ref().is_some_and(|entry| !entry.is_substitute) {
            return Ok(());
        }

        task.is_first_failure = self.is_first_failure(&task);
        let directory = self.directory_of(&id);
        let written = write(&directory, task, log);
        if written.is_err() && existing.is_none() {
            let _ = fs::remove_dir_all(directory);
        }
        self.entries.lock().insert(id, Arc::new(written?));
        Ok(())
    }
}

/// Like the log, the record is not synced, because that would delay the replacement of the task.
fn write(directory: &Path, mut task: ArchivedTask, log: Option<&Path>) -> io::Result<Entry> {
    file::create_directory(directory)?;
    if let Some(log) = log {
        lost_record::write_label(directory, &task)?;
        stored::link(log, directory)?;
        task.logged = stored::time_range(directory)?;
    }
    fs::write(directory.join(RECORD), serde_json::to_vec(&task)?)?;
    Entry::read(directory)
}
