//! The lease for tasks of fenced services.
//!
//! The lease is a file whose modification time the driver updates every second while its loop is running. The shim of
//! a fenced task stops the task when the file has not been updated for too long. See
//! `docs/internals/membership.md#fenced-services`.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use shoal_cluster::Cluster;
use tokio::time::Instant;

const TOUCH_INTERVAL: Duration = Duration::from_secs(1);
/// How long a new daemon may need to find the tasks that its predecessor has left running.
const RECOVERY_MAX: Duration = Duration::from_secs(10);

/// The lease file and the time of its last renewal.
#[derive(Debug)]
pub struct Lease {
    file: PathBuf,
    touched: Option<Instant>,
    started: Instant,
}

impl Lease {
    /// Creates a lease. The file is created by the first renewal.
    pub fn new(file: PathBuf) -> Self {
        Self { file, touched: None, started: Instant::now() }
    }

    /// Returns the renewal that is due, if any.
    pub(super) fn renewal(&mut self, core: &Cluster) -> Option<Renewal> {
        self.renewal_if(|| core.membership().has_majority(), || runs_fenced_tasks(core))
    }

    /// A new daemon takes over its predecessor's lease only if it has the majority or no fenced tasks. Otherwise a
    /// daemon that keeps restarting would keep them running on a node that is cut off.
    fn renewal_if(&mut self, has_majority: impl Fn() -> bool, runs_fenced_tasks: impl Fn() -> bool) -> Option<Renewal> {
        let now = Instant::now();
        let is_due = match self.touched {
            Some(touched) => now - touched >= TOUCH_INTERVAL,
            None => {
                has_majority() || !self.file.exists() || (now - self.started >= RECOVERY_MAX && !runs_fenced_tasks())
            }
        };
        if !is_due {
            return None;
        }

        self.touched = Some(now);
        Some(Renewal { file: self.file.clone() })
    }
}

/// One update of the lease file, which blocks while the disk stalls.
pub(super) struct Renewal {
    file: PathBuf,
}

impl Renewal {
    pub(super) fn run(self) {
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

fn runs_fenced_tasks(core: &Cluster) -> bool {
    let Some(report) = core.reports().of(&core.membership().own().id) else { return false };
    let mut fenced = core.intent().services().filter(|service| service.spec.is_fenced());
    fenced.any(|service| report.tasks_in(service.id, 0..=u32::MAX).any(|task| !task.state.is_final()))
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use nix::sched::{CloneFlags, unshare};

    use super::*;

    #[test]
    fn new_daemon_needs_the_majority_or_no_fenced_tasks() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lease");
        let renews = |age: Duration, has_majority: bool, runs_fenced_tasks: bool| {
            let file = File::create(&path).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH).unwrap();

            let mut lease = Lease { started: Instant::now() - age, ..Lease::new(path.clone()) };
            if let Some(renewal) = lease.renewal_if(|| has_majority, || runs_fenced_tasks) {
                renewal.run();
            }
            file.metadata().unwrap().modified().unwrap() > SystemTime::UNIX_EPOCH
        };

        assert!(renews(Duration::ZERO, true, true));
        assert!(!renews(Duration::ZERO, false, false), "the tasks may not have been found yet");
        assert!(!renews(RECOVERY_MAX, false, true));
        assert!(renews(RECOVERY_MAX, false, false));
    }

    #[test]
    fn renewal_needs_no_file_descriptor() {
        let directory = tempfile::tempdir().unwrap();
        let lease = Renewal { file: directory.path().join("lease") };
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
