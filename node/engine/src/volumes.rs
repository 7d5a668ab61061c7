//! Manages this node's volumes: directories that outlive the tasks and containers that mount them.
//!
//! A named volume keeps its contents in `NAME/_data` and its metadata in `NAME/volume.json`. So does the
//! [anonymous volume of a slot](anonymous). The volumes that end with their task, such as those of jobs, are stored in
//! `.tasks/TASK/NUMBER`, which cannot collide because no volume name starts with a dot.
//! The anonymous volumes of a standalone container are named volumes with a random name.
//!
//! The placement of volumes on nodes is part of the intent and is not handled here. Synchronous calls block.

pub mod anonymous;
pub mod archive_end;
pub mod copies;
pub mod driver;
pub mod exchange;
pub mod gates;
pub mod holds;
pub mod host_directory;
pub mod inventory;
pub mod local;
mod mirror;
mod missing;
pub mod plugins;
pub mod references;
pub(crate) mod room;
pub mod snapshot;
pub mod staging;
pub mod users;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, RenameFlags, StatxFlags, renameat_with, statx, syncfs};
use serde::{Deserialize, Serialize};
use shoal_api::timestamp::now_ms;
use shoal_cluster::TaskId;
use shoal_cluster::intent::model::backups::BackupMark;
use shoal_cluster::intent::model::service::container::{VolumeName, VolumeOptions};
use shoal_containers::{Mount, MountSource, Runtime, remove_tree};
use shoal_sys::file;
use shoal_sys::random::random;

use self::plugins::{PluginConfig, PluginError, Plugins};

/// The subdirectory with a volume's contents.
const DATA: &str = "_data";
/// The file with a volume's metadata.
const METADATA: &str = "volume.json";
/// The temporary file through which the metadata is replaced.
const METADATA_DRAFT: &str = "volume.new";
/// The prefix of directories that are being deleted.
const DISCARDED: &str = ".removed-";
/// The directory of the volumes that end with their task.
const ANONYMOUS: &str = ".tasks";
/// The directory in which imported archives are unpacked and snapshots are kept.
const INCOMING: &str = ".incoming";
/// The directory of the records about plugins.
const PLUGINS: &str = ".plugins";
/// A larger metadata file counts as damaged.
const METADATA_BYTES_MAX: u64 = 64 * 1024;
/// The maximum number of named volumes per node.
const VOLUMES_MAX: usize = 10_000;

/// The volumes of this node.
#[derive(Debug)]
pub struct Volumes {
    directory: PathBuf,
    /// Held while a volume is created or removed, or its metadata changes.
    changes: Mutex<()>,
    /// Notified when the directory of a cluster's volume is created or found to be missing.
    review_due: tokio::sync::Notify,
    exchanges: exchange::Exchanges,
    pub anonymous: anonymous::SlotVolumes,
    pub gates: gates::Gates,
    /// A restore closes these gates, and a backup enters them to complete itself and to remove older backups.
    pub backup_gates: gates::Gates,
    pub plugins: Arc<Plugins>,
    pub references: references::References,
    /// The runtime of the standalone containers, which a snapshot pauses together with the tasks.
    pub standalone_runtime: OnceLock<Runtime>,
}

/// A named volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Volume {
    pub name: VolumeName,
    /// The directory with the volume's contents.
    pub data: PathBuf,
    pub about: About,
}

/// The metadata of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct About {
    /// The creation time by this node's clock, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    pub labels: BTreeMap<String, String>,
    /// Whether the volume is independent of any volume with the same name in the cluster.
    pub is_local: bool,
    /// The file system that a local volume mounts instead of its directory.
    pub options: Option<VolumeOptions>,
    /// The container for which this anonymous volume was created, until that container is removed.
    pub owner: Option<String>,
    /// `None` if no release that knows marks has backed up or replaced the contents.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backups: Option<Marks>,
    /// Whether the metadata could not be read, so that the other fields may be wrong. This outlasts later changes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_damaged: bool,
}

/// For each backup target, the last backup from which the contents of a volume descend. The marks are stored next to
/// the contents, so that both go back together if the disk does.
pub type Marks = BTreeMap<String, BackupMark>;

/// The key of the mark for the backups of earlier releases. No target has this name.
pub const UNMARKED: &str = "(unmarked)";

