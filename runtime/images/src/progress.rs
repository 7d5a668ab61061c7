//! Reports the progress of fetching an image from a registry or from other nodes.

use super::digest::Digest;

/// A progress report about a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The blob is needed and will be fetched.
    Wanted(Digest),
    /// The blob is already in the store.
    Exists(Digest),
    /// A part of the blob has arrived.
    Downloading { digest: Digest, done_bytes: u64, total_bytes: u64 },
    /// The blob is complete and verified.
    Complete(Digest),
}

/// A callback that receives each [`Step`]. It must not block.
pub type Progress = dyn Fn(Step) + Send + Sync;
