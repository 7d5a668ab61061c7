//! Gives restic a cache for each repository, so that a backup does not read the files of all earlier backups.

use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, SystemTime};

use data_encoding::HEXLOWER;
use shoal_cluster::hash;
use shoal_sys::file;
use shoal_sys::host::DiskSpace;

use super::BackupAccess;
use super::catalog::Snapshot;
use super::restic::Restic;

/// The folder in the data directory.
const FOLDER: &str = "backup-cache";
/// The file in a cache that lists the snapshots which restic has read. A snapshot never changes.
const SNAPSHOTS: &str = "snapshots.json";
/// restic fails if it cannot write to its cache, and a node with a full disk needs its backups most.
const FREE_BYTES_MIN: u64 = 1 << 30;
const UNUSED_MAX: Duration = Duration::from_hours(40 * 24);

impl BackupAccess {
    /// Returns a repository with its cache, if the disk has room for that.
    pub(super) fn cached(&self, restic: Restic) -> Restic {
        let volumes = self.volumes.volumes.directory();
        let folder = volumes.with_file_name(FOLDER);
        let directory =
            folder.join(HEXLOWER.encode(&hash::digest("backup-cache", &[restic.location.as_bytes()])[..16]));

        let has_room = DiskSpace::of(file::parent(volumes)).is_some_and(|space| space.free_bytes >= FREE_BYTES_MIN);
        let is_usable = has_room && touch(&directory).is_ok();
        remove_unused(&folder, if has_room { UNUSED_MAX } else { Duration::ZERO });
        Restic { cache: is_usable.then_some(directory), ..restic }
    }
}

impl Restic {
    /// Returns the snapshots that were read before. Some may have been removed since.
    pub(super) fn cached_snapshots(&self) -> Vec<Snapshot> {
        let read = || serde_json::from_slice(&fs::read(self.cache.as_ref()?.join(SNAPSHOTS)).ok()?).ok();
        tokio::task::block_in_place(read).unwrap_or_default()
    }

    pub(super) fn cache_snapshots(&self, snapshots: &[Snapshot]) {
        let Some(directory) = &self.cache else { return };
        let write = || file::replace(&directory.join(SNAPSHOTS), &serde_json::to_vec(snapshots)?, file::SECRET_MODE);
        if let Err(error) = tokio::task::block_in_place(write) {
            tracing::debug!(%error, "cannot cache the list of snapshots");
        }
    }

    /// Empties the cache after a failure, because restic can keep a damaged read in it.
    pub(super) fn discard_cache(&self) {
        if let Some(directory) = &self.cache {
            remove(directory);
        }
    }
}

fn touch(directory: &Path) -> std::io::Result<()> {
    fs::create_dir_all(directory)?;
    File::open(directory)?.set_modified(SystemTime::now())
}

fn remove_unused(folder: &Path, unused_max: Duration) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let unused = entry.metadata().and_then(|metadata| metadata.modified()).ok().and_then(|at| at.elapsed().ok());
        if unused.is_some_and(|unused| unused >= unused_max) {
            remove(&entry.path());
        }
    }
}

fn remove(directory: &Path) {
    if let Err(error) = tokio::task::block_in_place(|| fs::remove_dir_all(directory)) {
        tracing::debug!(%error, "cannot remove a cache of restic");
    }
}
