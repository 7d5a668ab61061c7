//! Keeps partly fetched blobs, so that the next fetch can resume where the last one stopped.
//!
//! The partial data is not verified. The complete blob is checked against its digest like any other. Partial blobs are
//! limited in number and age, and are discarded when the disk is full.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use shoal_cluster::NodeId;
use shoal_images::{BlobWriter, Digest};

/// The maximum number of partial blobs, enough for the layers of a few images.
const PARTIAL_BLOBS_MAX: usize = 64;
/// How long a partial blob is kept. This exceeds the longest delay between two attempts to start a task.
const KEPT_MAX: Duration = Duration::from_mins(10);

/// The first bytes of a blob.
pub(super) struct PartialBlob {
    pub(super) writer: BlobWriter,
    /// The nodes that sent the bytes.
    pub(super) senders: Vec<NodeId>,
}

/// The partial blobs, each with the time at which it was stored.
#[derive(Default)]
pub(super) struct PartialBlobs(Mutex<HashMap<Digest, (Instant, PartialBlob)>>);

impl PartialBlobs {
    /// Stores a partial blob, and evicts the oldest if the limit is exceeded.
    pub(super) fn keep(&self, digest: Digest, mut part: PartialBlob) {
        // Peers that are streaming this blob from us must stop waiting for more.
        part.writer.unshare();

        let mut all = self.lock();
        all.insert(digest, (Instant::now(), part));
        if all.len() > PARTIAL_BLOBS_MAX
            && let Some(oldest) = all.iter().min_by_key(|(_, (since, _))| *since).map(|(digest, _)| *digest)
        {
            all.remove(&oldest);
        }
    }

    /// Removes and returns the partial blob with this digest.
    pub(super) fn take(&self, digest: &Digest) -> Option<PartialBlob> {
        self.lock().remove(digest).map(|(_, part)| part)
    }

    /// Discards the expired partial blobs, or all of them if `everything` is set.
    pub(super) fn forget(&self, everything: bool) {
        self.lock().retain(|_, (since, _)| !everything && since.elapsed() < KEPT_MAX);
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Digest, (Instant, PartialBlob)>> {
        self.0.lock()
    }
}
