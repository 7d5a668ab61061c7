//! Creates, enters and removes named network namespaces. They are compatible with `ip netns`, but `ip` is not needed.
//!
//! A namespace applies to a single thread, so each operation inside a namespace runs on a temporary thread. Processes
//! that this thread spawns start in the same namespace.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::thread;

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};

/// The directory in which `ip netns` keeps named namespaces.
const DIRECTORY: &str = "/run/netns";

/// A named network namespace.
#[derive(Clone, Debug)]
pub(super) struct Namespace {
    path: PathBuf,
}

impl Namespace {
    /// Refers to a namespace that may not exist yet.
    pub(super) fn named(name: &str) -> Self {
        Self { path: Path::new(DIRECTORY).join(name) }
    }

    /// Creates an empty namespace. Returns an error if the name is already in use.
    pub(super) fn create(&self) -> io::Result<()> {
        prepare_directory()?;

        File::options().write(true).create_new(true).open(&self.path)?;
        let path = self.path.clone();
        on_thread(move || {
            unshare(CloneFlags::CLONE_NEWNET)?;
            mount(Some("/proc/thread-self/ns/net"), &path, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
            Ok(())
        })?
    }

    /// Removes the name of the namespace, if it exists. The kernel frees the namespace when its last process exits.
    pub(super) fn remove(&self) -> io::Result<()> {
        // A demo that was killed can leave several mounts on top of each other.
        while umount2(&self.path, MntFlags::MNT_DETACH).is_ok() {}

        match fs::remove_file(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Returns the inode number that identifies the namespace, if the namespace exists.
    pub(super) fn number(&self) -> Option<u64> {
        fs::metadata(&self.path).ok().map(|metadata| metadata.ino())
    }

    /// Opens the namespace, so that its file descriptor can be passed to the kernel.
    pub(super) fn open(&self) -> io::Result<File> {
        File::open(&self.path)
    }

    /// Runs `work` on a thread inside the namespace and waits for the result.
    pub(super) fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        let file = self.open()?;
        on_thread(move || {
            setns(file.as_fd(), CloneFlags::CLONE_NEWNET)?;
            Ok(work())
        })?
    }
}

/// Makes [`DIRECTORY`] a shared mount point, as `ip netns add` does.
///
/// If we did not, the next `ip netns add` would bind-mount the directory onto itself. That hides our mounts under
/// copies, and a file with a hidden mount on it cannot be deleted.
fn prepare_directory() -> io::Result<()> {
    fs::create_dir_all(DIRECTORY)?;

    // `ip` holds the same lock, so two programs cannot both create the mount point.
    let directory = File::open(DIRECTORY)?;
    directory.lock()?;

    let make_shared = || set_propagation(DIRECTORY, MsFlags::MS_SHARED);
    match make_shared() {
        // The directory is not a mount point yet.
        Err(Errno::EINVAL) => {
            mount(Some(DIRECTORY), DIRECTORY, None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC, None::<&str>)?;
            make_shared()?;
        }
        result => result?,
    }
    directory.unlock()
}

/// Sets the propagation type of a mount point and of all mounts below it.
fn set_propagation(path: &str, propagation: MsFlags) -> nix::Result<()> {
    mount(None::<&str>, path, None::<&str>, MsFlags::MS_REC | propagation, None::<&str>)
}

/// Runs `work` on a thread inside the network and mount namespaces of a process, and waits for the result.
pub(super) fn inside_process<T: Send + 'static>(pid: i32, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    let network = File::open(format!("/proc/{pid}/ns/net"))?;
    let files = File::open(format!("/proc/{pid}/ns/mnt"))?;
    on_thread(move || {
        setns(network.as_fd(), CloneFlags::CLONE_NEWNET)?;
        // A thread can enter a mount namespace only if it does not share its working directory with other threads.
        unshare(CloneFlags::CLONE_FS)?;
        setns(files.as_fd(), CloneFlags::CLONE_NEWNS)?;
        Ok(work())
    })?
}

/// Runs `work` on a temporary thread, so that namespace changes do not affect the caller.
pub(super) fn on_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    let thread = thread::Builder::new().name("demo-namespace".to_owned()).spawn(work)?;
    thread.join().map_err(|_| io::Error::other("the thread inside a namespace panicked"))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Runs `test` in a private mount namespace with an empty `/run`, as on a machine that has just booted.
    fn with_empty_run(test: fn()) {
        on_thread(move || {
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            set_propagation("/", MsFlags::MS_PRIVATE).unwrap();
            mount(Some("tmpfs"), "/run", Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
            test();
        })
        .unwrap();
    }

    fn ip(arguments: &str) {
        let output = Command::new("ip").args(arguments.split(' ')).output().expect("this test needs iproute2");
        assert!(output.status.success(), "ip {arguments}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// Returns the lines of `mountinfo` for the mounts at `path`, including hidden mounts.
    fn mounts_at(path: &Path) -> Vec<String> {
        let table = fs::read_to_string("/proc/thread-self/mountinfo").unwrap();
        table.lines().filter(|line| line.split(' ').nth(4) == path.to_str()).map(str::to_owned).collect()
    }

    #[test]
    #[ignore = "needs root"]
    fn ip_netns_add_does_not_hide_our_mounts() {
        with_empty_run(|| {
            // The host's own mounts below /run are still listed, although the empty /run covers them.
            let host_mounts = mounts_at(Path::new(DIRECTORY)).len();
            let namespaces = ["shoal-test-first", "shoal-test-second"].map(Namespace::named);
            for namespace in &namespaces {
                namespace.create().unwrap();
            }

            let mounts = mounts_at(Path::new(DIRECTORY));
            assert_eq!(mounts.len(), host_mounts + 1, "{mounts:#?}");
            assert!(mounts.iter().any(|line| line.contains(" shared:")), "{mounts:#?}");

            ip("netns add other");

            for namespace in &namespaces {
                assert_eq!(mounts_at(&namespace.path).len(), 1);
                namespace.remove().unwrap();
            }
        });
    }
}
