//! Protects an image from pruning while it is being fetched or is needed, even if it has no name.

use std::sync::Arc;

use super::ImageStore;
use crate::digest::Digest;

/// A guard that protects an image from pruning until it is dropped.
#[derive(Debug)]
pub struct ImageHold {
    store: Arc<ImageStore>,
    digest: Digest,
}

impl ImageHold {
    /// Protects the image with this manifest or index digest. The image does not have to be in the store yet.
    ///
    /// A hold on an image ID (the configuration digest) also keeps the image registered when it is removed.
    pub fn new(store: &Arc<ImageStore>, digest: Digest) -> Self {
        *store.held.lock().entry(digest).or_default() += 1;
        Self { store: Arc::clone(store), digest }
    }
}

impl Drop for ImageHold {
    fn drop(&mut self) {
        let mut held = self.store.held.lock();
        if let Some(holders) = held.get_mut(&self.digest) {
            *holders -= 1;
            if *holders == 0 {
                held.remove(&self.digest);
            }
        }
    }
}

impl ImageStore {
    /// Returns `true` if there is an [`ImageHold`] on exactly this digest.
    pub fn is_held(&self, digest: &Digest) -> bool {
        self.held.lock().contains_key(digest)
    }

    pub(super) fn held(&self) -> Vec<Digest> {
        self.held.lock().keys().copied().collect()
    }
}