/// The key of the mark that names the branch of contents which an operator has imported. No target has this name.
pub const IMPORTED: &str = "(imported)";

/// Returns the marks of a volume that only earlier releases have backed up. Its contents descend from the backups that
/// were made since it was assigned to a node for the `moves`th time.
pub fn first_marks(moves: u64) -> Marks {
    [(UNMARKED.to_owned(), BackupMark { number: moves, ..BackupMark::default() })].into()
}

impl About {
    /// Returns the metadata of a volume that is created now.
    pub fn new(labels: BTreeMap<String, String>) -> Self {
        Self { created_ms: now_ms(), labels, ..Self::default() }
    }

    /// Returns the contents of the metadata file, unless they would be too large to be read again.
    pub fn encode(&self) -> Result<Vec<u8>, VolumeError> {
        let text = serde_json::to_vec_pretty(self).ok();
        text.filter(|text| text.len() as u64 <= METADATA_BYTES_MAX).ok_or(VolumeError::TooLarge)
    }
}

/// An error from creating, filling or removing a volume.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    /// A file system operation failed. A failed removal may already have deleted some files.
    #[error("cannot {doing} volume {name}: {source}")]
    Io {
        /// The operation, as a verb.
        doing: &'static str,
        /// The name of the volume, or a description of an anonymous volume.
        name: String,
        #[source]
        source: io::Error,
    },
    /// The node has reached its volume limit, so the volume was not created.
    #[error("this node has reached the limit of {VOLUMES_MAX} volumes: remove one with `shoal volume rm` first")]
    TooMany,
    #[error("the labels and options of a volume must not exceed {METADATA_BYTES_MAX} bytes")]
    TooLarge,
    #[error(
        "the data of volume {name} is missing (mount its disk, restore it with `shoal volume import`, or start empty \
         with `shoal volume place --force {name} {node}`)"
    )]
    Missing { name: VolumeName, node: String },
    /// The volume is in use, is on another node or has another driver. Nothing was changed.
    #[error("{0}")]
    Conflict(String),
    #[error(transparent)]
    Plugin(#[from] PluginError),
}

impl Volumes {
    /// Opens the volume directory, creating it if needed. No plugins are available.
    pub fn open(directory: PathBuf) -> io::Result<Self> {
        Self::open_with_plugins(directory, PluginConfig::default())
    }

    /// Opens the volume directory, creating it if needed.
    pub fn open_with_plugins(directory: PathBuf, config: PluginConfig) -> io::Result<Self> {
        fs::create_dir_all(directory.join(ANONYMOUS))?;
        let plugins = Arc::new(Plugins::open(&directory.join(PLUGINS), config)?);

        let volumes = Self {
            directory,
            plugins,
            changes: Mutex::default(),
            review_due: tokio::sync::Notify::new(),
            exchanges: exchange::Exchanges::default(),
            anonymous: anonymous::SlotVolumes::default(),
            gates: gates::Gates::default(),
            backup_gates: gates::Gates::default(),
            references: references::References::default(),
            standalone_runtime: OnceLock::new(),
        };
        volumes.finish_exchange()?;
        // Remove the remains of an interrupted import or export, if there are any.
        let _ = staging::remove_copies(&volumes.directory.join(INCOMING));
        volumes.remove_leftovers();
        Ok(volumes)
    }

