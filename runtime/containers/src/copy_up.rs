//! Fills an empty volume with the image's files at the mount target, as Docker does on first use.
//!
//! Owners, modes and timestamps are preserved. The image is untrusted, but the container is not running yet, so its
//! files cannot change during the copy. Symbolic links are copied and never followed.

use std::fs::{self, File, FileTimes, Metadata};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, chown, lchown, symlink};
use std::path::{Path, PathBuf};

use nix::sys::stat::Mode;
use nix::unistd::mkfifo;

/// Maximum number of files and directories to copy.
const ENTRIES_MAX: usize = 1_000_000;

/// Copies a directory's contents, owner and mode into `volume`. Does nothing if the volume is not empty.
///
/// `root` is the host UID of the container's root user, which is 0 except in a user namespace. IDs are shifted so
/// that root is always 0 in the volume.
pub(super) fn fill(source: &OwnedFd, volume: &Path, root: u32) -> io::Result<()> {
    if fs::read_dir(volume)?.next().is_some() {
        return Ok(());
    }

    let top = PathBuf::from(format!("/proc/self/fd/{}/.", source.as_raw_fd()));
    let mut pending = vec![(top, volume.to_path_buf())];
    let mut copied = 0;
    // Timestamps and modes of directories are set last, after all entries have been written.
    let mut directories = Vec::new();

    while let Some((from, to)) = pending.pop() {
        for entry in fs::read_dir(&from)? {
            copied += 1;
            if copied > ENTRIES_MAX {
                return Err(io::Error::other(format!("more than {ENTRIES_MAX} files to copy into the volume")));
            }

            let entry = entry?;
            let from = entry.path();
            let to = to.join(entry.file_name());
            let metadata = entry.metadata()?;
            if metadata.is_dir() {
                fs::create_dir(&to)?;
                pending.push((from, to));
            } else {
                copy_entry(&from, &to, &metadata, root)?;
            }
        }
        directories.push((fs::metadata(&from)?, to));
    }

    for (metadata, to) in directories.iter().rev() {
        copy_metadata(to, metadata, root)?;
    }
    Ok(())
}

fn copy_entry(from: &Path, to: &Path, metadata: &Metadata, root: u32) -> io::Result<()> {
    let (uid, gid) = owner(metadata, root);
    let kind = metadata.file_type();

    if kind.is_symlink() {
        symlink(fs::read_link(from)?, to)?;
        return lchown(to, uid, gid);
    }
    if kind.is_file() {
        fs::copy(from, to)?;
        return copy_metadata(to, metadata, root);
    }
    if kind.is_fifo() {
        mkfifo(to, Mode::from_bits_truncate(0o600))?;
        chown(to, uid, gid)?;
        return fs::set_permissions(to, fs::Permissions::from_mode(metadata.mode() & 0o7777));
    }

    // Sockets and devices are not copied.
    Ok(())
}

fn owner(metadata: &Metadata, root: u32) -> (Option<u32>, Option<u32>) {
    // Unmapped IDs appear as `nobody`. That ID is lower than `root` and stays unchanged.
    let id = |id: u32| Some(id.checked_sub(root).unwrap_or(id));
    (id(metadata.uid()), id(metadata.gid()))
}

fn copy_metadata(to: &Path, metadata: &Metadata, root: u32) -> io::Result<()> {
    let (uid, gid) = owner(metadata, root);
    chown(to, uid, gid)?;
    // Set the mode after the owner, because chown clears the setuid and setgid bits.
    fs::set_permissions(to, fs::Permissions::from_mode(metadata.mode() & 0o7777))?;

    let times = FileTimes::new().set_accessed(metadata.accessed()?).set_modified(metadata.modified()?);
    File::open(to)?.set_times(times)
}

#[cfg(test)]
mod tests {
    use super::*;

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

        fs::remove_file(volume.join("deep/er/file")).unwrap();
        fill(&open(), &volume, 0).unwrap();
        assert!(!volume.join("deep/er/file").exists(), "a volume that is not empty must stay unchanged");
    }
}
