//! Keeps the anonymous volumes of slots, and tells which of them have changed.
//!
//! Such a volume is a named volume with a [`Record`] next to its metadata. A changed volume is data, and stays until a
//! user removes it. An unchanged volume has its name only while a task mounts it. It is then *detached*: it moves to
//! `.tasks/TASK/NAME` and is removed with that task. The next task therefore gets the files of its own image.
//! A detached volume to which its task has written is kept as an old copy.

mod fingerprint;
pub mod inheritance;
pub mod recovery;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use shoal_cluster::intent::model::service::anonymous;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::{TaskId, Views};
use shoal_sys::file;
use tokio::sync::watch;

use self::fingerprint::Fingerprint;
use super::copies::CopyState;
use super::gates::Gates;
use super::{DATA, VolumeError, Volumes};

/// The label of a slot's volume. Release 0.5.0 would prune a volume with Docker's label even while a task mounts it.
pub const SLOT_VOLUME_LABEL: &str = "shoal.slot-volume";
/// The file with a volume's [`Record`].
const RECORD: &str = "contents";

/// The state of this node's anonymous volumes that is kept in memory.
#[derive(Debug, Default)]
pub struct SlotVolumes {
    /// A caller closes the gate of a volume before it opens, seals, reviews or closes that volume.
    pub(crate) turns: Gates,
    /// The live tasks of each volume. The last task mounts the volume, and the others have detached directories.
    tasks: Mutex<BTreeMap<VolumeName, Vec<TaskId>>>,
    changed: watch::Sender<BTreeSet<VolumeName>>,
}

/// What is known about a volume's contents. A volume without a readable record has changed, unless it is empty.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Record {
    /// No process has had access to the volume, so it can only have files of the image.
    Unfilled,
    /// The files that the volume had when its task started.
    Filled(Fingerprint),
    Changed,
}

/// The result of an attempt to get a volume ready for a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Readiness {
    Ready,
    /// An earlier task of the slot must exit first.
    InUse,
}

impl SlotVolumes {
    /// Follows the changed volumes, without the outdated copies.
    pub fn watch_changed(&self) -> watch::Receiver<BTreeSet<VolumeName>> {
        self.changed.subscribe()
    }

    /// Returns the volumes that a live task has opened, including those that have been detached since.
    pub(crate) fn of_task(&self, task: TaskId) -> BTreeSet<VolumeName> {
        let all = self.tasks.lock();
        all.iter().filter(|(_, tasks)| tasks.contains(&task)).map(|(name, _)| name.clone()).collect()
    }

    /// Returns `true` if a task mounts a volume, and no change has been found yet.
    pub(crate) fn is_unchanged(&self, name: &VolumeName) -> bool {
        self.mounted_by(name).is_some() && !self.changed.borrow().contains(name)
    }

    fn mounted_by(&self, name: &VolumeName) -> Option<TaskId> {
        self.tasks.lock().get(name)?.last().copied()
    }

    fn publish(&self, name: &VolumeName, is_changed: bool) {
        self.changed.send_if_modified(|names| if is_changed { names.insert(name.clone()) } else { names.remove(name) });
    }
}

impl Volumes {
    /// Gives a slot's volume to a task that is about to be created. [`Self::close_anonymous`] must follow.
    pub(crate) fn open_anonymous(
        &self,
        name: &VolumeName,
        task: TaskId,
        labels: &BTreeMap<String, String>,
        views: &Views,
    ) -> Result<Readiness, VolumeError> {
        let predecessor = self.anonymous.mounted_by(name);
        if predecessor == Some(task) {
            return Ok(Readiness::Ready);
        }

        let is_claimed = views.volumes.contains_key(name);
        if predecessor.is_none() && !is_claimed {
            self.set_aside(name, views)?;
        }

        if self.find(name).is_some() {
            // The predecessor's container may not have mounted the directory yet.
            if predecessor.is_some() && self.record(name) == Some(Record::Unfilled) {
                return Ok(Readiness::InUse);
            }

            let is_changed = self.review_anonymous(name, views);
            match predecessor {
                Some(predecessor) if is_changed || !self.detach(name, predecessor)? => {
                    // The core stops a predecessor only for a changed volume.
                    self.mark_changed(name);
                    return Ok(Readiness::InUse);
                }
                None if !is_changed && self.references.count(name) == 0 => self.remove(name)?,
                Some(_) | None => {}
            }
        }

        // The task is recorded before anything else can fail, so that closing gives a predecessor its volume back.
        self.anonymous.tasks.lock().entry(name.clone()).or_default().push(task);
        if self.find(name).is_none() {
            self.ensure(name, labels)?;
            self.write_record(name, if is_claimed { &Record::Changed } else { &Record::Unfilled })?;
            self.refresh_changed(name);
        }
        self.outdate_heirs(name)?;
        Ok(Readiness::Ready)
    }

