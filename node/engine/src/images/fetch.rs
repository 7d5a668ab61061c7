//! Fetches the blobs of an image from peers, several at a time, and switches to another peer when one fails.
//!
//! Every blob is verified against its digest once it is complete, including a blob streamed from a peer that is still
//! fetching it. If a fetch fails, the partial blob is kept for the next attempt.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::membership::member::MemberState;
use shoal_cluster::{NodeId, Views};
use shoal_images::progress::{Progress, Step};
use shoal_images::{BlobWriter, Descriptor, Digest, ImageHold};
use shoal_mesh::transport::blobs::BlobFetchError;
use shoal_sys::error_chain::chain;
use tokio::io::AsyncReadExt;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tracing::{Instrument, debug, debug_span};

use super::Images;
use super::partial_blobs::PartialBlob;
use super::source_order::{SourceOrder, source_order};

/// The number of blobs of one image that are fetched concurrently.
const CONCURRENT_BLOBS: usize = 4;
/// How long a node waits for its predecessors in the chain to start, if some node has the image.
const CHAIN_WAIT: Duration = Duration::from_secs(3);
/// The same timeout if no node has the image, in which case the first node in the chain pulls from the registry.
const REGISTRY_WAIT: Duration = Duration::from_secs(20);
/// A peer that sends nothing for this long is abandoned.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The fetch fails if no peer sends anything for this long. Complete blobs are kept.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before all peers are tried again.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// A peer is skipped after contributing to this many corrupt copies of a blob. One corrupt copy proves nothing: the
/// peer may have forwarded bad data, or completed a blob that another peer started.
const CORRUPT_COPIES_MAX: usize = 2;
/// The size of the buffer that is hashed and written on a blocking thread.
const BATCH_BYTES: usize = 1 << 20;

/// The reason why fetching a blob from one peer failed.
enum FetchError {
    /// The peer failed. Another peer may succeed.
    Peer(String),
    /// This node cannot store the blob, so trying another peer is pointless.
    Disk(String),
}

/// The state of fetching one blob.
struct Fetch<'a> {
    images: &'a Images,
    image: Digest,
    wanted: Descriptor,
    progress: &'a Arc<Progress>,
    /// `None` before the first byte and while a blocking thread is using the writer.
    writer: Option<BlobWriter>,
    /// When data was last received, or when the fetch started.
    last_progress: Instant,
    /// The peers that contributed to a corrupt copy, with one entry per copy.
    suspects: Vec<NodeId>,
    /// The peers that contributed to the current copy.
    senders: Vec<NodeId>,
    /// The error to return if the fetch fails.
    reason: String,
    /// The manifest came from a peer that is still fetching the image, so that peer will soon have this blob.
    is_expected: bool,
}

impl Images {
    /// Fetches all missing blobs of an image from peers. On failure, returns the error from the last peer.
    pub(super) async fn fetch_from_peers(
        self: &Arc<Self>,
        image: Digest,
        progress: &Arc<Progress>,
    ) -> Result<(), String> {
        let _held = ImageHold::new(&self.store, image);
        let mut is_expected = false;
        loop {
            let store = Arc::clone(&self.store);
            let missing = tokio::task::spawn_blocking(move || store.missing(&image)).await;
            let missing = missing.map_err(|error| error.to_string())?.map_err(|error| chain(&error))?;
            if missing.is_empty() {
                return Ok(());
            }

            debug!(blobs = missing.len(), "asking peers for the missing blobs");
            let slots = Arc::new(Semaphore::new(CONCURRENT_BLOBS));
            let mut fetches = JoinSet::new();
            for wanted in missing {
                progress(Step::Wanted(wanted.digest));
                let images = Arc::clone(self);
                let progress = Arc::clone(progress);
                let slots = Arc::clone(&slots);
                let span = debug_span!("blob", digest = %wanted.digest);
                fetches.spawn(async move {
                    // The semaphore is never closed.
                    let _slot = slots.acquire().await;
                    images.fetch_blob(image, wanted, is_expected, &progress).instrument(span).await
                });
            }

            while let Some(fetched) = fetches.join_next().await {
                fetched.map_err(|error| error.to_string())??;
            }
            is_expected = !self.is_on_peer(&image);
        }
    }

