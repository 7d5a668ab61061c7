//! Unfinished blobs: a blob that is still being written can be read up to that point.
//!
//! So a node passes a blob on to the next while it still fetches it, and the first source sends it only once. The
//! bytes are not verified yet: the reader checks the digest at the end.

use std::{collections::BTreeMap, fs::File, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::ImageStore;
use crate::digest::Digest;

/// A blob that is still being written.
#[derive(Clone, Debug)]
pub struct UnfinishedBlob {
    /// The file that it is written to, which stays readable when the blob is complete. Shared: read it by position
    /// only.
    pub file: Arc<File>,
    /// Length of the whole blob in bytes.
    pub bytes: u64,
    /// Number of bytes written. The sender is dropped with the writer. If bytes are missing then, the blob has failed.
    pub written: watch::Receiver<u64>,
}

/// All unfinished blobs. Those whose writers are gone are removed when the next is added or looked for.
#[derive(Debug, Default)]
pub(super) struct UnfinishedBlobs(Mutex<BTreeMap<Digest, UnfinishedBlob>>);

impl UnfinishedBlobs {
    /// Adds a blob unless it is there already. Returns `true` if it was added.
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
