//! Syncs unpacked layers in the background, and marks them as safe to use after a reboot.
//!
//! The mark is an extended attribute of the layer's directory, so it cannot outlive the files that it describes.

use std::fs::{self, File};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{io, thread};

use rustix::fs::{XattrFlags, fsetxattr, lgetxattr, syncfs};

use super::ImageStore;

const MARK: &str = "trusted.shoal.synced";
/// The containers that wait for the layers start first, because a sync slows down their own writes.
const DELAY: Duration = Duration::from_secs(2);
const OPEN_LAYERS_MAX: usize = 256;

pub(super) fn is_synced(layer: &Path) -> bool {
    lgetxattr(layer, MARK, &mut [0_u8; 1][..]).is_ok()
}

impl ImageStore {
    /// Makes all unpacked layers survive a reboot. This blocks.
    pub fn sync_layers(&self) {
        sync_or_warn(&self.root);
    }

    pub(super) fn sync_layers_soon(&self) {
        if self.is_sync_due.swap(true, Ordering::SeqCst) {
            return;
        }

        let root = self.root.clone();
        let is_due = Arc::downgrade(&self.is_sync_due);
        let spawned = thread::Builder::new().name("sync-layers".to_owned()).spawn(move || {
            thread::sleep(DELAY);
            if let Some(is_due) = is_due.upgrade() {
                is_due.store(false, Ordering::SeqCst);
                sync_or_warn(&root);
            }
        });
        if spawned.is_err() {
            self.is_sync_due.store(false, Ordering::SeqCst);
        }
    }
}

fn sync_or_warn(root: &Path) {
    if let Err(error) = sync(&root.join("layers")) {
        tracing::warn!(%error, "cannot sync the image layers, so they will be unpacked again after a reboot");
    }
}

fn sync(layers: &Path) -> io::Result<()> {
    let unsynced: Vec<_> =
        fs::read_dir(layers)?.flatten().map(|entry| entry.path()).filter(|path| !is_synced(path)).collect();
    for paths in unsynced.chunks(OPEN_LAYERS_MAX) {
        // A layer can be removed and unpacked again during the sync, so only these descriptors may be marked.
        let opened: Vec<File> = paths.iter().filter_map(|path| File::open(path).ok()).collect();
        syncfs(File::open(layers)?)?;

        for layer in &opened {
            fsetxattr(layer, MARK, b"1", XattrFlags::empty())?;
        }
        opened.iter().try_for_each(File::sync_all)?;
    }
    Ok(())
}