    /// Waits for a peer, but fails as soon as the peer is down. A host that loses power resets no connection, and the
    /// replacements of its tasks may be waiting for this image.
    async fn while_up<T>(&self, peer: NodeId, response: impl Future<Output = T>) -> Result<T, String> {
        let mut views = self.views.clone();
        let is_down = |views: &Arc<Views>| views.member(&peer).is_some_and(|member| member.state == MemberState::Down);

        tokio::select! {
            biased;
            response = response => Ok(response),
            true = async { views.wait_for(is_down).await.is_ok() } => Err(format!("node {peer} is down")),
        }
    }

    pub(super) async fn fetch_blob(
        &self,
        image: Digest,
        wanted: Descriptor,
        is_expected: bool,
        progress: &Arc<Progress>,
    ) -> Result<(), String> {
        let (writer, senders) = match self.partial_blobs.take(&wanted.digest) {
            Some(PartialBlob { writer, senders }) => (Some(writer), senders),
            None => (None, Vec::new()),
        };
        Fetch {
            images: self,
            image,
            wanted,
            progress,
            writer,
            last_progress: Instant::now(),
            suspects: Vec::new(),
            senders,
            reason: "no live node has it".to_owned(),
            is_expected,
        }
        .run()
        .await?;

        debug!("stored the blob");
        progress(Step::Complete(wanted.digest));
        Ok(())
    }
}

