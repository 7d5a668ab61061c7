//! Finds the anonymous volumes of the previous daemon's tasks.
//!
//! Releases up to 0.5.0 kept all anonymous volumes in `.tasks/TASK/NUMBER`. Those of a slot's newest task become the
//! volumes of the slot, and a link replaces each of them, because the container's spec still has that path.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use shoal_cluster::intent::model::service::anonymous;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::{ServiceId, TaskId, Views};
use shoal_sys::file;

use super::fingerprint::Fingerprint;
use super::{Record, SLOT_VOLUME_LABEL};
use crate::volumes::{About, DATA, VolumeError, Volumes};

/// A task's mount of one of its slot's volumes.
#[derive(Clone, Debug)]
pub struct SlotMount {
    /// The index in the task's mounts.
    pub number: usize,
    pub name: VolumeName,
    pub target: String,
    /// The labels that the volume gets if it is new.
    pub labels: BTreeMap<String, String>,
}

/// A task whose container the previous daemon has left behind.
#[derive(Clone, Debug)]
pub struct FoundTask {
    pub id: TaskId,
    pub slot: (ServiceId, u32),
    pub is_running: bool,
    /// When the task started if it runs, or else when it ended. A power cut erases the time of the start.
    pub since_ms: u64,
    /// The directories of the image, bottom layer first.
    pub layers: Vec<PathBuf>,
    pub mounts: Vec<SlotMount>,
}

impl Volumes {
    /// Learns which tasks mount which volumes, and publishes the changed volumes. No task may start meanwhile.
    pub(crate) fn recover_anonymous(&self, mut tasks: Vec<FoundTask>, views: &Views) {
        // A running task has the slot's current data, even if a successor has failed since it started.
        tasks.sort_by_key(|task| (task.is_running, task.since_ms));

        let mut slots = BTreeSet::new();
        for task in tasks.iter().rev() {
            if slots.insert(task.slot) {
                self.adopt_from(task);
            }
        }

        let mut users: BTreeMap<VolumeName, Vec<TaskId>> = BTreeMap::new();
        for task in tasks.iter().filter(|task| task.is_running) {
            for mount in task.mounts.iter().filter(|mount| !self.has_own_directory(task.id, mount)) {
                users.entry(mount.name.clone()).or_default().push(task.id);
            }
        }

        let names: Vec<VolumeName> = self.names().filter(|name| anonymous::owner(name).is_some()).collect();
        for name in names {
            let is_mounted = users.get(&name).into_iter().flatten().any(|task| !self.is_detached(&name, *task));
            // A user may have given a named volume such a name.
            if !self.review_anonymous(&name, views)
                && !is_mounted
                && self.about(name.as_str()).labels.contains_key(SLOT_VOLUME_LABEL)
                && let Err(error) = self.remove(&name)
            {
                tracing::debug!(%error, "cannot remove an unchanged anonymous volume");
            }
        }

        for (name, tasks) in users {
            self.restore_users(name, tasks);
        }
    }

    /// Records the running tasks of a volume. A predecessor gets its volume back if its successor has exited.
    fn restore_users(&self, name: VolumeName, mut tasks: Vec<TaskId>) {
        tasks.sort_by_key(|task| !self.is_detached(&name, *task));
        let Some(last) = tasks.last().copied() else { return };

        // The rename fails if the successor has left a changed volume.
        if !self.is_detached(&name, last) || self.reattach(&name, last).is_ok() {
            self.anonymous.tasks.lock().insert(name, tasks);
        }
    }

    fn is_detached(&self, name: &VolumeName, task: TaskId) -> bool {
        self.detached_path(name, task).exists()
    }

    fn has_own_directory(&self, task: TaskId, mount: &SlotMount) -> bool {
        self.path_of_task(&task, mount.number).symlink_metadata().is_ok_and(|metadata| metadata.is_dir())
    }

    fn adopt_from(&self, task: &FoundTask) {
        for mount in &task.mounts {
            // After a downgrade, release 0.5.0 starts tasks that ignore the slot's volume.
            let is_superseded = self
                .find(&mount.name)
                .is_some_and(|volume| !task.is_running && task.since_ms <= volume.about.created_ms);
            if !self.has_own_directory(task.id, mount) || is_superseded {
                continue;
            }
            match self.adopt_directory(task, mount) {
                Ok(()) => tracing::info!(task = %task.id, volume = %mount.name, "gave an anonymous volume to its slot"),
                Err(error) => tracing::warn!(task = %task.id, %error, "cannot give an anonymous volume to its slot"),
            }
        }
    }

    fn adopt_directory(&self, task: &FoundTask, mount: &SlotMount) -> Result<(), VolumeError> {
        let name = &mount.name;
        let failed = |source| VolumeError::Io { doing: "create", name: name.to_string(), source };
        let old = self.path_of_task(&task.id, mount.number);
        let data = self.path(name.as_str());
        if self.find(name).is_some() {
            self.displace(name)?;
        }

        let _one_at_a_time = self.changes.lock();
        fs::create_dir_all(file::parent(&data)).map_err(failed)?;
        self.write_about(name, &About::new(mount.labels.clone()))?;
        let rename = || -> io::Result<()> {
            fs::rename(&old, &data)?;
            symlink(Path::new("../..").join(name.as_str()).join(DATA), &old)?;
            self.sync_directory(name)
        };
        rename().map_err(failed)?;

        let fingerprint = Fingerprint::of_image_files(&data, &task.layers, &mount.target);
        self.write_record(name, &fingerprint.map_or(Record::Changed, Record::Filled))
    }
}
