//! Finds stored data by its digest, so that an archive does not have to contain it.
//!
//! `docker save` writes layers uncompressed, whereas a node that pulled them has them compressed. Both forms match.

use std::{
    cell::OnceCell,
    collections::BTreeMap,
    io::{self, Read},
};

use super::ImageStore;
use crate::{compression::decompress, digest::Digest};

pub(crate) struct Contents<'a> {
    store: &'a ImageStore,
    /// The blob of each layer, by the digest of the uncompressed layer.
    layers: OnceCell<BTreeMap<Digest, Digest>>,
}

impl<'a> Contents<'a> {
    pub(super) fn of(store: &'a ImageStore) -> Self {
        Self { store, layers: OnceCell::new() }
    }

    /// Opens the data with this digest. The caller must verify it, because an image can misstate its layers.
    pub(crate) fn open(&self, digest: &Digest) -> Option<Box<dyn Read>> {
        if let Some((file, _)) = self.store.open_blob(digest) {
            return Some(Box::new(file));
        }

        let layers = self.layers.get_or_init(|| {
            let images = self.store.digests().into_iter().filter_map(|digest| self.store.image(&digest).ok());
            images.flat_map(|image| image.layers).map(|layer| (layer.diff_id, layer.blob.digest)).collect()
        });
        let (file, _) = self.store.open_blob(layers.get(digest)?)?;
        Some(Box::new(io::BufReader::new(decompress(file).ok()?)))
    }
}

impl ImageStore {
    /// Returns the digests that an archive can refer to with a [link](crate::STORED_LINK_PREFIX).
    pub fn stored_among(&self, mut digests: Vec<Digest>) -> Vec<Digest> {
        let contents = Contents::of(self);
        digests.retain(|digest| contents.open(digest).is_some());
        digests
    }
}
