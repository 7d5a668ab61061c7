//! The directory of a home that an operator has named for backups.
//!
//! Its files belong to the host, so a restore fills only an empty directory, and never deletes anything.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_containers::{Mount, MountSource, remove_tree};
use shoal_sys::file;

use super::mirror::attributes::Attributes;
use super::{Marks, VolumeError, Volumes};

/// The subdirectory in which an archive is unpacked. The directory itself may be a mount point.
const DRAFT: &str = ".shoal-restore";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostDirectory {
    pub home: VolumeName,
    pub path: PathBuf,
}

/// Returns the path on the host that a container can write to through a mount.
pub(super) fn written_path(mount: &Mount) -> Option<&Path> {
    let path = match &mount.source {
        MountSource::Bind(path) | MountSource::BindSlave(path) => path,
        MountSource::Volume { from: Some(from), .. } => Path::new(&from.device),
        MountSource::Volume { from: None, .. } | MountSource::Tmpfs { .. } => return None,
    };
    // A tool that mounts the whole host writes no application's data.
    (!mount.readonly && path.is_absolute() && path.parent().is_some()).then_some(path)
}

/// Returns the gate that all containers share which can write to a host path.
pub(super) fn gate() -> VolumeName {
    VolumeName::new("shoal.host-paths").expect("the name is valid")
}

impl HostDirectory {
    pub(super) fn is_written_by(&self, mounts: &[Mount]) -> bool {
        let mut written = mounts.iter().filter_map(written_path);
        written.any(|path| path.starts_with(&self.path) || self.path.starts_with(path))
    }

    /// Fails unless this is a directory that can be copied into the directory of the volumes.
    pub fn check_readable(&self, volumes: &Volumes) -> anyhow::Result<()> {
        let shown = self.path.display();
        let path = fs::canonicalize(&self.path).with_context(|| format!("cannot read {shown}"))?;
        ensure!(path.is_dir(), "{shown} is not a directory: mount the directory that contains it");
        ensure!(!fs::canonicalize(volumes.directory())?.starts_with(path), "{shown} contains shoal's data directory");
        Ok(())
    }

    /// The marks are an extended attribute of the directory, so that both go back together if the disk does.
    pub fn marks(&self) -> io::Result<Option<Marks>> {
        let text = xattr::get_deref(&self.path, self.attribute())?;
        // A task can overwrite the attribute. Its data then starts a branch.
        Ok(text.and_then(|text| serde_json::from_slice(&text).ok()))
    }

    pub fn change_marks(&self, volumes: &Volumes, change: impl FnOnce(&mut Option<Marks>)) -> Result<(), VolumeError> {
        let _one_at_a_time = volumes.changes.lock();
        let write = || {
            let mut marks = self.marks()?;
            change(&mut marks);
            xattr::set_deref(&self.path, self.attribute(), &serde_json::to_vec(&marks)?)?;
            file::sync_directory(&self.path)
        };
        write().map_err(|source| VolumeError::Io { doing: "record", name: self.home.to_string(), source })
    }

    fn attribute(&self) -> String {
        format!("user.shoal.backups.{}", self.home)
    }

    /// Fails unless the directory is missing or empty.
    pub(crate) fn check_empty(&self) -> anyhow::Result<()> {
        let shown = self.path.display();
        let entries = match fs::read_dir(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries.with_context(|| format!("cannot read {shown}"))?,
        };
        for entry in entries {
            let name = entry?.file_name();
            ensure!(name == DRAFT || name == "lost+found", "{shown} is not empty: move its files away first");
        }
        Ok(())
    }

    /// Creates the directory, and returns an empty directory for [`Self::fill`].
    pub(crate) fn incoming(&self) -> io::Result<PathBuf> {
        let draft = self.path.join(DRAFT);
        remove_tree(&draft)?;
        fs::create_dir_all(&draft).map(|()| draft)
    }

    /// Moves the unpacked files up, and syncs them.
    pub(crate) fn fill(&self, draft: &Path) -> anyhow::Result<()> {
        file::sync_file_system(draft)?;
        self.check_empty()?;

        let top = File::open(draft)?;
        let attributes = Attributes::read(top.as_fd(), &rustix::fs::fstat(&top)?)?;
        for entry in fs::read_dir(draft)? {
            let entry = entry?;
            fs::rename(entry.path(), self.path.join(entry.file_name()))?;
        }
        fs::remove_dir(draft)?;
        attributes.apply(&self.path.join("."))?;
        Ok(file::sync_file_system(&self.path)?)
    }
}
