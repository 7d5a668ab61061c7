//! Walks a directory tree that other processes may be changing, with bounded memory.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, openat, readlinkat};
use nix::sys::stat::Mode;
use nix::sys::statfs::{PROC_SUPER_MAGIC, SYSFS_MAGIC, fstatfs};

/// Maximum nesting of directories. Each level keeps two descriptors open.
const DEPTH_MAX: usize = 256;

/// The number of names that are read and sorted at a time.
const NAMES_MAX: usize = 1024;

/// A file that was opened with `O_PATH`. It stays the same file when its name is replaced.
pub(super) struct Entry {
    file: File,
    pub(super) metadata: Metadata,
}

impl Entry {
    pub(super) fn new(descriptor: OwnedFd) -> io::Result<Self> {
        let file = File::from(descriptor);
        Ok(Self { metadata: file.metadata()?, file })
    }

    /// Returns a path that leads to this very file.
    pub(super) fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.file.as_raw_fd()).into()
    }

    pub(super) fn link_target(&self) -> io::Result<OsString> {
        Ok(readlinkat(&self.file, "")?)
    }

    /// Returns `true` for files in `/proc` and `/sys`, which must not be read with the daemon's privileges.
    pub(super) fn belongs_to_kernel(&self) -> io::Result<bool> {
        Ok([PROC_SUPER_MAGIC, SYSFS_MAGIC].contains(&fstatfs(&self.file)?.filesystem_type()))
    }

    pub(super) fn child(&self, name: &OsStr) -> io::Result<Option<Self>> {
        match openat(&self.file, name, OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty()) {
            Err(Errno::ENOENT) => Ok(None),
            opened => Self::new(opened?).map(Some),
        }
    }

    /// Visits everything below this entry, whose name is `path`. A directory is entered if `visit` returns `true`.
    pub(super) fn walk(&self, path: &Path, visit: &mut dyn FnMut(&Path, &Self) -> io::Result<bool>) -> io::Result<()> {
        if !self.metadata.is_dir() || self.belongs_to_kernel()? {
            return Ok(());
        }
        if path.components().count() > DEPTH_MAX {
            return Err(io::Error::other(format!("directories are nested more than {DEPTH_MAX} levels deep")));
        }

        let mut listing = fs::read_dir(self.path())?.map(|entry| entry.map(|entry| entry.file_name())).peekable();
        while listing.peek().is_some() {
            let mut names = listing.by_ref().take(NAMES_MAX).collect::<io::Result<Vec<_>>>()?;
            names.sort_unstable();

            for name in names {
                let Some(child) = self.child(&name)? else { continue };
                let path = path.join(name);
                if visit(&path, &child)? {
                    child.walk(&path, visit)?;
                }
            }
        }
        Ok(())
    }
}