    /// Records the files with which the runtime has filled a new volume. The task must not start if this fails.
    pub(crate) fn seal_anonymous(&self, name: &VolumeName) -> Result<(), VolumeError> {
        if self.record(name) != Some(Record::Unfilled) {
            return Ok(());
        }
        let record = Fingerprint::of(&self.path(name.as_str())).map_or(Record::Changed, Record::Filled);

        // An import may have replaced the contents in the meantime.
        let _one_at_a_time = self.changes.lock();
        if self.record(name) == Some(Record::Unfilled) { self.write_record(name, &record) } else { Ok(()) }
    }

    /// Compares a volume with its record, and publishes a change. Returns `true` if the volume has changed.
    pub(crate) fn review_anonymous(&self, name: &VolumeName, views: &Views) -> bool {
        let data = self.path(name.as_str());
        if matches!(data.try_exists(), Ok(false)) {
            self.anonymous.publish(name, false);
            return false;
        }

        let is_reported = self.anonymous.changed.borrow().contains(name);
        let is_changed = is_reported || views.volumes.contains_key(name) || has_changed(file::parent(&data));
        if is_changed && !is_reported {
            self.mark_changed(name);
        }
        is_changed
    }

    /// Reviews a volume whose task has exited or has failed to start, and detaches the volume if it is unchanged.
    pub(crate) fn close_anonymous(&self, name: &VolumeName, task: TaskId, views: &Views) -> Result<(), VolumeError> {
        if self.anonymous.mounted_by(name) != Some(task) {
            if let Some(tasks) = self.anonymous.tasks.lock().get_mut(name) {
                tasks.retain(|other| *other != task);
            }
            return self.keep_if_changed(&self.detached_path(name, task), name);
        }

        let is_changed = self.review_anonymous(name, views);
        let mut tasks = self.anonymous.tasks.lock().remove(name).unwrap_or_default();
        tasks.pop();
        let predecessor = tasks.last().copied();

        let vacated = if !is_changed {
            // A full disk has no room for the directory of the task, and the volume has only files of the image.
            self.detach(name, task).map(drop).or_else(|_| self.remove(name))
        } else if predecessor.is_some_and(|predecessor| is_running(views, predecessor)) {
            self.displace(name)
        } else {
            Ok(())
        };

        // After a failed update the predecessor continues, so its later writes must belong to the slot again.
        if let Some(predecessor) = predecessor
            && !self.directory.join(name.as_str()).exists()
        {
            self.reattach(name, predecessor)?;
            self.anonymous.tasks.lock().insert(name.clone(), tasks);
            self.review_anonymous(name, views);
        }
        vacated
    }

    /// Keeps the changed volumes in the directory of a task as old copies. The directory must stay if this fails.
    pub(super) fn keep_changed_in(&self, directory: &Path) -> Result<(), VolumeError> {
        let failed = |source| VolumeError::Io { doing: "read", name: format!("at {}", directory.display()), source };
        let entries = match fs::read_dir(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries.map_err(failed)?,
        };

        for entry in entries {
            let entry = entry.map_err(failed)?;
            if let Ok(name) = VolumeName::new(&entry.file_name().to_string_lossy())
                && anonymous::owner(&name).is_some()
            {
                self.keep_if_changed(&entry.path(), &name)?;
            }
        }
        Ok(())
    }

    /// Keeps the detached volume at `top` as an old copy, if it exists and its task has written to it.
    fn keep_if_changed(&self, top: &Path, name: &VolumeName) -> Result<(), VolumeError> {
        if !has_changed(top) {
            return Ok(());
        }
        let _one_at_a_time = self.changes.lock();
        self.keep_as_copy(top, name, |_| true)
    }

