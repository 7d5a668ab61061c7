//! The lease for tasks of fenced services, and for tasks that write to a share.
//!
//! The lease is a file in memory whose modification time the driver updates every second while its loop is running.
//! Such a task is stopped when the file has not been updated for too long. See
//! `docs/internals/membership.md#the-lease`.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use shoal_cluster::{Cluster, NodeId};
use tokio::time::Instant;

const TOUCH_INTERVAL: Duration = Duration::from_secs(1);
/// How long the lease is not renewed after a failed roll call. The core needs that time to notice a partition.
const DOUBT: Duration = Duration::from_secs(8);

/// Returns the path of a node's lease file.
///
/// Releases up to 0.4.0 use `lease` in the data directory, which becomes a link to that file. Their shims follow the
/// link after an upgrade, because a shim lives as long as its container.
pub fn prepare_file(data: &Path, node: NodeId) -> PathBuf {
    let file = PathBuf::from(format!("/run/shoal-lease-{node}"));
    let on_disk = data.join("lease");
    if let Err(error) = link(&on_disk, &file) {
        tracing::warn!(%error, file = %file.display(), "cannot move the lease, so a stalled disk stops fenced tasks");
        return on_disk;
    }
    file
}

fn link(path: &Path, target: &Path) -> io::Result<()> {
    // This must not renew an existing lease.
    File::options().create(true).append(true).open(target)?;
    if fs::read_link(path).is_ok_and(|linked| linked == target) {
        return Ok(());
    }

    let draft = path.with_extension("new");
    let _ = fs::remove_file(&draft);
    symlink(target, &draft)?;
    fs::rename(draft, path)
}

/// Renews the lease.
#[derive(Debug)]
pub struct Lease {
    renewals: SyncSender<()>,
    /// When the next renewal is due. `None` before the first renewal.
    due: Option<Instant>,
}

impl Lease {
    pub fn new(file: PathBuf) -> Self {
        // On some hosts, `/run` is on a disk too. The driver must not wait for it.
        let (renewals, requested) = sync_channel(1);
        std::thread::spawn(move || {
            for () in requested {
                if let Err(error) = touch(&file) {
                    tracing::warn!(%error, file = %file.display(), "cannot renew the lease; fenced tasks will stop soon");
                }
            }
        });
        Self { renewals, due: None }
    }

    pub(super) fn renew_if_due(&mut self, core: &Cluster) {
        let is_due = match self.due {
            Some(due) => Instant::now() >= due,
            None => core.may_take_lease(),
        };
        if is_due {
            self.renew();
        }
    }

    /// Postpones the next renewal. Otherwise a disk that recovers for a moment would keep a cut-off writer running.
    pub(super) fn doubt(&mut self) {
        self.due = self.due.map(|_| Instant::now() + DOUBT);
    }

    pub(super) fn renew(&mut self) {
        self.due = Some(Instant::now() + TOUCH_INTERVAL);
        // This fails if an earlier renewal is still waiting.
        let _ = self.renewals.try_send(());
    }
}

/// Updates a file's timestamps by path. If the file exists, this needs no free file descriptor.
fn touch(file: &Path) -> io::Result<()> {
    let now = TimeSpec::UTIME_NOW;
    match utimensat(AT_FDCWD, file, &now, &now, UtimensatFlags::FollowSymlink) {
        Err(Errno::ENOENT) => File::create(file).map(drop),
        touched => touched.map_err(io::Error::from),
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use nix::sched::{CloneFlags, unshare};

    use super::*;

    fn modified(path: &Path) -> SystemTime {
        fs::metadata(path).unwrap().modified().unwrap()
    }

    #[test]
    fn old_shims_share_the_lease() {
        let directory = tempfile::tempdir().unwrap();
        let old = directory.path().join("lease");
        let new = directory.path().join("in-memory");
        let expire = || File::create(&new).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        touch(&old).unwrap();
        link(&old, &new).unwrap();

        expire();
        link(&old, &new).unwrap();
        assert_eq!(modified(&old), SystemTime::UNIX_EPOCH, "a restart must not renew the lease");
        touch(&new).unwrap();
        assert!(modified(&old) > SystemTime::UNIX_EPOCH, "an old shim must see the renewals of a new daemon");
    }

    #[test]
    fn failed_roll_call_postpones_the_renewal() {
        let core = crate::driver::tests::single_core(crate::driver::Clock::start());
        let (renewals, requested) = sync_channel(1);
        let mut lease = Lease { renewals, due: Some(Instant::now()) };

        lease.doubt();
        lease.renew_if_due(&core);
        assert!(requested.try_recv().is_err());

        lease.due = Some(Instant::now());
        lease.renew_if_due(&core);
        assert!(requested.try_recv().is_ok());
    }

    #[test]
    fn renewal_needs_no_file_descriptor() {
        let directory = tempfile::tempdir().unwrap();
        let lease = directory.path().join("lease");
        touch(&lease).unwrap();
        let file = File::options().write(true).open(&lease).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH).unwrap();

        // Give this thread its own file descriptor table, and fill it.
        unshare(CloneFlags::CLONE_FILES).unwrap();
        let mut taken = Vec::new();
        while let Ok(another) = file.try_clone() {
            taken.push(another);
        }
        assert!(File::open("/").is_err(), "a descriptor is still free after opening {}", taken.len());

        touch(&lease).unwrap();
        assert!(modified(&lease) > SystemTime::UNIX_EPOCH);
    }
}
