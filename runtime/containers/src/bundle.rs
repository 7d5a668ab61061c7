//! Names and accesses the files in a bundle, the directory that holds one container's state.
//!
//! The daemon writes the [`super::ContainerSpec`] to `spec.json`, and the shim writes the [`super::Exit`] to
//! `exit.json`. The empty file `dismissed` marks the exit as acknowledged. `upper` and `work` hold the container's
//! writable layer, and `l/` holds short names for the image layers. `rootfs`, `cgroups`, `mount-N`, `share-N`,
//! `subpath-N` and `runtime` (the OCI runtime's state) are mount points that look empty from the host. The bundle also
//! contains `socket`, `log.json` and `shim.log`. JSON state files are replaced atomically. If the spec names a
//! storage directory, the writable layer, the log and the log position are kept there instead.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use serde::Serialize;
use serde::de::DeserializeOwned;

pub(super) const SPEC: &str = "spec.json";
pub(super) const EXIT: &str = "exit.json";
/// Exists until the shim has created the container.
pub(super) const CREATING: &str = "creating";
/// The greeting of the running container, for a daemon to which the shim does not respond.
pub(super) const STARTED: &str = "started.json";
pub(super) const ACKNOWLEDGED: &str = "dismissed";
/// The value of [`super::Runtime::record_outcome`].
pub(super) const OUTCOME: &str = "outcome.json";
/// The value of [`super::Runtime::record_log_position`].
pub(super) const LOG_POSITION: &str = "log-position.json";
/// Exists while the container may be frozen.
pub(super) const PAUSED: &str = "paused";
/// Exists from [`super::Runtime::freeze`] until the container is thawed.
pub(super) const FROZEN: &str = "frozen";
pub(super) const SOCKET: &str = "socket";
pub(super) const LOG: &str = "log.json";
pub(super) const SHIM_LOG: &str = "shim.log";
pub(super) const ROOTFS: &str = "rootfs";
pub(super) const UPPER: &str = "upper";
pub(super) const WORK: &str = "work";
pub(super) const LAYERS: &str = "l";
pub(super) const CGROUPS: &str = "cgroups";
pub(super) const MOUNT: &str = "mount";
pub(super) const SHARE: &str = "share";
pub(super) const SUBPATH: &str = "subpath";
pub(super) const RUNNING_HOOK: &str = "running-hook";
pub(super) const MOUNTS: &str = "mounts.json";
pub(super) const MOUNT_FAILURE: &str = "mount-failure.json";
pub(super) const RESERVE: &str = "reserve";
pub(super) const CONFIG: &str = "config.json";
pub(super) const CONSOLE: &str = "console";
pub(super) const EXEC_CONSOLE: &str = "exec-console";
pub(super) const EXEC_PROCESS: &str = "exec.json";
pub(super) const LIBCONTAINER: &str = "runtime";

/// Maximum size of a state file that [`read`] accepts.
const FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Creates a directory that only its owner can enter. Fails if the directory exists.
pub(super) fn create_private_dir(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().mode(0o700).create(path)
}

/// Replaces a JSON file atomically. The file is not synced, because a host crash stops the container anyway, and the
/// daemon handles a missing `exit.json`.
pub(super) fn write<T: Serialize>(directory: &Path, name: &str, value: &T) -> io::Result<()> {
    let temporary = draft(directory, name, value)?;
    fs::rename(temporary, directory.join(name))
}

/// Like [`write()`], but a host crash leaves either the old or the new contents.
pub(super) fn write_synced<T: Serialize>(directory: &Path, name: &str, value: &T) -> io::Result<()> {
    let temporary = draft(directory, name, value)?;
    File::open(&temporary)?.sync_all()?;
    fs::rename(temporary, directory.join(name))
}

fn draft<T: Serialize>(directory: &Path, name: &str, value: &T) -> io::Result<PathBuf> {
    let temporary = directory.join(format!("{name}.new"));
    let mut file = File::options().create(true).truncate(true).write(true).mode(0o600).open(&temporary)?;
    file.write_all(&serde_json::to_vec(value)?)?;
    Ok(temporary)
}

/// Reads a file that [`write()`] wrote.
pub(super) fn read<T: DeserializeOwned>(directory: &Path, name: &str) -> io::Result<T> {
    let path = directory.join(name);
    if fs::metadata(&path)?.len() > FILE_BYTES_MAX {
        return Err(io::Error::new(
            io::ErrorKind::FileTooLarge,
            format!("{} is too large for a state file", path.display()),
        ));
    }

    Ok(serde_json::from_slice(&fs::read(path)?)?)
}

/// Removes a directory tree of any depth, using constant stack space and one open directory.
///
/// A container can nest directories too deeply for recursion, so each directory is moved up into `root` before it is
/// emptied. Other processes may still write to subdirectories, but must not write to `root` itself.
pub fn remove_tree(root: &Path) -> io::Result<()> {
    match fs::symlink_metadata(root) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
        Ok(metadata) if !metadata.is_dir() => return fs::remove_file(root),
        Ok(_) => {}
    }

    // The timestamp keeps the prefix distinct from the prefix of an earlier, interrupted removal.
    let prefix = format!(".removing-{}-", SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |age| age.as_nanos()));
    let mut pending: Vec<PathBuf> = vec![root.to_path_buf()];
    let mut moved: u64 = 0;

    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(&directory)? {
            let entry = entry?;
            if !entry.file_type()?.is_dir() {
                fs::remove_file(entry.path())?;
            } else if entry.file_name().to_string_lossy().starts_with(&prefix) {
                // This function moved the directory here while it was reading `root`.
            } else if fs::remove_dir(entry.path()).is_err() {
                let flat = root.join(format!("{prefix}{moved}"));
                moved += 1;
                fs::rename(entry.path(), &flat)?;
                // A running process may have replaced the directory with a symlink before the move.
                if fs::symlink_metadata(&flat)?.is_dir() {
                    pending.push(flat);
                } else {
                    fs::remove_file(flat)?;
                }
            }
        }

        if directory != root {
            fs::remove_dir(&directory)?;
        }
    }

    fs::remove_dir(root)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removes_tree_deeper_than_path_max() {
        let top = tempfile::tempdir().unwrap();
        let root = top.path().join("bundle");
        let outside = top.path().join("outside");
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("kept"), "x").unwrap();
        fs::create_dir(&root).unwrap();

        // No path can reach the bottom, so each iteration wraps the existing tree in a new directory.
        for depth in 0..1_500 {
            let wrap = root.join("wrap");
            fs::create_dir(&wrap).unwrap();
            fs::write(wrap.join("file"), "x").unwrap();
            if depth > 0 {
                fs::rename(root.join("deep"), wrap.join("deep")).unwrap();
            }
            fs::rename(&wrap, root.join("deep")).unwrap();
        }
        std::os::unix::fs::symlink(&outside, root.join("link")).unwrap();

        remove_tree(&root).unwrap();
        assert!(!root.exists());
        assert!(outside.join("kept").exists());
        remove_tree(&root).unwrap();
    }

    #[test]
    fn write_leaves_no_temporary_file() {
        let top = tempfile::tempdir().unwrap();
        write(top.path(), "value.json", &vec![1, 2, 3]).unwrap();
        assert_eq!(read::<Vec<i32>>(top.path(), "value.json").unwrap(), [1, 2, 3]);
        assert_eq!(fs::read_dir(top.path()).unwrap().count(), 1);
    }
}