    /// Keeps a slot's volume as an old copy, so that the directory of a task can take its name.
    fn displace(&self, name: &VolumeName) -> Result<(), VolumeError> {
        let _one_at_a_time = self.changes.lock();
        let _reserved = self.references.reserve(name)?;
        let kept = self.keep_as_copy(&self.directory.join(name.as_str()), name, |_| true);
        self.refresh_changed(name);
        kept
    }

    /// Records that a volume is about to get contents that no image has put there.
    pub(super) fn record_import(&self, name: &VolumeName) -> Result<(), VolumeError> {
        let _one_at_a_time = self.changes.lock();
        if anonymous::owner(name).is_some() { self.write_record(name, &Record::Changed) } else { Ok(()) }
    }

    /// Updates the set of changed volumes after a volume was created, replaced, renamed or removed.
    pub(super) fn refresh_changed(&self, name: &VolumeName) {
        if anonymous::owner(name).is_none() {
            return;
        }

        let is_current = self.find(name).is_some() && self.copy_state(name) != CopyState::Outdated;
        let is_changed = self.record(name).map_or_else(|| self.has_contents(name), |record| record == Record::Changed);
        self.anonymous.publish(name, is_current && is_changed);
    }

    fn mark_changed(&self, name: &VolumeName) {
        // The change is published first, because the claim must not wait for this disk.
        self.anonymous.publish(name, self.copy_state(name) != CopyState::Outdated);

        let _one_at_a_time = self.changes.lock();
        if self.record(name) != Some(Record::Changed)
            && let Err(error) = self.write_record(name, &Record::Changed)
        {
            // Even a full disk can remove a file, and a volume with contents but no record counts as changed.
            let is_removed = file::remove(&self.record_path(name)).is_ok();
            tracing::warn!(%error, is_removed, "cannot update the record of a changed anonymous volume");
        }
    }

    /// Moves an unchanged volume to the directory of a task. Existing mounts keep working. Returns `false` if the
    /// volume must stay, because a standalone container refers to it or an import has begun.
    fn detach(&self, name: &VolumeName, task: TaskId) -> Result<bool, VolumeError> {
        let _one_at_a_time = self.changes.lock();
        let Ok(_reserved) = self.references.reserve(name) else { return Ok(false) };
        if self.record(name) == Some(Record::Changed) {
            return Ok(false);
        }

        let detached = self.detached_path(name, task);
        let rename = || -> io::Result<()> {
            fs::create_dir_all(file::parent(&detached))?;
            fs::rename(self.directory.join(name.as_str()), &detached)
        };
        rename().map_err(|source| VolumeError::Io { doing: "rename", name: name.to_string(), source })?;
        Ok(true)
    }

    fn reattach(&self, name: &VolumeName, task: TaskId) -> Result<(), VolumeError> {
        let _one_at_a_time = self.changes.lock();
        let renamed = file::rename(&self.detached_path(name, task), &self.directory.join(name.as_str()));
        renamed.map_err(|source| VolumeError::Io { doing: "rename", name: name.to_string(), source })
    }

    fn detached_path(&self, name: &VolumeName, task: TaskId) -> PathBuf {
        self.directory.join(super::ANONYMOUS).join(task.to_string()).join(name.as_str())
    }

    fn record_path(&self, name: &VolumeName) -> PathBuf {
        self.directory.join(name.as_str()).join(RECORD)
    }

    fn record(&self, name: &VolumeName) -> Option<Record> {
        read_record(&self.record_path(name))
    }

    fn write_record(&self, name: &VolumeName, record: &Record) -> Result<(), VolumeError> {
        let write = || file::replace(&self.record_path(name), &serde_json::to_vec(record)?, file::PUBLIC_MODE);
        write().map(drop).map_err(|source| VolumeError::Io { doing: "record", name: name.to_string(), source })
    }
}

fn read_record(path: &Path) -> Option<Record> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

/// Compares the volume in the directory `top` with its record.
fn has_changed(top: &Path) -> bool {
    let data = top.join(DATA);
    match read_record(&top.join(RECORD)) {
        Some(Record::Unfilled) => false,
        Some(Record::Filled(fingerprint)) => !fingerprint.matches(&data),
        Some(Record::Changed) => true,
        None => super::has_entries(&data),
    }
}

/// Returns `false` for a task that is being stopped, because its successor then has the slot's current data.
fn is_running(views: &Views, id: TaskId) -> bool {
    views.tasks.iter().any(|task| task.report.id == id && task.report.state == TaskState::Running)
}
