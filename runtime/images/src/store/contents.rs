//! Finds stored data by its digest, so that an archive does not have to contain it.
//!
//! `docker save` writes layers uncompressed, whereas a node that pulled them has them compressed. Both forms match.

use std::{
    cell::OnceCell,
    collections::BTreeSet,
    io::{self, Read},
};

use super::ImageStore;
use crate::{compression::decompress, digest::Digest};

pub(crate) struct Contents<'a> {
    store: &'a ImageStore,
    /// The uncompressed digest and the blob of each layer.
    layers: OnceCell<BTreeSet<(Digest, Digest)>>,
    /// Whether manifests and configurations can be opened too.
    has_documents: bool,
}

impl<'a> Contents<'a> {
    pub(super) fn of(store: &'a ImageStore) -> Self {
        Self { store, layers: OnceCell::new(), has_documents: true }
    }

    pub(super) fn layers_of(store: &'a ImageStore) -> Self {
        Self { has_documents: false, ..Self::of(store) }
    }

    pub(crate) const fn has_documents(&self) -> bool {
        self.has_documents
    }

    /// Opens the data with this digest. The caller must verify it, because an image can misstate its layers.
    pub(crate) fn open(&self, digest: &Digest) -> Option<Box<dyn Read>> {
        if let Some((file, _)) = self.store.open_blob(digest) {
            return self.may_use(digest).then(|| Box::new(file) as Box<dyn Read>);
        }

        let (_, blob) = self.layers().iter().find(|(diff_id, _)| diff_id == digest)?;
        let (file, _) = self.store.open_blob(blob)?;
        Some(Box::new(io::BufReader::new(decompress(file).ok()?)))
    }

    /// Returns `true` if an archive may leave out this stored blob.
    pub(crate) fn may_use(&self, digest: &Digest) -> bool {
        self.has_documents || self.layers().iter().any(|(_, blob)| blob == digest)
    }

    fn layers(&self) -> &BTreeSet<(Digest, Digest)> {
        self.layers.get_or_init(|| {
            let images = self.store.digests().into_iter().filter_map(|digest| self.store.image(&digest).ok());
            images.flat_map(|image| image.layers).map(|layer| (layer.diff_id, layer.blob.digest)).collect()
        })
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
