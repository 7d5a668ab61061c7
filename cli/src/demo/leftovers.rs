//! Records the resources that a demo creates, so that a later run can remove them.
//!
//! The namespaces have fixed names. `/run/shoal-demo` records the demo's directory, which in turn lists the node IDs.
//! It also holds the lock that allows only one demo at a time. Cleanup is idempotent and removes only resources that a
//! demo created.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use nix::mount::{MntFlags, umount2};

use super::lab;
use super::namespace::Namespace;
use super::process::ProcessFilter;

/// The directory of the record. Only root can write to it, so its contents can be trusted.
const RECORD: &str = "/run/shoal-demo";
/// The name prefix of every demo directory.
const PREFIX: &str = "shoal-demo-";
/// The file in the demo's directory that lists the node IDs, one per line.
pub(super) const NODES: &str = "nodes";

/// Exclusive access to the record. No other demo can run while this value exists.
#[derive(Debug)]
pub(super) struct Leftovers {
    _lock: File,
}

impl Leftovers {
    /// Acquires the lock.
    ///
    /// # Errors
    /// Fails if another demo is running or the user is not root.
    pub(super) fn claim() -> anyhow::Result<Self> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(RECORD)
            .with_context(|| format!("cannot create {RECORD}: run the demo as root"))?;

        let lock = File::options().create(true).truncate(false).write(true).open(Path::new(RECORD).join("lock"))?;
        lock.try_lock().map_err(|_| {
            anyhow::anyhow!("another demo is running on this machine: wait for it to finish, or stop it")
        })?;
        Ok(Self { _lock: lock })
    }

    /// Returns `true` if the last demo was kept with `--keep`.
    pub(super) fn is_kept(&self) -> bool {
        Path::new(RECORD).join("kept").exists()
    }

    /// Marks this demo as kept.
    pub(super) fn keep(&mut self) -> io::Result<()> {
        fs::write(Path::new(RECORD).join("kept"), "")
    }

    /// Creates and records a demo directory that only root can read.
    pub(super) fn create_directory(&mut self) -> anyhow::Result<PathBuf> {
        let template = std::env::temp_dir().join(format!("{PREFIX}XXXXXX"));
        let created =
            nix::unistd::mkdtemp(&template).with_context(|| format!("cannot create {}", template.display()))?;
        let recorded = created.to_str().context("TMPDIR must be valid UTF-8")?;
        fs::write(Path::new(RECORD).join("directory"), recorded)?;
        Ok(created)
    }

    /// Removes the processes, cgroups, namespaces, mounts and files of a demo. Returns `true` if there were any.
    ///
    /// # Errors
    /// Fails if a resource cannot be removed. It is safe to try again.
    pub(super) fn clear(&mut self) -> anyhow::Result<bool> {
        let directory = self.directory();
        let all_namespaces = lab::namespaces();
        let process_filter = ProcessFilter {
            namespaces: all_namespaces.iter().filter_map(Namespace::number).collect(),
            nodes: directory.as_deref().map_or_default(nodes),
        };
        let found = directory.is_some() || !process_filter.namespaces.is_empty();

        let killed = process_filter.kill_all();
        process_filter.remove_cgroups();
        for node in &process_filter.nodes {
            remove_file(Path::new(&format!("/run/shoal-lease-{node}")))?;
        }
        for namespace in &all_namespaces {
            namespace.remove().context("cannot remove a network namespace")?;
        }
        if let Some(directory) = &directory {
            unmount_below(directory);
            remove_directory(directory)?;
        }

        killed?;
        for note in ["directory", "kept"] {
            remove_file(&Path::new(RECORD).join(note))?;
        }
        Ok(found)
    }

    /// Returns the recorded directory, if it exists and has the name of a demo directory.
    fn directory(&self) -> Option<PathBuf> {
        let recorded = fs::read_to_string(Path::new(RECORD).join("directory")).ok()?;
        let path = PathBuf::from(recorded);
        let named = path.file_name()?.to_str()?.starts_with(PREFIX) && path.is_absolute();
        (named && fs::symlink_metadata(&path).ok()?.is_dir()).then_some(path)
    }
}

impl Drop for Leftovers {
    fn drop(&mut self) {
        let record = Path::new(RECORD);
        if !self.is_kept() && !record.join("directory").exists() {
            // Remove the lock file while the lock is still held. The next demo creates a new lock file.
            let _ = fs::remove_file(record.join("lock"));
            let _ = fs::remove_dir(record);
        }
    }
}

/// Returns the node IDs that are listed in a demo's directory.
pub(super) fn nodes(directory: &Path) -> BTreeSet<String> {
    let text = fs::read_to_string(directory.join(NODES)).unwrap_or_default();
    // IDs become parts of paths, so accept only letters and digits.
    let plain = |line: &&str| !line.is_empty() && line.bytes().all(|byte| byte.is_ascii_alphanumeric());
    text.lines().filter(plain).map(str::to_owned).collect()
}

/// Unmounts everything below a directory.
fn unmount_below(directory: &Path) {
    let text = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let points = text.lines().filter_map(|line| line.split(' ').nth(4)).map(PathBuf::from);
    let mut below: Vec<PathBuf> = points.filter(|point| point.starts_with(directory)).collect();
    below.sort();
    for point in below.iter().rev() {
        let _ = umount2(point, MntFlags::MNT_DETACH);
    }
}

/// Removes a directory. Retries for a second, because processes that use it may still be exiting.
fn remove_directory(directory: &Path) -> anyhow::Result<()> {
    let mut last = Ok(());
    for _ in 0..20 {
        last = fs::remove_dir_all(directory);
        match &last {
            Ok(()) => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(_) => std::thread::sleep(std::time::Duration::from_millis(50)),
        }
    }
    last.with_context(|| format!("cannot remove {}", directory.display()))
}

fn remove_file(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        done => done,
    }
}
