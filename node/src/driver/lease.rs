//! The lease for tasks of fenced services.
//!
//! The lease is a file whose modification time the driver updates every second while its loop is running. The shim of
//! a fenced task stops the task when the file has not been updated for too long. See
//! `docs/internals/scheduling.md#fenced-services`.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use tokio::time::Instant;

const TOUCH_INTERVAL: Duration = Duration::from_secs(1);

/// The lease file and the time of its last renewal.
#[derive(Debug)]
pub struct Lease {
    file: PathBuf,
    touched: Option<Instant>,
}

impl Lease {
    /// Creates a lease. The file is created by the first renewal.
    pub fn new(file: PathBuf) -> Self {
        Self { file, touched: None }
    }

    /// Renews the lease if a renewal is due.
    pub fn keep(&mut self) {
        let now = Instant::now();
        if self.touched.is_some_and(|touched| now - touched < TOUCH_INTERVAL) {
            return;
        }

        self.touched = Some(now);
        if let Err(error) = self.touch() {
            tracing::warn!(%error, file = %self.file.display(), "cannot renew the lease; fenced tasks will stop soon");
        }
    }

    /// Updates the file's timestamps by path. If the file exists, this needs no free file descriptor.
    fn touch(&self) -> io::Result<()> {
        let now = TimeSpec::UTIME_NOW;
        match utimensat(AT_FDCWD, &self.file, &now, &now, UtimensatFlags::FollowSymlink) {
            Err(Errno::ENOENT) => File::create(&self.file).map(drop),
            touched => touched.map_err(io::Error::from),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use nix::sched::{CloneFlags, unshare};

    use super::*;

    #[test]
    fn renewal_needs_no_file_descriptor() {
        let directory = tempfile::tempdir().unwrap();
        let lease = Lease::new(directory.path().join("lease"));
        lease.touch().unwrap();
        let file = File::options().write(true).open(&lease.file).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH).unwrap();

        // Give this thread its own file descriptor table, and fill it.
        unshare(CloneFlags::CLONE_FILES).unwrap();
        let mut taken = Vec::new();
        while let Ok(another) = file.try_clone() {
            taken.push(another);
        }
        assert!(File::open("/").is_err(), "a descriptor is still free after opening {}", taken.len());

        lease.touch().unwrap();
        assert!(std::fs::metadata(&lease.file).unwrap().modified().unwrap() > SystemTime::UNIX_EPOCH);
    }
}
