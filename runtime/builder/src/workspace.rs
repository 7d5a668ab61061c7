//! Manages the builder's directories: a workspace for each build, and the cache that all builds share.
//!
//! Each build holds a shared lock on the cache. Cleaning up and pruning need the exclusive lock.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::Result;
use shoal_images::disk::tree_bytes;
use shoal_images::{Digest, ImageStore};
use tokio::runtime::Handle;

use super::buildah::{self, Buildah, stdout_of};
use super::secrets;

const CGROUP_ROOT: &str = "/sys/fs/cgroup";
/// The number of attempts to remove a cgroup while its processes exit, and the pause between them.
/// The directory with a file for the boot during which the cache was last changed, until the cache has been synced.
const UNSYNCED: &str = "unsynced";
const CGROUP_ATTEMPTS: u32 = 100;
const CGROUP_PAUSE: Duration = Duration::from_millis(50);

/// The build cache of a node. All methods block.
#[derive(Clone, Debug)]
pub struct Cache {
    root: PathBuf,
}

/// The files of one build.
#[derive(Debug)]
pub struct Workspace {
    /// A random ID with 64 hexadecimal digits.
    pub id: String,
    pub(super) cache: Cache,
    lock: File,
}

impl Cache {
    pub fn of(store: &ImageStore) -> Self {
        let root = store.root().join("builder");
        Self { root: std::path::absolute(&root).unwrap_or(root) }
    }

    pub(super) fn storage(&self) -> PathBuf {
        self.root.join("cache/storage")
    }

    pub(super) fn run_state(&self) -> PathBuf {
        self.root.join("cache/run")
    }

    /// Returns buildah's temporary directory, which also contains the directories of `RUN --mount=type=cache`.
    pub(super) fn temp(&self) -> PathBuf {
        self.root.join("cache/tmp")
    }

    pub fn size_bytes(&self) -> u64 {
        if self.storage().exists() { tree_bytes(&self.root.join("cache")) } else { 0 }
    }

    /// Returns the start time of the last build.
    pub fn last_used(&self) -> Option<SystemTime> {
        self.root.join("lock").metadata().and_then(|lock| lock.modified()).ok()
    }

    /// Removes the cache unless a build is running. Returns the number of bytes that were freed.
    pub fn prune(&self) -> io::Result<u64> {
        let Some(_lock) = self.lock_if_idle()? else { return Ok(0) };
        let bytes = self.size_bytes();
        self.discard()?;
        Ok(bytes)
    }

    /// Removes the remains of interrupted builds, unless a build is running. Call this on a blocking thread.
    pub fn clean_up(&self) {
        if let Err(error) = self.try_clean_up() {
            tracing::warn!(error = format!("{error:#}"), "cannot clean up after an interrupted build");
        }
    }

    fn try_clean_up(&self) -> Result<()> {
        let Some(lock) = self.lock_if_idle()? else { return Ok(()) };
        remove_tree(&self.root.join("discarded"))?;
        self.discard_after_power_cut()?;
        let interrupted = names_in(&self.root.join("work"));
        if interrupted.is_empty() {
            return Ok(self.sync()?);
        }

        // If this cleanup is interrupted too, its own workspace causes another one.
        let workspace = Workspace::with_lock(self.clone(), lock)?;
        for id in interrupted {
            self.remove_workspace(&id)?;
        }
        remove_tree(&self.run_state())?;
        for name in names_in(&self.temp()).iter().filter(|name| !name.starts_with("buildah-cache")) {
            remove_tree(&self.temp().join(name))?;
        }

        let remove_containers =
            async { stdout_of(Buildah::find().await?.command(&workspace, "rm").arg("--all")).await };
        if let Err(error) = Handle::current().block_on(remove_containers) {
            tracing::warn!(error = format!("{error:#}"), "discarding the build cache");
            self.discard()?;
        }
        Ok(self.remove_workspace(&workspace.id)?)
    }

    /// buildah does not sync its layers, and would reuse layers whose files a power cut has emptied.
    fn discard_after_power_cut(&self) -> io::Result<()> {
        let boot = boot_id()?;
        if names_in(&self.root.join(UNSYNCED)).iter().any(|name| *name != boot) {
            self.discard()?;
            self.sync()?;
        }
        Ok(())
    }

