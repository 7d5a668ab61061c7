//! Lets readers stream a blob while it is still being written.
//!
//! A node can forward a blob to the next node while it is still downloading, so the original source sends the blob
//! only once. The bytes are not verified yet, so the reader must check the digest at the end.

use std::{collections::BTreeMap, fs::File, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::ImageStore;
use crate::digest::Digest;

/// A blob that is still being written.
#[derive(Clone, Debug)]
pub struct UnfinishedBlob {
    /// The file that is being written. It stays readable after the blob is complete. The descriptor is shared, so use
    /// only positional reads.
    pub file: Arc<File>,
    /// The size of the complete blob.
    pub bytes: u64,
    /// The number of bytes written so far. If the channel closes before this reaches `bytes`, the download has failed.
    pub written: watch::Receiver<u64>,
}

/// All unfinished blobs. Entries whose writer has been dropped are removed on the next access.
#[derive(Debug, Default)]
pub(super) struct UnfinishedBlobs(Mutex<BTreeMap<Digest, UnfinishedBlob>>);

impl UnfinishedBlobs {
    /// Adds a blob unless it is already present. Returns `true` if it was added.
    pub(super) fn add(&self, digest: Digest, unfinished: UnfinishedBlob) -> bool {
        let mut all = self.0.lock();
        all.retain(|_, unfinished| unfinished.written.has_changed().is_ok());
        let is_new = !all.contains_key(&digest);
        all.entry(digest).or_insert(unfinished);
        is_new
    }

    fn find(&self, digest: &Digest) -> Option<UnfinishedBlob> {
        let mut all = self.0.lock();
        all.retain(|_, unfinished| unfinished.written.has_changed().is_ok());
        all.get(digest).cloned()
    }
}

impl ImageStore {
    /// Returns a blob that is still being written, if there is one with this digest.
    pub fn open_unfinished(&self, digest: &Digest) -> Option<UnfinishedBlob> {
        self.blobs.unfinished.find(digest)
    }
}
