//! Pruning: removes images without a name, then blobs and layer directories that no remaining image refers to.
//!
//! Input: the images in use. Output: what was removed.

use std::{collections::BTreeSet, fs, thread, time::Duration};

use parking_lot::RwLockWriteGuard;

use super::{ImageStore, StoreError, io_error, unpack::layer_of};
use crate::{digest::Digest, disk::tree_bytes};

/// Time between two attempts to lock the store.
const PAUSE: Duration = Duration::from_millis(20);

/// What pruning removed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pruned {
    /// Manifests of images that had no name and were not in use.
    pub images: Vec<Digest>,
    /// Blobs that were removed.
    pub blobs: Vec<Digest>,
    /// Number of layer directories that were removed.
    pub layers: usize,
    /// Bytes on disk that were freed.
    pub bytes: u64,
}

impl ImageStore {
    /// Removes images without a name, and blobs and layers that no image needs.
    ///
    /// `in_use` has the manifests that must stay although they have no name here: those of tasks that run or will run,
    /// and those that will be fetched, even if they are not here yet. It may have digests of other blobs too. Images
    /// with an [`ImageHold`](super::ImageHold) stay in any case.
    ///
    /// # Errors
    /// [`StoreError::Io`] if the disk fails, [`StoreError::Document`] if a manifest cannot be read. What was removed
    /// until then stays removed; all remaining images are still complete.
    pub fn prune(&self, in_use: &BTreeSet<Digest>) -> Result<Pruned, StoreError> {
        let _activity = self.alone();
        let in_use = &in_use.iter().copied().chain(self.held()).collect();
        let mut pruned = Pruned { images: self.drop_nameless(in_use)?, ..Pruned::default() };
        let mut kept: BTreeSet<Digest> = {
            let index = self.index.lock();
            let indexes = index.images.values().flat_map(|record| &record.indexes);
            index.images.keys().chain(indexes).copied().collect()
        };
        kept.extend(in_use);
        let mut kept_layers = BTreeSet::new();
        for digest in kept.clone() {
            self.keep_parts(&digest, in_use, &mut kept, &mut kept_layers)?;
        }
        self.prune_layers(&kept_layers, &mut pruned)?;
        let path = self.root.join("blobs/sha256");
        for (digest, bytes) in self.blobs.list().map_err(io_error("list", &path))? {
            if !kept.contains(&digest) {
                self.blobs.remove(&digest).map_err(io_error("remove a blob from", &path))?;
                pruned.blobs.push(digest);
                pruned.bytes += bytes;
            }
        }
        Ok(pruned)
    }

    /// Waits until nothing is unpacked or added. Tries the lock instead of waiting in its queue: there it would delay
    /// all who come later, and with them every task that starts.
    fn alone(&self) -> RwLockWriteGuard<'_, ()> {
        loop {
            match self.blobs.activity.try_write() {
                Some(guard) => return guard,
                None => thread::sleep(PAUSE),
            }
        }
    }

    fn drop_nameless(&self, in_use: &BTreeSet<Digest>) -> Result<Vec<Digest>, StoreError> {
        self.change(|index| {
            let nameless = index.images.iter().filter(|(digest, record)| {
                let mut names = [*digest, &record.config].into_iter().chain(&record.indexes);
                record.references.is_empty() && !names.any(|name| in_use.contains(name))
            });
            let nameless: Vec<Digest> = nameless.map(|(digest, _)| *digest).collect();
            index.images.retain(|digest, _| !nameless.contains(digest));
            nameless
        })
    }

    /// Adds the blobs and layers that a kept manifest refers to.
    fn keep_parts(
        &self,
        digest: &Digest,
        in_use: &BTreeSet<Digest>,
        kept: &mut BTreeSet<Digest>,
        kept_layers: &mut BTreeSet<Digest>,
    ) -> Result<(), StoreError> {
        match self.manifest_of(digest) {
            Ok(Some((digest, manifest))) => {
                kept.insert(digest);
                kept.extend(manifest.blobs().map(|blob| blob.digest));
            }
            Ok(None) => return Ok(()),
            Err(StoreError::Document { .. } | StoreError::Platform { .. }) if in_use.contains(digest) => return Ok(()),
            Err(error) => return Err(error),
        }
        match self.image(digest) {
            Ok(image) => kept_layers.extend(image.layers.iter().map(|layer| layer.diff_id)),
            // An incomplete image has no layer directories.
            Err(StoreError::Incomplete { .. } | StoreError::Document { .. } | StoreError::Platform { .. }) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn prune_layers(&self, kept: &BTreeSet<Digest>, pruned: &mut Pruned) -> Result<(), StoreError> {
        let layers = self.root.join("layers");
        for entry in fs::read_dir(&layers).map_err(io_error("list", &layers))? {
            let entry = entry.map_err(io_error("list", &layers))?;
            let layer = entry.file_name().to_str().and_then(layer_of);
            if layer.is_some_and(|layer| kept.contains(&layer)) {
                continue;
            }
            let path = entry.path();
            pruned.bytes += tree_bytes(&path);
            self.temp.discard(&path).map_err(io_error("remove", &path))?;
            pruned.layers += 1;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_waits_for_a_prune_that_waits() {
        let folder = tempfile::tempdir().unwrap();
        let store = ImageStore::open(folder.path()).unwrap();
        thread::scope(|scope| {
            let unpacking = store.blobs.activity.read();
            let pruning = scope.spawn(|| store.prune(&BTreeSet::new()).unwrap());
            for _ in 0..10 {
                thread::sleep(PAUSE);
                assert!(store.blobs.activity.try_read().is_some());
            }
            assert!(!pruning.is_finished());
            drop(unpacking);
        });
    }
}
