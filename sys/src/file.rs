//! Atomic and durable file writes.
//!
//! After a crash, a replaced file has either its old or its new contents.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::Path;

/// Mode of files that contain a secret.
pub const SECRET_MODE: u32 = 0o600;
/// Mode of world-readable files.
pub const PUBLIC_MODE: u32 = 0o644;
/// Mode of the directories that the daemon creates.
pub const DIRECTORY_MODE: u32 = 0o700;

/// Writes `bytes` to a new file at `path` and syncs it, replacing any existing file. The directory entry is only
/// durable after [`sync_directory`] on the parent.
pub fn write_durably(path: &Path, bytes: &[u8], mode: u32) -> io::Result<File> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Ok(()) | Err(_) => {}
    }

    let mut file = OpenOptions::new().read(true).write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    Ok(file)
}

/// Atomically replaces the file at `path`: writes and syncs a temporary file, renames it, and syncs the directory.
pub fn replace(path: &Path, bytes: &[u8], mode: u32) -> io::Result<File> {
    let file = draft(path, bytes, mode)?;
    publish(path)?;
    Ok(file)
}

/// The first half of [`replace`]: writes the temporary file next to `path`. Removes it if the write fails.
pub fn draft(path: &Path, bytes: &[u8], mode: u32) -> io::Result<File> {
    let new = path.with_extension("new");
    let written = write_durably(&new, bytes, mode);
    if written.is_err() {
        let _ = fs::remove_file(&new);
    }
    written
}

/// The second half of [`replace`]: renames the temporary file to `path`.
pub fn publish(path: &Path) -> io::Result<()> {
    rename(&path.with_extension("new"), path)
}

/// Durably renames an entry within its directory.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_directory(parent(to))
}

/// Durably removes a file, if it exists.
pub fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Ok(()) => sync_directory(parent(path)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// Overwrites the start of a file and syncs it. This works on a full disk, but is only atomic for a few bytes.
pub fn overwrite(path: &Path, bytes: &[u8]) -> io::Result<File> {
    let file = OpenOptions::new().write(true).open(path)?;
    file.write_all_at(bytes, 0)?;
    file.sync_all()?;
    Ok(file)
}

/// Makes the entries of a directory durable.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Makes everything on the file system of `path` durable.
pub fn sync_file_system(path: &Path) -> io::Result<()> {
    Ok(rustix::fs::syncfs(File::open(path)?)?)
}

/// Writes the dirty pages of a file, which also write-protects them in every mapping. Unlike a sync, this does not
/// flush the disk, so it costs almost nothing if the file is clean.
#[expect(unsafe_code, reason = "this system call has no safe wrapper")]
pub fn write_back(file: &File) -> io::Result<()> {
    use nix::libc::{SYNC_FILE_RANGE_WAIT_AFTER, SYNC_FILE_RANGE_WAIT_BEFORE, SYNC_FILE_RANGE_WRITE};

    let flags = SYNC_FILE_RANGE_WAIT_BEFORE | SYNC_FILE_RANGE_WRITE | SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: The call takes only numbers, and the descriptor is open.
    let result = unsafe { nix::libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) };
    Ok(nix::errno::Errno::result(result).map(drop)?)
}

/// Creates a directory and its parents, accessible only to the owner. Existing directories are not changed.
pub fn create_directory(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(path)
}

/// Returns the directory that contains `path`.
pub fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