    /// Returns the directory of all volumes. It has the same layout as Docker's.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the path of a volume's contents, whether or not the volume exists.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name).join(DATA)
    }

    /// Returns the name of the volume whose contents are at `data`, or `None` if the path is not a named volume.
    pub fn name_at(data: &Path) -> Option<VolumeName> {
        // A task of release 0.5.0 or older has a link there if its directory has become the volume of its slot.
        let is_of_task = data.ancestors().nth(2).is_some_and(|directory| directory.ends_with(ANONYMOUS));
        let link = if is_of_task { fs::read_link(data).ok() } else { None };
        let data = link.as_deref().unwrap_or(data);

        let top = data.parent().filter(|_| data.ends_with(DATA))?;
        VolumeName::new(top.file_name()?.to_str()?).ok()
    }

    /// Returns the named volumes that a container can write to, including through a bind mount of a volume's files.
    pub fn written_by(&self, mounts: &[Mount]) -> BTreeSet<VolumeName> {
        let name = |mount: &Mount| match &mount.source {
            // An adopted container may spell the data directory differently, so only the end of the path is compared.
            MountSource::Volume { directory, from: None, .. } => Self::name_at(directory),
            MountSource::Bind(path) | MountSource::BindSlave(path) => {
                VolumeName::new(path.strip_prefix(&self.directory).ok()?.iter().next()?.to_str()?).ok()
            }
            _ => None,
        };
        mounts.iter().filter(|mount| !mount.readonly).filter_map(name).collect()
    }

    /// Returns the [gates](Self::gates) that a container has to enter before it starts.
    pub fn gates_of(&self, mounts: &[Mount]) -> BTreeSet<VolumeName> {
        let mut gates = self.written_by(mounts);
        if mounts.iter().any(|mount| host_directory::written_path(mount).is_some()) {
            gates.insert(host_directory::gate());
        }
        gates
    }

    /// Returns a volume, creating it with `labels` if it does not exist. An existing volume keeps its labels.
    pub fn ensure(&self, name: &VolumeName, labels: &BTreeMap<String, String>) -> Result<Volume, VolumeError> {
        let _one_at_a_time = self.changes.lock();
        match self.find(name) {
            Some(volume) if volume.about.options.is_some() => Err(VolumeError::Conflict(format!(
                "volume {name} is a local volume with mount options, which only standalone containers can use: choose \
                 another name, or remove the volume with `shoal volume rm {name}`"
            ))),
            Some(volume) => Ok(volume),
            None => self.create(name, About::new(labels.clone())),
        }
    }

    /// Creates a volume that does not exist. The caller holds the lock for changes.
    fn create(&self, name: &VolumeName, about: About) -> Result<Volume, VolumeError> {
        if self.names().count() >= VOLUMES_MAX {
            return Err(VolumeError::TooMany);
        }

        let failed = |source| VolumeError::Io { doing: "create", name: name.to_string(), source };
        // Oversized labels must leave no directory behind.
        about.encode()?;
        let top = self.directory.join(name.as_str());
        fs::create_dir_all(&top).map_err(failed)?;
        self.write_about(name, &about)?;

        // Create the data directory last, because its presence means that the volume exists.
        fs::create_dir_all(top.join(DATA)).map_err(failed)?;
        self.sync_directory(name).map_err(failed)?;
        if !about.is_local {
            self.review_due.notify_one();
        }
        Ok(Volume { name: name.clone(), data: top.join(DATA), about })
    }

    pub fn find(&self, name: &VolumeName) -> Option<Volume> {
        let data = self.path(name.as_str());
        data.is_dir().then(|| Volume { name: name.clone(), about: self.about(name.as_str()), data })
    }

    /// Replaces the labels of an existing volume.
    pub fn set_labels(&self, name: &VolumeName, labels: BTreeMap<String, String>) -> Result<(), VolumeError> {
        self.change_about(name, |about| about.labels = labels)
    }

    /// Changes the marks of an existing volume.
    pub fn change_marks(&self, name: &VolumeName, change: impl FnOnce(&mut Option<Marks>)) -> Result<(), VolumeError> {
        self.change_about(name, |about| change(&mut about.backups))
    }

    /// Returns all named volumes of this node, sorted by name. The unchanged volumes of slots are left out.
    pub fn list(&self) -> Vec<Volume> {
        let names = self.names().filter(|name| !self.anonymous.is_unchanged(name));
        let mut volumes: Vec<Volume> = names.filter_map(|name| self.find(&name)).collect();
        volumes.sort_by(|one, other| one.name.cmp(&other.name));
        volumes
    }

    /// Removes a volume and its contents, unless a container refers to it. Does nothing if the volume does not exist.
    pub fn remove(&self, name: &VolumeName) -> Result<(), VolumeError> {
        let failed = |source| VolumeError::Io { doing: "remove", name: name.to_string(), source };
        let changing = self.changes.lock();
        self.references.check_unused(name)?;
        let discarded = discard(&self.directory.join(name.as_str())).map_err(failed)?;
        self.refresh_changed(name);

        // Deleting a large volume must not delay the creation of containers.
        drop(changing);
        file::sync_directory(&self.directory).map_err(failed)?;
        discarded.map_or(Ok(()), |path| remove_tree(&path)).map_err(failed)
    }

    /// Returns `false` only if a volume is known to be missing or empty, because that lets it be replaced or removed.
    pub fn has_contents(&self, name: &VolumeName) -> bool {
        has_entries(&self.path(name.as_str()))
    }

    /// Returns `true` if a volume is on a mount of its own, so that [`Self::exchange`] cannot replace its contents.
    pub fn has_own_mount(&self, name: &VolumeName) -> bool {
        let mount_of = |path: &Path| {
            let status = statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::MNT_ID).ok()?;
            Some(status.stx_mnt_id)
        };
        let mounts = mount_of(&self.path(name.as_str())).zip(mount_of(&self.directory.join(".")));
        mounts.is_some_and(|(data, directory)| data != directory)
    }

    /// Creates an empty directory for [`Self::exchange`].
    pub fn incoming(&self) -> io::Result<PathBuf> {
        let path = self.directory.join(INCOMING).join(TaskId(random()).to_string());
        fs::create_dir_all(&path).map(|()| path)
    }

    /// Atomically swaps a volume's contents with the directory `incoming`, and syncs the change to disk.
    /// Fails if a standalone container has mounted the volume.
    pub fn exchange(&self, name: &VolumeName, incoming: &Path) -> Result<(), VolumeError> {
        let Volume { data, about, .. } = self.ensure(name, &BTreeMap::new())?;
        self.record_import(name)?;

        // The marks go first, so that no crash leaves them with contents that do not descend from their backups.
        self.change_marks(name, |marks| *marks = Some(Marks::new()))?;
        let swap = || renameat_with(CWD, incoming, CWD, &data, RenameFlags::EXCHANGE);
        let swapped = self.references.while_unmounted(name, swap);
        if !matches!(swapped, Ok(Ok(()))) {
            self.change_marks(name, |marks| *marks = about.backups)?;
        }
        let swapped = swapped?;

        let exchanged = || {
            swapped?;
            Ok(syncfs(fs::File::open(&data)?)?)
        };
        exchanged().map_err(|source| VolumeError::Io { doing: "fill", name: name.to_string(), source })?;
        self.refresh_changed(name);
        Ok(())
    }

    /// Creates the anonymous volume for the task's mount with the index `number`.
    pub fn ensure_of_task(&self, task: &TaskId, number: usize) -> Result<PathBuf, VolumeError> {
        let path = self.path_of_task(task, number);
        let created = fs::create_dir_all(&path);
        created.map_err(|source| VolumeError::Io {
            doing: "create",
            name: format!("{number} of task {task}"),
            source,
        })?;
        Ok(path)
    }

    /// Returns the path of an anonymous volume.
    pub fn path_of_task(&self, task: &TaskId, number: usize) -> PathBuf {
        self.directory.join(ANONYMOUS).join(task.to_string()).join(number.to_string())
    }

    /// Removes a task's anonymous volumes. A volume of its slot to which it has written is kept as an old copy.
    pub fn remove_of_task(&self, task: &TaskId) -> Result<(), VolumeError> {
        self.remove_task_directory(&task.to_string())
    }

    fn remove_task_directory(&self, task: &str) -> Result<(), VolumeError> {
        let failed = |source| VolumeError::Io { doing: "remove", name: format!("of task {task}"), source };
        let directory = self.directory.join(ANONYMOUS).join(task);
        // A partly deleted volume would count as changed.
        if !task.starts_with(DISCARDED) {
            self.keep_changed_in(&directory)?;
        }

        let discarded = discard(&directory).map_err(failed)?;
        discarded.map_or(Ok(()), |path| remove_tree(&path)).map_err(failed)
    }

    /// Removes the anonymous volumes of all tasks that are not in `tasks`.
    pub fn retain_of_tasks(&self, tasks: &[TaskId]) {
        let kept: Vec<String> = tasks.iter().map(TaskId::to_string).collect();
        for entry in fs::read_dir(self.directory.join(ANONYMOUS)).into_iter().flatten().flatten() {
            if kept.iter().all(|task| entry.file_name() != task.as_str())
                && let Err(error) = self.remove_task_directory(&entry.file_name().to_string_lossy())
            {
                tracing::warn!(path = %entry.path().display(), %error, "cannot remove the volumes of an old task");
            }
        }
    }

    /// Returns the directory entries that have the name of a volume.
    fn names(&self) -> impl Iterator<Item = VolumeName> {
        let entries = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        entries.filter_map(|entry| VolumeName::new(entry.file_name().to_str()?).ok())
    }

    /// Removes the directories of interrupted removals and creations. The next daemon repeats what fails.
    fn remove_leftovers(&self) {
        for entry in fs::read_dir(&self.directory).into_iter().flatten().flatten() {
            if entry.file_name().to_str().is_some_and(|name| name.starts_with(DISCARDED)) {
                let _ = remove_tree(&entry.path());
            }
        }

        let is_metadata = |entry: io::Result<fs::DirEntry>| {
            entry.is_ok_and(|entry| entry.file_name() == METADATA || entry.file_name() == METADATA_DRAFT)
        };
        for top in self.names().map(|name| self.directory.join(name.as_str())) {
            if !top.is_symlink() && fs::read_dir(&top).is_ok_and(|mut entries| entries.all(is_metadata)) {
                let _ = remove_tree(&top);
            }
        }
    }

    /// Changes a volume's metadata. Does nothing if the volume does not exist.
    fn change_about(&self, name: &VolumeName, change: impl FnOnce(&mut About)) -> Result<(), VolumeError> {
        let _one_at_a_time = self.changes.lock();
        let Some(Volume { mut about, .. }) = self.find(name) else { return Ok(()) };
        change(&mut about);
        self.write_about(name, &about)
    }

    /// Replaces a volume's metadata atomically. Only root can read it, because mount options can contain passwords.
    fn write_about(&self, name: &VolumeName, about: &About) -> Result<(), VolumeError> {
        let path = self.directory.join(name.as_str()).join(METADATA);
        let written = file::replace(&path, &about.encode()?, file::SECRET_MODE);
        written.map(drop).map_err(|source| VolumeError::Io { doing: "record", name: name.to_string(), source })
    }

    /// Reads a volume's metadata. Unreadable metadata is not an error, so that the contents remain usable.
    fn about(&self, name: &str) -> About {
        let read = || -> io::Result<About> {
            let file = fs::File::open(self.directory.join(name).join(METADATA))?;
            Ok(serde_json::from_reader(BufReader::new(file.take(METADATA_BYTES_MAX)))?)
        };
        read().unwrap_or_else(|error| About { is_damaged: error.kind() != io::ErrorKind::NotFound, ..About::default() })
    }
}

