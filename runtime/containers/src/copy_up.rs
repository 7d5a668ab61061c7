//! Fills an empty volume with the image's files at the mount target, as Docker does on first use.
//!
//! Owners, modes and timestamps are preserved. The image is untrusted, but the container is not running yet, so its
//! files cannot change during the copy. Symbolic links are copied and never followed. Other containers may change the
//! volume meanwhile, so all writes go through descriptors.
//!
//! A marker file stays in the volume until the copy is on disk. The next container repeats an interrupted copy.

use std::ffi::OsStr;
use std::fs::{self, File, FileTimes, Metadata};
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, OpenHow, ResolveFlag, openat, openat2};
use nix::sys::stat::{Mode, mkdirat};
use nix::unistd::{Gid, Uid, UnlinkatFlags, fchownat, mkfifoat, symlinkat, unlinkat};

/// Maximum number of files and directories to copy.
const ENTRIES_MAX: usize = 1_000_000;
/// Up to this many entries are synced one by one. For more entries, it is faster to sync the whole file system.
const SINGLE_SYNCS_MAX: usize = 64;
/// The marker. It also serves as a lock, and is empty until the copy begins.
const MARKER: &str = ".shoal-filling";

/// Copies a directory's contents, owner and mode into `volume`. Does nothing if the volume is not empty.
///
/// `root` is the host UID of the container's root user, which is 0 except in a user namespace. IDs are shifted so
/// that root is always 0 in the volume.
pub(super) fn fill(source: &OwnedFd, volume: &Path, root: u32) -> io::Result<()> {
    let marker_path = volume.join(MARKER);
    if has_contents(volume)? && fs::symlink_metadata(&marker_path).is_err() {
        return Ok(());
    }

    let top = File::open(volume)?;
    let image = PathBuf::from(format!("/proc/self/fd/{}", source.as_raw_fd()));
    if has_contents(&image)? {
        let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
        let mut marker = File::from(openat(&top, MARKER, flags | OFlag::O_NOCTTY, Mode::from_bits_truncate(0o600))?);
        if !marker.metadata()?.is_file() {
            return Err(io::Error::other(format!("{MARKER} is not a regular file")));
        }
        // Some shares have no locks.
        let _ = marker.lock();

        // Another container may have finished the copy in the meantime.
        let is_repeated = fs::symlink_metadata(&marker_path).is_ok_and(|metadata| metadata.len() > 0);
        if !is_repeated && has_contents(volume)? {
            return remove(&top, MARKER.as_ref());
        }

        marker.write_all(b"shoal is copying the files of an image to this volume.\n")?;
        sync(&marker)?;
        sync(&top)?;
        copy_tree(&image, &top, root, is_repeated)?;
        remove(&top, MARKER.as_ref())?;
    } else {
        // This container is about to write, so a later one must not repeat the copy from another image.
        remove(&top, MARKER.as_ref())?;
    }

    copy_metadata(&top, &fs::metadata(&image)?, root)?;
    sync(&top)
}

fn has_contents(directory: &Path) -> io::Result<bool> {
    Ok(fs::read_dir(directory)?.any(|entry| !entry.is_ok_and(|entry| entry.file_name() == MARKER)))
}

/// Copies and syncs all files. A repeated copy replaces the files of the interrupted one.
fn copy_tree(image: &Path, volume: &File, root: u32, is_repeated: bool) -> io::Result<()> {
    let mut pending = vec![PathBuf::from(".")];
    let mut copied = 0;
    let mut unsynced = Vec::new();
    // Timestamps and modes of directories are set last, after all entries have been written.
    let mut directories = Vec::new();

    while let Some(path) = pending.pop() {
        let to = open_directory(volume, &path)?;
        for entry in fs::read_dir(image.join(&path))? {
            copied += 1;
            if copied > ENTRIES_MAX {
                return Err(io::Error::other(format!("more than {ENTRIES_MAX} files to copy into the volume")));
            }

            let entry = entry?;
            let name = entry.file_name();
            let metadata = entry.metadata()?;
            if name == MARKER {
                continue;
            }
            if metadata.is_dir() {
                match mkdirat(&to, name.as_os_str(), Mode::from_bits_truncate(0o755)) {
                    Ok(()) | Err(Errno::EEXIST) => {}
                    Err(errno) => return Err(errno.into()),
                }
                pending.push(path.join(name));
            } else {
                if is_repeated {
                    remove(&to, &name)?;
                }
                let file = copy_entry(&entry.path(), &to, &name, &metadata, root)?;
                if copied <= SINGLE_SYNCS_MAX {
                    unsynced.extend(file);
                }
            }
        }
        directories.push((fs::metadata(image.join(&path))?, path));
    }

    for (metadata, path) in directories.iter().rev() {
        let directory = open_directory(volume, path)?;
        copy_metadata(&directory, metadata, root)?;
        if copied <= SINGLE_SYNCS_MAX {
            unsynced.push(directory);
        }
    }

    if copied > SINGLE_SYNCS_MAX {
        return Ok(rustix::fs::syncfs(volume)?);
    }
    unsynced.iter().try_for_each(sync)
}