    fn mark_unsynced(&self) -> io::Result<()> {
        let marks = self.root.join(UNSYNCED);
        fs::create_dir_all(&marks)?;
        File::create(marks.join(boot_id()?))?;
        shoal_sys::file::sync_directory(&marks)?;
        shoal_sys::file::sync_directory(&self.root)
    }

    fn sync(&self) -> io::Result<()> {
        let marks = self.root.join(UNSYNCED);
        if marks.exists() {
            shoal_sys::file::sync_file_system(&self.root)?;
        }
        remove_tree(&marks)
    }

    fn lock_if_idle(&self) -> io::Result<Option<File>> {
        let lock = match File::open(self.root.join("lock")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };

        match lock.try_lock() {
            Ok(()) => Ok(Some(lock)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// Removes the cache. It is renamed first, so that a crash cannot leave half of a cache.
    fn discard(&self) -> io::Result<()> {
        let discarded = self.root.join("discarded");
        remove_tree(&discarded)?;

        match fs::rename(self.root.join("cache"), &discarded) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            renamed => renamed.and_then(|()| remove_tree(&discarded)),
        }
    }

    fn remove_workspace(&self, id: &str) -> io::Result<()> {
        remove_cgroup(&cgroup_name(id));
        remove_tree(&self.root.join("work").join(id))
    }
}

impl Workspace {
    /// Creates a workspace. This call blocks while the cache is being pruned.
    pub fn create(cache: Cache) -> io::Result<Self> {
        fs::create_dir_all(&cache.root)?;
        if let Some(_lock) = cache.lock_if_idle()? {
            cache.discard_after_power_cut()?;
        }

        let lock = File::create(cache.root.join("lock"))?;
        lock.lock_shared()?;
        lock.set_modified(SystemTime::now())?;
        cache.mark_unsynced()?;

        Self::with_lock(cache, lock)
    }

    fn with_lock(cache: Cache, lock: File) -> io::Result<Self> {
        let workspace = Self { id: Digest::from_bytes(shoal_sys::random::random()).hex(), cache, lock };
        fs::create_dir_all(workspace.path(""))?;
        fs::create_dir_all(workspace.cache.temp())?;

        buildah::configure(&workspace)?;
        Ok(workspace)
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.cache.root.join("work").join(&self.id).join(name)
    }

    /// Returns the name of the cgroup for `RUN` instructions.
    pub(super) fn cgroup(&self) -> String {
        cgroup_name(&self.id)
    }

    /// Removes the workspace. If buildah was killed, the workspace stays until no other build is running, because it
    /// marks the cache as needing a cleanup. Call this on a blocking thread.
    pub fn close(&self, was_interrupted: bool) {
        let removed = if was_interrupted {
            remove_tree(&self.path(secrets::DIRECTORY))
        } else {
            self.cache.remove_workspace(&self.id)
        };
        if let Err(error) = removed.and(self.lock.unlock()) {
            tracing::warn!(%error, "cannot remove the files of a build");
        }
        self.cache.clean_up();
    }
}

fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

fn cgroup_name(id: &str) -> String {
    format!("shoal-build-{id:.16}")
}

/// Removes a top-level cgroup from the unified hierarchy and from each version 1 hierarchy.
fn remove_cgroup(name: &str) {
    let root = Path::new(CGROUP_ROOT);
    let mut paths: Vec<PathBuf> = names_in(root).iter().map(|hierarchy| root.join(hierarchy).join(name)).collect();
    paths.push(root.join(name));

    for _ in 0..CGROUP_ATTEMPTS {
        paths.retain(|path| fs::remove_dir(path).is_err_and(|error| error.kind() == io::ErrorKind::ResourceBusy));
        if paths.is_empty() {
            return;
        }
        std::thread::sleep(CGROUP_PAUSE);
    }
    tracing::warn!(cgroup = name, "cannot remove the cgroup of a build");
}

fn names_in(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

/// Removes a file or a directory tree if it exists.
fn remove_tree(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotADirectory => fs::remove_file(path),
        result => result,
    }
}