/// Returns `false` only if a directory is known to be missing or empty.
fn has_entries(directory: &Path) -> bool {
    match fs::read_dir(directory) {
        Ok(mut entries) => entries.next().is_some(),
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}

/// Renames a directory before its deletion, so that a partly removed volume is never mistaken for a volume. Returns
/// the new path, or `None` if the directory does not exist.
fn discard(top: &Path) -> io::Result<Option<PathBuf>> {
    let discarded = top.with_file_name(format!("{DISCARDED}{}", TaskId(random())));
    match fs::rename(top, &discarded) {
        Ok(()) => Ok(Some(discarded)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn name(text: &str) -> VolumeName {
        VolumeName::new(text).unwrap()
    }

    #[test]
    fn volume_keeps_contents_and_labels() {
        let top = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(top.path().join("volumes")).unwrap();
        let labels = BTreeMap::from([("a".to_owned(), "b".to_owned())]);

        assert_eq!(volumes.find(&name("data")), None);
        let created = volumes.ensure(&name("data"), &labels).unwrap();
        fs::write(created.data.join("file"), "kept").unwrap();
        let again = volumes.ensure(&name("data"), &BTreeMap::new()).unwrap();
        assert_eq!(again, created);

        volumes.ensure(&name("a1"), &BTreeMap::new()).unwrap();
        let opened = Volumes::open(top.path().join("volumes")).unwrap();
        let names: Vec<String> = opened.list().iter().map(|volume| volume.name.to_string()).collect();
        assert_eq!(names, ["a1", "data"]);
        assert_eq!(opened.find(&name("data")).unwrap().about.labels, labels);
        assert_eq!(Volumes::name_at(&created.data), Some(name("data")));
        assert_eq!(Volumes::name_at(&opened.path_of_task(&TaskId([1; 16]), 0)), None);

        opened.remove(&name("data")).unwrap();
        opened.remove(&name("data")).unwrap();
        assert_eq!((opened.list().len(), created.data.exists()), (1, false));
    }

    #[test]
    fn interrupted_changes_are_cleaned_up() {
        let top = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(top.path().to_owned()).unwrap();
        for text in ["created", "removed", "kept"] {
            volumes.ensure(&name(text), &BTreeMap::new()).unwrap();
        }
        fs::remove_dir(volumes.path("created")).unwrap();
        let discarded = discard(&top.path().join("removed")).unwrap().unwrap();

        let opened = Volumes::open(top.path().to_owned()).unwrap();
        assert_eq!(opened.names().collect::<Vec<_>>(), [name("kept")]);
        assert!(!discarded.exists());
    }

    #[test]
    fn unreadable_volume_is_not_empty() {
        let top = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(top.path().to_owned()).unwrap();
        assert!(!volumes.has_contents(&name("data")));
        let data = volumes.ensure(&name("data"), &BTreeMap::new()).unwrap().data;
        assert!(!volumes.has_contents(&name("data")));

        // A link to itself makes the listing fail, even for root.
        fs::remove_dir(&data).unwrap();
        std::os::unix::fs::symlink(&data, &data).unwrap();
        assert!(volumes.has_contents(&name("data")));
    }

    #[test]
    fn damaged_metadata_stays_marked_after_a_change() {
        let top = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(top.path().to_owned()).unwrap();
        fs::create_dir_all(volumes.path("data")).unwrap();
        assert!(!volumes.about("data").is_damaged, "a volume that was copied from Docker has no metadata");

        fs::write(top.path().join("data").join(METADATA), "{").unwrap();
        volumes.change_marks(&name("data"), |marks| *marks = Some(Marks::new())).unwrap();
        assert!(volumes.about("data").is_damaged);
    }

    #[test]
    fn oversized_labels_are_rejected() {
        let top = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(top.path().to_owned()).unwrap();
        let labels = BTreeMap::from([("a".to_owned(), "b".repeat(METADATA_BYTES_MAX as usize))]);
        assert_matches!(volumes.ensure(&name("data"), &labels), Err(VolumeError::TooLarge));
        assert_eq!(volumes.names().count(), 0);
    }

    #[test]
    fn only_writable_mounts_are_writers() {
        let top = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(top.path().to_owned()).unwrap();
        let volume = |directory| MountSource::Volume { directory, copy: true, from: None };
        let mounts = [
            (false, volume(volumes.path("written"))),
            (true, volume(volumes.path("read"))),
            (false, volume(volumes.path_of_task(&TaskId([1; 16]), 0))),
            (false, MountSource::Bind(volumes.path("bound").join("folder"))),
            (false, MountSource::Bind("/srv".into())),
        ];
        let mounts = mounts.map(|(readonly, source)| Mount { target: "/data".to_owned(), readonly, source });
        assert_eq!(volumes.written_by(&mounts), BTreeSet::from([name("bound"), name("written")]));
    }

    #[test]
    fn anonymous_volumes_go_with_their_task() {
        let top = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(top.path().to_owned()).unwrap();
        let one = TaskId([1; 16]);
        let other = TaskId([2; 16]);
        let paths =
            [(one, 0), (one, 1), (other, 0)].map(|(task, number)| volumes.ensure_of_task(&task, number).unwrap());
        assert!(volumes.list().is_empty());

        volumes.remove_of_task(&one).unwrap();
        assert_eq!(paths.each_ref().map(|path| path.exists()), [false, false, true]);

        volumes.retain_of_tasks(&[one]);
        assert!(!paths[2].exists());
    }

    #[test]
    fn deeply_nested_volume_is_removed() {
        let top = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(top.path().to_owned()).unwrap();
        let created = volumes.ensure(&name("deep"), &BTreeMap::new()).unwrap();
        let deep = created.data.join("deep");
        let wrap = created.data.join("wrap");
        fs::create_dir(&deep).unwrap();
        // Build the tree from the inside out, because the full path would exceed PATH_MAX.
        for _ in 0..3_000 {
            fs::create_dir(&wrap).unwrap();
            fs::rename(&deep, wrap.join("deep")).unwrap();
            fs::rename(&wrap, &deep).unwrap();
        }

        // A recursive removal would overflow this small stack or run out of file descriptors.
        let small = std::thread::Builder::new().stack_size(128 << 10);
        small.spawn(move || volumes.remove(&name("deep")).unwrap()).unwrap().join().unwrap();
        assert!(!created.data.exists());
    }
}
