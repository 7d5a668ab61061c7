//! Partial blobs: the bytes of fetches that ended early, so that the next one resumes there.
//!
//! Input: the writers of such fetches. Output: the same, to the next fetch of the blob. What is kept is not
//! verified; the whole blob is at its end, like every other. Few are kept, for a while, and none while the disk is
//! full.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use shoal_cluster::NodeId;
use shoal_images::{BlobWriter, Digest};

/// Blobs that are kept; the layers of some images.
const PARTIAL_BLOBS_MAX: usize = 64;
/// How long one is kept: longer than the longest pause between two tries of a task.
const KEPT_MAX: Duration = Duration::from_secs(600);

/// The first bytes of a blob.
pub(super) struct PartialBlob {
    /// Holds the bytes.
    pub(super) writer: BlobWriter,
    /// The nodes that sent them.
    pub(super) senders: Vec<NodeId>,
}

/// All partial blobs, with the time since when each is kept.
#[derive(Default)]
pub(super) struct PartialBlobs(Mutex<HashMap<Digest, (Instant, PartialBlob)>>);

impl PartialBlobs {
    /// Keeps a partial blob, and drops the oldest if there are too many.
    pub(super) fn keep(&self, digest: Digest, mut part: PartialBlob) {
        // Peers that read along must not wait for more.
        part.writer.unshare();
        let mut all = self.lock();
        all.insert(digest, (Instant::now(), part));
        if all.len() > PARTIAL_BLOBS_MAX
            && let Some(oldest) = all.iter().min_by_key(|(_, (since, _))| *since).map(|(digest, _)| *digest)
        {
            all.remove(&oldest);
        }
    }

    /// Takes the partial blob of this digest.
    pub(super) fn take(&self, digest: &Digest) -> Option<PartialBlob> {
        self.lock().remove(digest).map(|(_, part)| part)
    }

    /// Drops what was kept for too long, or everything.
    pub(super) fn forget(&self, everything: bool) {
        self.lock().retain(|_, (since, _)| !everything && since.elapsed() < KEPT_MAX);
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Digest, (Instant, PartialBlob)>> {
        self.0.lock()
    }
}
