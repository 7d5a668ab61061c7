//! Copies a slot's changed anonymous volumes into a new named volume that a task mounts over them.
//!
//! The originals stay, so that a rollback finds them. The copy is made next to the named volume's contents, where no
//! container can change it. Its entries then move into the volume, which another service may have mounted already.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Component, Path, PathBuf};
use std::process::Stdio;
use std::{fs, io};

use anyhow::{Context, ensure};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_sys::file;
use tokio::process::Command;
use tokio::task::spawn_blocking;

use crate::volumes::staging::{Staging, remove_copies};
use crate::volumes::{VolumeError, Volumes};

/// The directory with a complete copy whose entries have not all moved into the volume yet.
const COMPLETE: &str = "inheriting";
/// This file keeps a volume from inheriting again after its task has emptied it.
const DONE: &str = "inherited";
/// The file with an anonymous volume's [`Heirs`].
const HEIRS: &str = "heirs";
/// The length to which the error output of `cp` is truncated.
const ERROR_CHARS_MAX: usize = 500;

/// Anonymous volumes by their path in the named volume. An outer volume precedes the volumes in it.
pub type Sources = BTreeMap<PathBuf, VolumeName>;

/// The named volumes that have a copy of an anonymous volume, and whether a task has mounted the original since.
type Heirs = BTreeMap<VolumeName, bool>;

/// Returns the path of an anonymous volume relative to the target of a mount, if it is at or below that target.
/// `at_target` is the name that the slot's anonymous volume would have there.
pub fn path_below(volume: &VolumeName, at_target: &VolumeName) -> Option<PathBuf> {
    let rest = volume.as_str().strip_prefix(at_target.as_str())?;
    if rest.is_empty() {
        return Some(PathBuf::new());
    }

    let mut path = PathBuf::new();
    for component in rest.strip_prefix('.')?.split('.') {
        let mut pieces = component.split('_');
        let mut bytes = pieces.next()?.as_bytes().to_vec();
        for piece in pieces {
            let (code, plain) = piece.split_at_checked(2)?;
            bytes.push(u8::from_str_radix(code, 16).ok()?);
            bytes.extend(plain.bytes());
        }
        path.push(String::from_utf8(bytes).ok()?);
    }
    path.components().all(|component| matches!(component, Component::Normal(_))).then_some(path)
}

impl Volumes {
    /// Returns the anonymous volumes that have changed or that a task mounts.
    pub(crate) fn known_anonymous(&self) -> BTreeSet<VolumeName> {
        let mut names = self.anonymous.changed.borrow().clone();
        names.extend(self.anonymous.tasks.lock().keys().cloned());
        names
    }

    /// Returns `true` if a live task mounts an anonymous volume.
    pub(crate) fn is_anonymous_mounted(&self, name: &VolumeName) -> bool {
        self.anonymous.mounted_by(name).is_some()
    }

    /// Returns `true` if a named volume is new, or if its inheritance was interrupted.
    pub(crate) fn may_inherit(&self, name: &VolumeName) -> bool {
        let top = self.directory.join(name.as_str());
        top.join(COMPLETE).exists() || (!self.has_contents(name) && !top.join(DONE).exists())
    }

    /// Returns an error if a named volume has a copy of `source` that may lack later writes, as after a rollback.
    pub(crate) fn check_heir(&self, name: &VolumeName, source: &VolumeName) -> Result<(), VolumeError> {
        let top = self.directory.join(name.as_str());
        let has_copy = top.join(DONE).exists() || top.join(COMPLETE).exists();
        if !has_copy || self.heirs(source)?.get(name) != Some(&true) {
            return Ok(());
        }
        Err(VolumeError::Conflict(format!(
            "volume {name} is a copy of {source}, which a task has used since: to copy it again, run `shoal volume rm \
             {name}` while no service mounts {name}; to keep {name}, scale the service to 0 and run `shoal volume rm \
             {source}`"
        )))
    }

    /// Records that a task is about to mount an anonymous volume, so that its copies may become outdated.
    pub(super) fn outdate_heirs(&self, source: &VolumeName) -> Result<(), VolumeError> {
        self.change_heirs(source, |heirs| {
            for is_outdated in heirs.values_mut() {
                *is_outdated = true;
            }
        })
    }

