//! Applies the node's limits to the archive, and to the older log files of running tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, io};

use shoal_cluster::TaskId;
use shoal_cluster::reports::task::TaskState;
use shoal_containers::LogLimits;
use shoal_containers::log::FILES_MAX;
use shoal_containers::log::stored::{self, Segment};
use shoal_sys::file;

use super::{ArchivedTask, Entry, LogArchive, TASKS_MAX};
use crate::retention::Candidate;

/// The disk blocks of a task's directory, its record and the end of its log.
const TASK_BYTES_MIN: u64 = 12 << 10;
/// Two failures of a slot belong to one crash loop if at most this many milliseconds lie between them.
const CRASH_LOOP_GAP_MS: u64 = 60 * 60 * 1_000;

/// The log of a container whose service sets no limits of its own.
pub(crate) struct LiveLog {
    pub(crate) task: TaskId,
    pub(crate) service_name: String,
    pub(crate) directory: PathBuf,
}

impl LiveLog {
    /// Returns `true` if the node's limits apply to a file. A container always keeps its newest files.
    pub(crate) fn is_limited(file: &Segment) -> bool {
        file.number >= LogLimits::default().files_max
    }
}

enum Deletion {
    /// The record of an archived task, with its remaining files.
    Task(TaskId),
    /// The oldest file of an archived task.
    ArchivedFile(TaskId),
    /// The oldest file in a container's directory. Its name changes with each rotation.
    LiveFile(PathBuf),
}

impl LogArchive {
    /// Returns the limits for a task whose service sets none. The shim enforces them even while no daemon runs.
    pub(crate) fn task_limits(&self) -> LogLimits {
        let default = LogLimits::default();
        let files = u32::try_from(self.retention.bytes_max / default.file_bytes_max).unwrap_or(FILES_MAX);
        LogLimits { files_max: files.clamp(default.files_max, FILES_MAX), ..default }
    }

    /// Returns `true` if a task that is not archived yet has failed, and does not continue a crash loop.
    pub(super) fn is_first_failure(&self, task: &ArchivedTask) -> bool {
        let entries = self.entries.lock();
        let continues_loop = entries.values().map(|entry| &entry.task).any(|earlier| {
            (earlier.service, earlier.slot) == (task.service, task.slot)
                && earlier.outcome.state == TaskState::Failed
                && task.outcome.since_ms.saturating_sub(earlier.outcome.since_ms) <= CRASH_LOOP_GAP_MS
        });
        task.outcome.state == TaskState::Failed && !continues_loop
    }

    /// Deletes everything that exceeds the limits. Without `now`, only the size is limited. This blocks.
    pub(crate) fn sweep(&self, live: &[LiveLog], now: Option<SystemTime>) {
        let mut candidates = self.archived_candidates();
        for log in live {
            let is_archived = self.entries.lock().contains_key(&log.task);
            for segment in stored::files(&log.directory).into_iter().filter(LiveLog::is_limited) {
                let deletion = Deletion::LiveFile(log.directory.clone());
                if is_archived {
                    // This second link would keep the space in use after the archive has deleted the file.
                    self.delete(&deletion);
                } else {
                    candidates.push(file_candidate(deletion, &log.service_name, &segment));
                }
            }
        }

        let spare_bytes = stored::spare_bytes(file::parent(&self.directory));
        for deletion in self.retention.surplus(candidates, now, spare_bytes) {
            self.delete(&deletion);
        }
    }

    fn archived_candidates(&self) -> Vec<Candidate<Deletion>> {
        let mut entries: Vec<Arc<Entry>> = self.entries.lock().values().cloned().collect();
        entries.sort_by_key(|entry| entry.task.outcome.since_ms);
        let important = important_tasks(&entries);
        // With this charge, the limit on the size also limits the number of tasks.
        let charge_min = self.retention.bytes_max.div_ceil(TASKS_MAX as u64);

        let mut candidates = Vec::new();
        for entry in entries {
            let task = &entry.task;
            let mut last_bytes = 0;
            if let Some((last, older)) = entry.files.split_last() {
                last_bytes = last.bytes;
                for segment in older {
                    candidates.push(file_candidate(Deletion::ArchivedFile(task.id), &task.service_name, segment));
                }
            }
            candidates.push(Candidate {
                item: Deletion::Task(task.id),
                owner: task.service_name.clone(),
                bytes: (last_bytes + TASK_BYTES_MIN).max(charge_min),
                modified: UNIX_EPOCH + Duration::from_millis(task.outcome.since_ms),
                has_priority: important.contains(&task.id),
            });
        }
        candidates
    }

    fn delete(&self, deletion: &Deletion) {
        let deleted = match deletion {
            Deletion::Task(id) => {
                self.entries.lock().remove(id);
                fs::remove_dir_all(self.directory_of(id))
            }
            Deletion::ArchivedFile(id) => {
                let oldest = self.entries.lock().get_mut(id).map(|entry| Arc::make_mut(entry).files.remove(0));
                oldest.map_or(Ok(()), |oldest| fs::remove_file(self.directory_of(id).join(oldest.name)))
            }
            Deletion::LiveFile(directory) => {
                let oldest = stored::files(directory).into_iter().find(LiveLog::is_limited);
                oldest.map_or(Ok(()), |oldest| fs::remove_file(directory.join(oldest.name)))
            }
        };

        if let Err(error) = deleted
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, "cannot delete an old log");
        }
    }
}

fn file_candidate(item: Deletion, service_name: &str, segment: &Segment) -> Candidate<Deletion> {
    Candidate {
        item,
        owner: service_name.to_owned(),
        bytes: segment.bytes,
        modified: segment.modified,
        has_priority: false,
    }
}

/// Returns the first task of each slot's latest crash loop, which is the most likely to show the cause.
fn important_tasks(entries: &[Arc<Entry>]) -> BTreeSet<TaskId> {
    let mut latest = BTreeMap::new();
    for entry in entries.iter().filter(|entry| entry.task.is_first_failure) {
        latest.insert((entry.task.service, entry.task.slot), entry.task.id);
    }
    latest.into_values().collect()
}
