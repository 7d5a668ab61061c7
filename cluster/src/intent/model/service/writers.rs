//! Determines how a service's data is protected from a second writer.
//!
//! See `docs/internals/rollouts.md#single-writer-moves`.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::container::{Mount, MountSource, VolumeName};
use super::{Mode, PARTITION_LABEL, ServiceSpec, TaskSpec};
use crate::intent::model::update::UpdateOrder;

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

/// The directories of a host that hold no lasting data.
pub const VOLATILE: [&str; 5] = ["/dev", "/proc", "/run", "/sys", "/var/run"];

impl Mount {
    /// Returns the source of a bind mount to which a task can write data.
    pub fn written_path(&self) -> Option<&str> {
        let (MountSource::Bind(path) | MountSource::BindSlave(path)) = &self.source else { return None };
        (!self.read_only && !path.ends_with(".sock")).then_some(path.as_str())
    }
}

impl TaskSpec {
    /// Returns the storage that the task can write to.
    pub(crate) fn written_storage(&self) -> Vec<Storage> {
        let mut written = Vec::new();
        for mount in self.container.mounts.iter().filter(|mount| !mount.read_only) {
            if let Some(path) = mount.written_path() {
                written.push(Storage::Path(path.trim_end_matches('/').into()));
            } else if let MountSource::Volume { name: Some(name), .. } = &mount.source {
                written.push(match self.container.volume_options.get(name) {
                    Some(share) => Storage::Path(share.device.trim_end_matches('/').into()),
                    None => Storage::Volume(name.clone()),
                });
            }
        }
        written
    }

    /// Returns the paths on its host in which the task can keep data. Other nodes have that data only if the operator
    /// has mounted a network file system there, which shoal cannot see.
    pub fn written_host_paths(&self) -> BTreeSet<String> {
        let mut paths = BTreeSet::new();
        for storage in self.written_storage() {
            let Storage::Path(path) = storage else { continue };
            // The list has no trailing slashes.
            let path = if path.is_empty() { String::from("/") } else { path };

            // Shares on a server have devices such as `:/export` and `//server/share`.
            let is_on_host = path.starts_with('/') && !path.starts_with("//");
            let mut below_volatile = VOLATILE.iter().filter_map(|directory| path.strip_prefix(directory));
            if is_on_host && !below_volatile.any(|rest| rest.is_empty() || rest.starts_with('/')) {
                paths.insert(path);
            }
        }
        paths
    }

    /// Returns `true` if a template in a volume's name or options may give each task other data.
    fn may_vary(&self, volume: &VolumeName) -> bool {
        let share = self.container.volume_options.get(volume);
        let of_share = share.into_iter().flat_map(|share| [&share.device, &share.options]);
        let of_plugin = self.container.driver_of(volume).into_iter().flat_map(|driver| driver.options.values());
        self.container.varying_template(volume).is_some() || of_share.chain(of_plugin).any(|text| text.contains("{{"))
    }

    /// Returns the first mounted volume whose data is outside the cluster, on a share or with a plugin.
    pub fn external_volume(&self) -> Option<&VolumeName> {
        let container = &self.container;
        container
            .named_volumes()
            .find(|name| container.volume_options.contains_key(*name) || container.driver_of(name).is_some())
    }

    /// Returns `true` if a mount is a writable volume whose data other nodes can also mount.
    ///
    /// This includes the volumes of all plugins, because intent does not record their scope.
    pub fn is_writable_share(&self, mount: &Mount) -> bool {
        let MountSource::Volume { name: Some(name), .. } = &mount.source else { return false };
        let container = &self.container;
        !mount.read_only && (container.volume_options.contains_key(name) || container.driver_of(name).is_some())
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

    /// Returns `true` if the service stops a task before it starts the task's replacement.
    pub fn stops_first(&self) -> bool {
        self.update.order == UpdateOrder::StopFirst && !self.mode.is_global()
    }

    /// Returns what a node needs in order to keep a task with this spec, if the task must not run twice.
    pub fn needs(&self, task: &TaskSpec) -> Option<Needs> {
        if self.is_fenced() {
            return Some(Needs::Majority);
        }
        (self.has_lease(task) && self.has_exclusive_share(task)).then_some(Needs::NoRival)
    }

    /// Returns `true` if tasks with this spec stop when their daemon is silent.
    ///
    /// This is the default for tasks that write to a share, even for several replicas, because scaling down to one
    /// replica restarts no task. Either value of [`PARTITION_LABEL`] overrides it.
    pub fn has_lease(&self, task: &TaskSpec) -> bool {
        let writes_to_share = task.container.mounts.iter().any(|mount| task.is_writable_share(mount));
        self.is_fenced() || (writes_to_share && self.stops_first() && !self.labels.contains_key(PARTITION_LABEL))
    }

    /// Returns `true` if a task writes to a share that is not common to several replicas.
    pub(crate) fn has_exclusive_share(&self, task: &TaskSpec) -> bool {
        let has_replicas = self.mode == Mode::Replicated && self.replicas > 1;
        let mut shares = task.container.mounts.iter().filter(|mount| task.is_writable_share(mount));
        shares.any(|mount| match &mount.source {
            MountSource::Volume { name: Some(name), .. } if has_replicas => task.may_vary(name),
            _ => true,
        })
    }
}
