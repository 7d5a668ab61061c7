//! Gives a host its own `/srv`, its own mounts and its own boot ID, as a real machine has.
//!
//! Hosts otherwise share the test's file system, and shoal does not regard paths below `/tmp` as data.

use std::fs::{self, File};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::{env, io, thread};

use anyhow::{Context, Result};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};

/// The path at which each machine has its own directory.
const SRV: &str = "/srv";

/// A mount namespace that outlives the host's daemons, and ends when the host loses its power.
pub(super) struct Machine {
    /// The directory that is mounted at `/srv`.
    srv: PathBuf,
    boot_id: PathBuf,
    namespace: Option<File>,
}

impl Machine {
    /// Creates a machine that is off, and that keeps its files in a host's directory.
    pub(super) fn new(directory: &Path) -> Result<Self> {
        let srv = directory.join("srv");
        fs::create_dir_all(&srv)?;
        Ok(Self { srv, boot_id: directory.join("machine-boot-id"), namespace: None })
    }

    /// Returns the machine's mount namespace. A machine that is off boots first.
    pub(super) fn namespace(&mut self) -> Result<File> {
        let namespace = match self.namespace.take() {
            Some(namespace) => namespace,
            None => thread::scope(|scope| scope.spawn(|| self.boot()).join()).ok().context("the boot panicked")??,
        };
        Ok(self.namespace.insert(namespace).try_clone()?)
    }

    /// Discards all mounts that were made since the boot.
    pub(super) fn power_off(&mut self) {
        self.namespace = None;
    }

    /// Moves the calling thread to a new mount namespace, and returns that namespace.
    fn boot(&self) -> Result<File> {
        io::copy(&mut File::open("/proc/sys/kernel/random/uuid")?, &mut File::create(&self.boot_id)?)?;
        unshare(CloneFlags::CLONE_NEWNS)?;

        // This comes first, so that the other mounts cannot propagate to the test machine.
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>)?;
        for (source, target) in [(&self.srv, SRV), (&self.boot_id, "/proc/sys/kernel/random/boot_id")] {
            mount(Some(source), target, None::<&str>, MsFlags::MS_BIND, None::<&str>).context(target)?;
        }
        Ok(File::open("/proc/thread-self/ns/mnt")?)
    }
}

/// Moves the calling thread to a machine's mount namespace.
pub(super) fn enter(namespace: &File) -> Result<()> {
    // The kernel resets the working directory, which the thread must therefore not share with others.
    let directory = env::current_dir()?;
    unshare(CloneFlags::CLONE_FS)?;
    setns(namespace.as_fd(), CloneFlags::CLONE_NEWNS)?;
    Ok(env::set_current_dir(directory)?)
}