impl Fetch<'_> {
    async fn run(&mut self) -> Result<(), String> {
        loop {
            let source_order = {
                let views = self.images.views.borrow();
                source_order(&views, self.images.own, &self.image, &self.wanted.digest)
            };

            let waited = self.last_progress.elapsed();
            let chain_wait = if source_order.holders.is_empty() { REGISTRY_WAIT } else { CHAIN_WAIT };
            let is_alone = !self.is_expected && source_order.holders.is_empty() && source_order.ahead.is_empty();
            if self.try_all(&source_order, waited >= chain_wait || source_order.ahead.is_empty()).await? {
                return Ok(());
            }

            if is_alone || waited >= chain_wait.max(PROGRESS_TIMEOUT) {
                return Err(std::mem::take(&mut self.reason));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Tries the predecessors in the chain, then all other peers if `others_too` is set. Returns `true` on success.
    async fn try_all(&mut self, source_order: &SourceOrder, others_too: bool) -> Result<bool, String> {
        let holders = source_order.holders.iter().filter(|_| others_too);
        // Try all connected nodes last, because they may have the blob without having reported it yet.
        let connected: Vec<NodeId> = self
            .images
            .transport
            .iter()
            .flat_map(|transport| transport.peers().into_keys())
            .filter(|_| others_too)
            .collect();

        for peer in source_order.ahead.iter().chain(holders).chain(&connected) {
            let corrupt_copies = self.suspects.iter().filter(|suspect| *suspect == peer).count();
            if corrupt_copies >= CORRUPT_COPIES_MAX || *peer == self.images.own {
                continue;
            }
            match self.fetch_from(*peer).await {
                Ok(()) if self.commit().await? => return Ok(true),
                Ok(()) => {}
                Err(FetchError::Peer(reason)) => {
                    debug!(%peer, reason, "the peer did not provide the blob");
                    self.reason = reason;
                }
                Err(FetchError::Disk(reason)) => return Err(reason),
            }
        }
        Ok(false)
    }

    /// Fetches the rest of the blob from one peer.
    async fn fetch_from(&mut self, peer: NodeId) -> Result<(), FetchError> {
        let from = self.writer.as_ref().map_or(0, BlobWriter::written_bytes);
        let digest = self.wanted.digest.to_string();
        let transport = self.images.transport.as_ref().expect("a node with peers has a transport");
        let opened = self.images.while_up(peer, transport.fetch_blob(peer, &digest, from)).await?;
        let mut blob = opened.map_err(|error| match error {
            BlobFetchError::Io { .. } | BlobFetchError::NotFound { .. } | BlobFetchError::Busy { .. } => {
                error.to_string()
            }
            BlobFetchError::Failed { .. } | BlobFetchError::NotADigest { .. } => chain(&error),
        })?;

        let total_bytes = from + blob.left_bytes();
        if total_bytes > self.wanted.size_bytes {
            return Err(format!(
                "node {peer} offers {total_bytes} bytes for blob {digest}, which is more than expected"
            )
            .into());
        }
        debug!(%peer, from, total_bytes, "receiving the blob");
        self.begin(total_bytes).map_err(|error| FetchError::Disk(disk_error(&error)))?;
        if !self.senders.contains(&peer) {
            self.senders.push(peer);
        }

        let mut batch = Vec::with_capacity(BATCH_BYTES);
        loop {
            let read = self.images.while_up(peer, timeout(STALL_TIMEOUT, blob.read_buf(&mut batch))).await?;
            let ended = match read {
                Ok(Ok(0)) => Some(Ok(())),
                Ok(Ok(_)) => None,
                Ok(Err(error)) => Some(Err(format!("cannot fetch from node {peer}: {error}"))),
                Err(_) => Some(Err(format!("node {peer} stopped sending data"))),
            };

            if ended.is_some() || batch.len() >= BATCH_BYTES / 2 {
                self.write(&mut batch, total_bytes).await?;
            }
            if let Some(ended) = ended {
                return ended.map_err(FetchError::Peer);
            }
        }
    }

    /// Creates the writer unless the fetch is resuming, and shares it so that later nodes in the chain can stream it.
    fn begin(&mut self, total_bytes: u64) -> Result<(), shoal_images::BlobError> {
        let mut writer = match self.writer.take() {
            Some(writer) => writer,
            None => {
                self.senders.clear();
                self.images.store.writer(self.wanted.digest, total_bytes)?
            }
        };
        writer.share()?;
        self.writer = Some(writer);
        Ok(())
    }

    async fn write(&mut self, batch: &mut Vec<u8>, total_bytes: u64) -> Result<(), FetchError> {
        if batch.is_empty() {
            return Ok(());
        }
        let bytes = std::mem::replace(batch, Vec::with_capacity(BATCH_BYTES));
        let Some(mut writer) = self.writer.take() else { return Ok(()) };

        let written = tokio::task::spawn_blocking(move || writer.write_all(&bytes).map(|()| writer)).await;
        let writer = written.map_err(|error| error.to_string())?.map_err(|error| match error.kind() {
            // This peer's blob is longer than the size that the first peer announced.
            io::ErrorKind::FileTooLarge => FetchError::Peer(error.to_string()),
            _ => FetchError::Disk(disk_error(&error)),
        })?;

        self.last_progress = Instant::now();
        let done_bytes = writer.written_bytes();
        (self.progress)(Step::Downloading { digest: self.wanted.digest, done_bytes, total_bytes });
        self.writer = Some(writer);
        Ok(())
    }

    /// Verifies and stores the blob. Returns `false` if it is corrupt, and records which peers sent it.
    async fn commit(&mut self) -> Result<bool, String> {
        let Some(writer) = self.writer.take() else { return Ok(false) };
        let committed = tokio::task::spawn_blocking(move || writer.commit()).await;
        match committed.map_err(|error| error.to_string())? {
            Ok(()) => Ok(true),
            Err(error @ shoal_images::BlobError::Digest { .. }) => {
                tracing::warn!(digest = %self.wanted.digest, senders = ?self.senders, "peers sent a corrupt blob");
                self.reason = chain(&error);
                self.suspects.append(&mut self.senders);
                Ok(false)
            }
            Err(error @ shoal_images::BlobError::Io { .. }) => Err(disk_error(&error)),
        }
    }
}

impl From<String> for FetchError {
    fn from(reason: String) -> Self {
        Self::Peer(reason)
    }
}

/// Formats an error from storing a blob, with advice for the user.
fn disk_error(error: &dyn std::error::Error) -> String {
    format!("{}; free some space on this node's disk, or replace the disk", chain(error))
}

impl Drop for Fetch<'_> {
    /// Keeps the partial blob for the next attempt, however the fetch ended.
    ///
    /// Small blobs, including manifests and configs, are not kept. Their size may not be known in advance, so a peer
    /// could have sent more bytes than the real blob has.
    fn drop(&mut self) {
        let is_long = self.wanted.size_bytes > self.images.store.limits().document_bytes_max;
        if let Some(writer) = self.writer.take().filter(|writer| is_long && writer.written_bytes() > 0) {
            let senders = std::mem::take(&mut self.senders);
            self.images.partial_blobs.keep(self.wanted.digest, PartialBlob { writer, senders });
        }
    }
}

#[cfg(test)]
mod tests;