    fn heirs(&self, source: &VolumeName) -> Result<Heirs, VolumeError> {
        let heirs = match fs::read(self.directory.join(source.as_str()).join(HEIRS)) {
            Ok(text) => serde_json::from_slice(&text).map_err(io::Error::from),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Heirs::new()),
            Err(error) => Err(error),
        };
        heirs.map_err(|error| VolumeError::Io { doing: "read", name: source.to_string(), source: error })
    }

    fn change_heirs(&self, source: &VolumeName, change: impl FnOnce(&mut Heirs)) -> Result<(), VolumeError> {
        let _one_at_a_time = self.changes.lock();
        let before = self.heirs(source)?;
        let mut heirs = before.clone();
        change(&mut heirs);
        if heirs == before {
            return Ok(());
        }

        let path = self.directory.join(source.as_str()).join(HEIRS);
        let write = || file::replace(&path, &serde_json::to_vec(&heirs)?, file::PUBLIC_MODE);
        write().map(drop).map_err(|error| VolumeError::Io { doing: "record", name: source.to_string(), source: error })
    }

    /// Copies anonymous volumes that no task mounts into an existing volume, if that volume [may](Self::may_inherit)
    /// inherit them.
    pub(crate) async fn inherit(&self, name: &VolumeName, sources: &Sources) -> anyhow::Result<()> {
        // Several slots may start on the same named volume.
        let _turn = self.gates.close(&[name.clone()].into()).await;
        let top = self.directory.join(name.as_str());
        let data = self.path(name.as_str());
        if !self.may_inherit(name) {
            return Ok(());
        }

        if !top.join(COMPLETE).exists() {
            ensure!(!self.has_own_mount(name), "volume {name} is on a mount of its own: copy the files yourself");
            let staging = Staging::create(self)?;
            let directories: Vec<PathBuf> = sources.values().map(|source| self.path(source.as_str())).collect();
            staging.check_space(&directories).await?;

            for source in sources.values() {
                self.change_heirs(source, |heirs| {
                    heirs.insert(name.clone(), false);
                })?;
            }

            let draft = staging.directory().join("draft");
            for (path, directory) in sources.keys().zip(&directories) {
                copy(directory, &draft, path).await?;
            }
            let synced = draft.clone();
            spawn_blocking(move || file::sync_file_system(&synced)).await??;
            fs::rename(&draft, top.join(COMPLETE))?;
        }

        Ok(spawn_blocking(move || finish(&top, &data)).await??)
    }
}

/// Copies a directory to `path` in the draft. It replaces the files that its mount has hidden there.
async fn copy(directory: &Path, draft: &Path, path: &Path) -> anyhow::Result<()> {
    let mut destination = draft.to_owned();
    for component in path {
        // A link that a task has written must not lead out of the draft.
        if !destination.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
            fs::create_dir(&destination).with_context(|| format!("cannot create the parent of {}", path.display()))?;
        }
        destination.push(component);
    }
    match destination.symlink_metadata() {
        Ok(metadata) if metadata.is_dir() => remove_copies(&destination)?,
        Ok(_) => fs::remove_file(&destination)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error.into()),
    }

    let mut cp = Command::new("cp");
    cp.arg("-a").arg(directory.join(".")).arg(&destination).stdin(Stdio::null()).kill_on_drop(true);
    let output = cp.output().await.context("cannot run `cp`")?;
    let errors: String = String::from_utf8_lossy(&output.stderr).chars().take(ERROR_CHARS_MAX).collect();
    ensure!(output.status.success(), "{}", errors.trim().replace('\n', "; "));
    Ok(())
}

/// Moves the complete copy into the volume. This can be repeated after a crash.
fn finish(top: &Path, data: &Path) -> io::Result<()> {
    let complete = top.join(COMPLETE);
    file::sync_directory(top)?;

    let metadata = fs::metadata(&complete)?;
    chown(data, Some(metadata.uid()), Some(metadata.gid()))?;
    fs::set_permissions(data, metadata.permissions())?;
    for entry in fs::read_dir(&complete)?.collect::<io::Result<Vec<_>>>()? {
        match renameat_with(CWD, entry.path(), CWD, data.join(entry.file_name()), RenameFlags::NOREPLACE) {
            // Another service has written this file since. The anonymous volume still has its own version.
            Ok(()) | Err(Errno::EXIST) => {}
            Err(error) => return Err(error.into()),
        }
    }

    file::sync_directory(data)?;
    file::replace(&top.join(DONE), b"", file::PUBLIC_MODE)?;
    remove_copies(&complete)?;
    file::sync_directory(top)
}
