//! Measures the disk usage of directories.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Returns the disk usage of a directory tree in bytes. Unreadable entries are skipped, so use this only for display.
pub fn tree_bytes(root: &Path) -> u64 {
    tree_bytes_until(root, || false)
}

/// Like [`tree_bytes`], but returns a partial sum as soon as `is_cancelled` returns `true`.
pub fn tree_bytes_until(root: &Path, is_cancelled: impl Fn() -> bool) -> u64 {
    let mut pending = vec![root.to_owned()];
    let mut bytes = 0;
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            if is_cancelled() {
                return bytes;
            }
            // This does not follow symbolic links, which could lead out of the directory.
            let Ok(metadata) = entry.metadata() else { continue };
            bytes += metadata.blocks() * 512;
            if metadata.is_dir() {
                pending.push(entry.path());
            }
        }
    }
    bytes
}