/// Syncs a file or a directory, unless its file system does not support that.
fn sync(file: &File) -> io::Result<()> {
    match file.sync_all() {
        Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => Ok(()),
        synced => synced,
    }
}

fn remove(directory: &File, name: &OsStr) -> io::Result<()> {
    match unlinkat(directory, name, UnlinkatFlags::NoRemoveDir) {
        Ok(()) | Err(Errno::ENOENT) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// Opens a directory in the volume. Fails if another container has replaced a part of the path with a symbolic link.
fn open_directory(volume: &File, path: &Path) -> io::Result<File> {
    let resolve = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS;
    let how = OpenHow::new().flags(OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC).resolve(resolve);
    Ok(openat2(volume, path, how)?.into())
}

/// Returns the copy if it is a regular file.
fn copy_entry(from: &Path, directory: &File, name: &OsStr, metadata: &Metadata, root: u32) -> io::Result<Option<File>> {
    let kind = metadata.file_type();
    let private = Mode::from_bits_truncate(0o600);
    let always = OFlag::O_NOFOLLOW | OFlag::O_NOCTTY | OFlag::O_CLOEXEC;
    let open = |flags| openat(directory, name, flags | always, private).map(File::from);

    if kind.is_symlink() {
        let (uid, gid) = owner(metadata, root);
        symlinkat(&fs::read_link(from)?, directory, name)?;
        fchownat(directory, name, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)), AtFlags::AT_SYMLINK_NOFOLLOW)?;
    } else if kind.is_file() {
        let mut copy = open(OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL)?;
        io::copy(&mut File::open(from)?, &mut copy)?;
        copy_metadata(&copy, metadata, root)?;
        return Ok(Some(copy));
    } else if kind.is_fifo() {
        mkfifoat(directory, name, private)?;
        copy_metadata(&open(OFlag::O_RDONLY | OFlag::O_NONBLOCK)?, metadata, root)?;
    }

    // Sockets and devices are not copied.
    Ok(None)
}

fn owner(metadata: &Metadata, root: u32) -> (u32, u32) {
    // Unmapped IDs appear as `nobody`. That ID is lower than `root` and stays unchanged.
    let id = |id: u32| id.checked_sub(root).unwrap_or(id);
    (id(metadata.uid()), id(metadata.gid()))
}

fn copy_metadata(to: &File, metadata: &Metadata, root: u32) -> io::Result<()> {
    let (uid, gid) = owner(metadata, root);
    fchown(to, Some(uid), Some(gid))?;
    // Set the mode after the owner, because chown clears the setuid and setgid bits.
    to.set_permissions(fs::Permissions::from_mode(metadata.mode() & 0o7777))?;
    to.set_times(FileTimes::new().set_accessed(metadata.accessed()?).set_modified(metadata.modified()?))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn directory_that_became_a_link_is_not_entered() {
        let volume = tempfile::tempdir().unwrap();
        let outside = tempfile::tempdir().unwrap();
        fs::create_dir(outside.path().join("er")).unwrap();
        symlink(outside.path(), volume.path().join("deep")).unwrap();

        let volume = File::open(volume.path()).unwrap();
        assert!(open_directory(&volume, Path::new(".")).is_ok());
        assert!(open_directory(&volume, Path::new("./deep")).is_err());
        assert!(open_directory(&volume, Path::new("./deep/er")).is_err());
    }

    #[test]
    fn fills_once_without_following_links() {
        let top = tempfile::tempdir().unwrap();
        let image = top.path().join("image");
        let volume = top.path().join("volume");
        let outside = top.path().join("out");
        for directory in [&image.join("deep/er"), &volume, &outside] {
            fs::create_dir_all(directory).unwrap();
        }
        fs::write(outside.join("secret"), "secret").unwrap();
        fs::write(image.join("deep/er/file"), "text").unwrap();
        fs::set_permissions(image.join("deep"), fs::Permissions::from_mode(0o711)).unwrap();
        symlink(&outside, image.join("link")).unwrap();

        let open = || OwnedFd::from(File::open(&image).unwrap());
        fill(&open(), &volume, 0).unwrap();
        assert_eq!(fs::read_to_string(volume.join("deep/er/file")).unwrap(), "text");
        assert_eq!(fs::metadata(volume.join("deep")).unwrap().mode() & 0o7777, 0o711);
        assert_eq!(fs::read_link(volume.join("link")).unwrap(), outside);

        fs::write(volume.join(MARKER), "interrupted").unwrap();
        fs::write(volume.join("deep/er/file"), "").unwrap();
        fill(&open(), &volume, 0).unwrap();
        assert_eq!(fs::read_to_string(volume.join("deep/er/file")).unwrap(), "text");
        assert!(!volume.join(MARKER).exists());

        fs::remove_file(volume.join("deep/er/file")).unwrap();
        fill(&open(), &volume, 0).unwrap();
        assert!(!volume.join("deep/er/file").exists(), "a volume that is not empty must stay unchanged");
    }
}
