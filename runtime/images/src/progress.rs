//! Reports the progress of fetching or pushing an image.

use super::{digest::Digest, document::Descriptor};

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

/// A progress report about a blob that is being pushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PushStep {
    /// The registry already has the blob.
    Exists,
    Uploading {
        done_bytes: u64,
    },
    Complete,
}

/// A callback that receives each [`PushStep`]. It must not block.
pub type PushProgress = dyn Fn(Descriptor, PushStep) + Send + Sync;
