//! Tells whether a directory tree still has the same files, from their names, sizes and modification times.
//!
//! Owners, modes and the times of directories are ignored, because many entrypoints change them at every start.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// The runtime copies no more entries than this from an image.
const ENTRIES_MAX: usize = 1_000_000;

/// The sorted hashes of all entries. It is stored on disk, and another hash function would make all volumes changed.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Fingerprint(Vec<u64>);

impl Fingerprint {
    /// Returns `None` if the tree cannot be read or is too large.
    pub(super) fn of(root: &Path) -> Option<Self> {
        Self::of_accepted(root, |_, _| true)
    }

    /// Returns the fingerprint of a volume, unless it has a file that the image does not have below `target`.
    pub(super) fn of_image_files(root: &Path, layers: &[PathBuf], target: &str) -> Option<Self> {
        Self::of_accepted(root, |path, metadata| {
            let in_image = Path::new(target.trim_start_matches('/')).join(path);
            let original = layers.iter().rev().find_map(|layer| layer.join(&in_image).symlink_metadata().ok());
            original.is_some_and(|original| {
                // The copy of a link or a pipe has a new time.
                let is_equal = original.len() == metadata.len() && original.modified().ok() == metadata.modified().ok();
                original.file_type() == metadata.file_type() && (is_equal || !metadata.is_file())
            })
        })
    }

    /// Stops at the first difference, so the cost never exceeds that of the original tree. An error is a difference.
    pub(super) fn matches(&self, root: &Path) -> bool {
        let mut count = 0;
        let walked = all_entries(root, |path, metadata| {
            count += 1;
            self.0.binary_search(&hash(path, metadata)).is_ok()
        });
        walked.unwrap_or(false) && count == self.0.len()
    }

    fn of_accepted(root: &Path, accepts: impl Fn(&Path, &Metadata) -> bool) -> Option<Self> {
        let mut hashes = Vec::new();
        let walked = all_entries(root, |path, metadata| {
            hashes.push(hash(path, metadata));
            hashes.len() <= ENTRIES_MAX && accepts(path, metadata)
        });

        hashes.sort_unstable();
        walked.ok()?.then_some(Self(hashes))
    }
}

/// Returns `true` if `accepts` holds for the relative path of each entry. Links are not followed, and sockets are
/// skipped because they hold no data.
fn all_entries(root: &Path, mut accepts: impl FnMut(&Path, &Metadata) -> bool) -> io::Result<bool> {
    let mut pending = vec![PathBuf::new()];
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(root.join(&directory))? {
            let entry = entry?;
            let metadata = entry.metadata()?;
            let path = directory.join(entry.file_name());
            if !metadata.file_type().is_socket() && !accepts(&path, &metadata) {
                return Ok(false);
            }
            if metadata.is_dir() {
                pending.push(path);
            }
        }
    }
    Ok(true)
}

fn hash(path: &Path, metadata: &Metadata) -> u64 {
    let mut hasher = Sha256::new();
    hasher.update(path.as_os_str().as_bytes());
    if !metadata.is_dir() {
        hasher.update([0]);
        hasher.update(metadata.len().to_be_bytes());
        hasher.update(metadata.mtime().to_be_bytes());
        hasher.update(metadata.mtime_nsec().to_be_bytes());
    }
    hasher.finalize().iter().take(8).fold(0, |hash, byte| (hash << 8) | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::time::SystemTime;

    use super::*;

    fn write_old(path: &Path) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "image").unwrap();
        fs::File::open(path).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    }

    fn matches_after(change: impl FnOnce(&Path) -> io::Result<()>) -> bool {
        let top = tempfile::tempdir().unwrap();
        write_old(&top.path().join("etc/file"));
        let fingerprint = Fingerprint::of(top.path()).unwrap();
        change(&top.path().join("etc")).unwrap();
        fingerprint.matches(top.path())
    }

    #[test]
    fn written_added_and_removed_files_are_changes() {
        assert!(!matches_after(|etc| fs::write(etc.join("file"), "other")));
        assert!(!matches_after(|etc| fs::write(etc.join("new"), "")));
        assert!(!matches_after(|etc| fs::create_dir(etc.join("new"))));
        assert!(!matches_after(|etc| fs::remove_file(etc.join("file"))));
        assert!(!matches_after(|etc| fs::rename(etc.join("file"), etc.join("new"))));
    }

    #[test]
    fn modes_and_temporary_files_are_no_changes() {
        assert!(matches_after(|etc| fs::set_permissions(etc, fs::Permissions::from_mode(0o700))));
        assert!(matches_after(|etc| fs::write(etc.join("new"), "").and_then(|()| fs::remove_file(etc.join("new")))));
    }

    #[test]
    fn volume_is_compared_with_the_layers() {
        let top = tempfile::tempdir().unwrap();
        let layers = ["lower", "upper"].map(|layer| top.path().join(layer));
        let volume = top.path().join("volume");
        write_old(&layers[0].join("data/etc/file"));
        write_old(&volume.join("etc/file"));
        assert!(Fingerprint::of_image_files(&volume, &layers, "/data").is_some());

        fs::write(volume.join("etc/file"), "other").unwrap();
        assert_eq!(Fingerprint::of_image_files(&volume, &layers, "/data"), None);
    }
}
