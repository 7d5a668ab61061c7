//! Holds: keep an image from being pruned while it is fetched or needed, though no name refers to it.

use std::sync::Arc;

use super::ImageStore;
use crate::digest::Digest;

/// Keeps an image from being pruned until this is dropped.
#[derive(Debug)]
pub struct ImageHold {
    store: Arc<ImageStore>,
    digest: Digest,
}

impl ImageHold {
    /// Keeps the image with this manifest or index, which need not be here yet.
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
    pub(super) fn held(&self) -> Vec<Digest> {
        self.held.lock().keys().copied().collect()
    }
}
