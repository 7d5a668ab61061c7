//! Determines how a service's data is protected from a second writer.
//!
//! See `docs/internals/rollouts.md#single-writer-moves`.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::container::{Mount, MountSource, VolumeName};
use super::mounts::{MountClass, has_template, normalised};
use super::{Mode, PARTITION_LABEL, ServiceSpec, TaskSpec};
use crate::intent::model::claims::Claims;
use crate::intent::model::home::HomeKind;
use crate::intent::model::update::UpdateOrder;

/// The service label that lets several replicas write to the same local data.
pub const WRITERS_LABEL: &str = "shoal.writers";
/// The only value of [`WRITERS_LABEL`].
pub const MANY_WRITERS: &str = "many";

/// Data that outlives the tasks that write to it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Storage {
    Volume(VolumeName),
    /// A path on the host, or the device of a share, which volumes with different names can have in common.
    Path(String),
}

/// What the node of a task that must not run twice needs in order to keep that task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Needs {
    /// The service is fenced.
    Majority,
    /// The task is the only writer of a share. It runs for as long as no other node could start it.
    NoRival,
}

impl TaskSpec {
    /// Returns the storage that the task can write to, and that other tasks can mount too.
    pub(crate) fn written_storage(&self) -> Vec<Storage> {
        let mut written = Vec::new();
        for (mount, class) in self.container.classified() {
            match class {
                MountClass::HostPath(path) => written.push(Storage::Path(normalised(path))),
                MountClass::Volume(name) if !mount.read_only => written.push(Storage::Volume(name.clone())),
                MountClass::Share(name) => written.push(match self.container.volume_options.get(name) {
                    Some(share) => Storage::Path(share.device.trim_end_matches('/').into()),
                    None => Storage::Volume(name.clone()),
                }),
                MountClass::NotData
                | MountClass::HostObject
                | MountClass::HostFiles(_)
                | MountClass::Volume(_)
                | MountClass::Anonymous => {}
            }
        }
        written
    }

    /// Returns `true` if a template in a volume's name or options may give each task other data.
    fn may_vary(&self, volume: &VolumeName) -> bool {
        let share = self.container.volume_options.get(volume);
        let of_share = share.into_iter().flat_map(|share| [&share.device, &share.options]);
        let of_plugin = self.container.driver_of(volume).into_iter().flat_map(|driver| driver.options.values());
        self.container.varying_template(volume).is_some() || of_share.chain(of_plugin).any(|text| has_template(text))
    }

    /// Returns the first mounted volume whose data is outside the cluster, on a share or with a plugin.
    pub fn external_volume(&self) -> Option<&VolumeName> {
        let container = &self.container;
        container
            .named_volumes()
            .find(|name| container.volume_options.contains_key(*name) || container.driver_of(name).is_some())
    }
}

impl ServiceSpec {
    /// Returns the name of a volume, share or host path to which both services can write.
    pub fn storage_shared_with(&self, other: &Self) -> Option<String> {
        let theirs = other.written_by_slots();
        let shared = self.written_by_slots().into_iter().find(|storage| theirs.contains(storage))?;
        Some(match shared {
            Storage::Volume(name) => format!("volume {name}"),
            Storage::Path(path) => path,
        })
    }

    /// Like [`TaskSpec::written_storage`], but also has the volume of each slot.
    fn written_by_slots(&self) -> BTreeSet<Storage> {
        let mut written = BTreeSet::new();
        for storage in self.task.written_storage() {
            if let Storage::Volume(name) = &storage
                && let Some(template) = self.task.container.varying_template(name)
            {
                written.extend((1..=self.replicas).filter_map(|slot| template.of_slot(slot)).map(Storage::Volume));
            }
            written.insert(storage);
        }
        written
    }

    /// Returns `true` if the operator has declared that the replicas may write to the same local data.
    pub fn allows_many_writers(&self) -> bool {
        self.labels.get(WRITERS_LABEL).is_some_and(|value| value == MANY_WRITERS)
    }

    /// Returns the local named volumes to which several replicas would write without [`WRITERS_LABEL`].
    pub fn volumes_with_second_writer(&self) -> Vec<&VolumeName> {
        let mut volumes = Vec::new();
        if self.mode != Mode::Replicated || self.replicas <= 1 || self.allows_many_writers() {
            return volumes;
        }

        for (mount, class) in self.task.container.classified() {
            if let MountClass::Volume(name) = class
                && mount.keeps_writes()
                && !self.task.may_vary(name)
            {
                volumes.push(name);
            }
        }
        volumes
    }

    /// Returns `true` if the service stops a task before it starts the task's replacement.
    pub fn stops_first(&self) -> bool {
        self.update.order == UpdateOrder::StopFirst && !self.mode.is_global()
    }

    /// Returns what a node needs in order to keep a task with this spec, if the task must not run twice.
    pub fn needs(&self, task: &TaskSpec, claims: Claims<'_>) -> Option<Needs> {
        if self.is_fenced() {
            return Some(Needs::Majority);
        }
        (self.has_lease(task, claims) && self.has_exclusive_share(task, claims)).then_some(Needs::NoRival)
    }

    /// Returns `true` if tasks with this spec stop when their daemon is silent.
    ///
    /// This is the default for tasks that write to a share, even for several replicas, because scaling down to one
    /// replica restarts no task. Either value of [`PARTITION_LABEL`] overrides it.
    pub fn has_lease(&self, task: &TaskSpec, claims: Claims<'_>) -> bool {
        let writes_to_share = self.shared_mounts(task, claims).next().is_some();
        self.is_fenced() || (writes_to_share && self.stops_first() && !self.labels.contains_key(PARTITION_LABEL))
    }

    /// Returns the mounts through which a task writes to data that other nodes can also mount.
    pub fn shared_mounts<'a>(&'a self, task: &'a TaskSpec, claims: Claims<'a>) -> impl Iterator<Item = &'a Mount> {
        task.container.mounts.iter().filter(move |mount| match task.container.classify(mount) {
            MountClass::Share(_) => true,
            class @ MountClass::HostPath(_) => match claims.home(self, 1, class) {
                Some((.., home)) => home.kind == HomeKind::Shared,
                // Until a node knows better, a volume with a device may be on any kind of storage.
                None => matches!(mount.source, MountSource::Volume { .. }),
            },
            MountClass::NotData
            | MountClass::HostObject
            | MountClass::HostFiles(_)
            | MountClass::Volume(_)
            | MountClass::Anonymous => false,
        })
    }

    /// Returns `true` if a task writes to a share that is not common to several replicas.
    fn has_exclusive_share(&self, task: &TaskSpec, claims: Claims<'_>) -> bool {
        let has_replicas = self.mode == Mode::Replicated && self.replicas > 1;
        self.shared_mounts(task, claims).any(|mount| match &mount.source {
            MountSource::Volume { name: Some(name), .. } if has_replicas => task.may_vary(name),
            MountSource::Bind(path) | MountSource::BindSlave(path) if has_replicas => has_template(path),
            _ => true,
        })
    }
}
