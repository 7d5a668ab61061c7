//! The node's data directory, which is created on demand and locked by one process at a time.
//!
//! A killed process releases its resources one by one while its threads exit, so the lock can become free before the
//! ports and the network interface do. The lock file therefore records its holder, and the next process waits until
//! that holder has exited completely.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use shoal_sys::file;

use super::StoreError;

/// Name of the lock file.
pub const LOCK: &str = "lock";
/// Name of the marker file that records that the directory was once private.
const PRIVATE: &str = "private";
/// How long to wait for a killed process to exit.
const HOLDER_EXIT_MAX: Duration = Duration::from_secs(3);

/// A locked data directory. The lock is released when the value is dropped or the process exits.
#[derive(Debug)]
pub struct DataDirectory {
    path: PathBuf,
    _lock: File,
}

impl DataDirectory {
    /// Creates the directory with mode 0700 if it is missing, and locks it. Waits up to 3 s for the previous holder.
    ///
    /// # Errors
    /// Fails if the directory cannot be created, is accessible to other users, or is locked by another process.
    pub fn open(path: impl Into<PathBuf>) -> Result<Self, StoreError> {
        let path = path.into();
        let failed = |source: io::Error| StoreError::Directory { path: path.clone(), source };
        file::create_directory(&path).map_err(failed)?;
        keep_private(&path)?;

        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).mode(file::SECRET_MODE);
        let lock = options.open(path.join(LOCK)).map_err(failed)?;

        let deadline = Instant::now() + HOLDER_EXIT_MAX;
        while Instant::now() < deadline {
            match lock.try_lock() {
                Ok(()) if last_holder_is_gone(&lock) => {
                    write_holder(&lock).map_err(failed)?;
                    return Ok(Self { path, _lock: lock });
                }
                Ok(()) => lock.unlock().map_err(failed)?,
                Err(TryLockError::WouldBlock) => {}
                Err(TryLockError::Error(error)) => return Err(failed(error)),
            }
            std::thread::sleep(Duration::from_millis(2));
        }

        Err(StoreError::Locked { path })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Makes an empty directory private, and rejects a directory that used to be private but no longer is.
///
/// A directory that was never private only causes a warning. It may contain files that other users need, and releases
/// before format 5 accepted it.
fn keep_private(path: &Path) -> Result<(), StoreError> {
    let failed = |source| StoreError::Directory { path: path.to_path_buf(), source };
    if fs::read_dir(path).map_err(failed)?.flatten().all(|entry| entry.file_name() == "lost+found") {
        // If the file system does not support modes, the check below reports it.
        let _ = fs::set_permissions(path, fs::Permissions::from_mode(file::DIRECTORY_MODE));
    }

    let mode = fs::metadata(path).map_err(failed)?.permissions().mode() & 0o777;
    let marker = path.join(PRIVATE);
    if mode & 0o066 != 0 {
        let exposed = StoreError::Exposed { path: path.to_path_buf(), mode };
        if marker.exists() {
            return Err(exposed);
        }
        tracing::warn!("{exposed}");
    } else if !marker.exists() {
        // If the disk is full, the next start tries again.
        let _ = File::create(marker);
    }
    Ok(())
}

/// Writes this process's id and start time to the lock file.
fn write_holder(lock: &File) -> io::Result<()> {
    let pid = std::process::id();
    let name = format!("{pid} {}", started(pid).unwrap_or_default());
    // Overwrite in place, because a full disk may have no block left after a truncation.
    lock.write_all_at(name.as_bytes(), 0)?;
    lock.set_len(name.len() as u64)
}

/// Returns `true` if the process recorded in the lock file has exited, including all its threads.
fn last_holder_is_gone(lock: &File) -> bool {
    let mut holder = [0; 64];
    // An unreadable or malformed file means that there was no previous holder.
    let length = lock.read_at(&mut holder, 0).unwrap_or_default();
    let holder = str::from_utf8(&holder[..length]).unwrap_or_default();
    let parsed = holder.split_once(' ').and_then(|(pid, start)| Some((pid.parse().ok()?, start.parse().ok()?)));
    let Some((pid, start)): Option<(u32, u64)> = parsed else { return true };

    let threads = fs::read_dir(format!("/proc/{pid}/task")).map_or(0, Iterator::count);
    pid == std::process::id() || started(pid) != Some(start) || (threads <= 1 && state(pid) == Some('Z'))
}

/// Returns the start time of a process in clock ticks since boot. The pid and start time identify a process.
fn started(pid: u32) -> Option<u64> {
    stat(pid)?.split(' ').nth(19)?.parse().ok()
}

/// Returns the state letter from proc(5). `Z` means that the main thread has exited.
fn state(pid: u32) -> Option<char> {
    stat(pid)?.chars().next()
}

/// Returns the fields of `/proc/<pid>/stat`, beginning with the state.
fn stat(pid: u32) -> Option<String> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The command name in parentheses can itself contain parentheses.
    Some(stat.rsplit_once(") ")?.1.to_owned())
}
