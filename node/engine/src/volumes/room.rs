//! Stops a copy before it fills the disk that running tasks write to.
//!
//! The size of the files does not predict the space that they take, because a file system can compress them.

use std::io;
use std::path::{Path, PathBuf};

use shoal_api::units::size;
use shoal_sys::file;

/// A copy leaves a twentieth of the free space, but no more than this.
const RESERVE_BYTES_MAX: u64 = 1 << 30;

/// The space that one copy may use.
#[derive(Clone, Debug)]
pub(crate) struct Room {
    directory: PathBuf,
    reserve_bytes: u64,
}

impl Room {
    pub(crate) fn of(directory: &Path) -> io::Result<Self> {
        let reserve_bytes = (free_bytes(directory)? / 20).min(RESERVE_BYTES_MAX);
        Ok(Self { directory: directory.to_owned(), reserve_bytes })
    }

    /// Returns `true` if the copy must call [`Self::check`] before it continues. This does not wait for the disk.
    pub(crate) fn is_low(&self) -> io::Result<bool> {
        Ok(free_bytes(&self.directory)? < self.reserve_bytes)
    }

    /// Fails if only the reserve is left.
    pub(crate) fn check(&self) -> io::Result<()> {
        if !self.is_low()? {
            return Ok(());
        }

        // Data counts with its full size until it is compressed and written.
        file::sync_file_system(&self.directory)?;
        if !self.is_low()? {
            return Ok(());
        }
        let message = format!("the node's disk has less than {} left: free some space", size(self.reserve_bytes));
        Err(io::Error::new(io::ErrorKind::StorageFull, message))
    }
}

fn free_bytes(directory: &Path) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(directory)?;
    Ok(disk.f_bavail * disk.f_frsize)
}

/// Returns `false` if the files in a directory are known to take at least their size.
pub(super) fn may_compress(directory: &Path) -> bool {
    use nix::sys::statfs::{EXT4_SUPER_MAGIC, TMPFS_MAGIC, statfs};

    let plain = [EXT4_SUPER_MAGIC, TMPFS_MAGIC, super::mirror::XFS];
    statfs(directory).is_ok_and(|status| !plain.contains(&status.filesystem_type()))
}
