//! The lease of the tasks of fenced services: a file that the driver touches as long as it takes turns.
//!
//! Output: the file's modification time, each second. The shims of those tasks read it, and end them once it has stood
//! still for too long (`docs/scheduling.md#fenced-services`).

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use tokio::time::Instant;

/// Time between two touches.
const TOUCH: Duration = Duration::from_secs(1);

/// The file, and when it was touched last.
#[derive(Debug)]
pub struct Lease {
    file: PathBuf,
    touched: Option<Instant>,
}

impl Lease {
    /// Returns the lease that this file is, which is made with the first touch.
    pub fn new(file: PathBuf) -> Self {
        Self { file, touched: None }
    }

    /// Touches the file if it is time.
    pub fn keep(&mut self) {
        let now = Instant::now();
        if self.touched.is_some_and(|touched| now - touched < TOUCH) {
            return;
        }
        self.touched = Some(now);
        if let Err(error) = self.touch() {
            tracing::warn!(%error, file = %self.file.display(), "cannot touch the lease of fenced tasks: they end soon");
        }
    }

    /// Touches the file by its path: where it exists, this works without a free descriptor.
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
    fn the_lease_is_kept_when_no_descriptor_is_left() {
        let directory = tempfile::tempdir().unwrap();
        let lease = Lease::new(directory.path().join("lease"));
        lease.touch().unwrap();
        let file = File::options().write(true).open(&lease.file).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH).unwrap();

        // From here on this thread has a table of descriptors of its own, and fills it.
        unshare(CloneFlags::CLONE_FILES).unwrap();
        let mut taken = Vec::new();
        while let Ok(another) = file.try_clone() {
            taken.push(another);
        }
        assert!(File::open("/").is_err(), "there is a descriptor left after {}", taken.len());
        lease.touch().unwrap();
        assert!(std::fs::metadata(&lease.file).unwrap().modified().unwrap() > SystemTime::UNIX_EPOCH);
    }
}
