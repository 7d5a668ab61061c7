//! Fetching from peers: blobs side by side, each from the best peer there is, going on with another when one fails.
//!
//! Input: the digest of an image. Output: all its blobs in the store, each checked against its digest. What is taken
//! from a node that still fetches is checked at the end like everything else. What has come of a blob that does not
//! come whole is kept for the next try.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::NodeId;
use shoal_images::progress::{Progress, Step};
use shoal_images::{BlobWriter, Descriptor, Digest, ImageHold};
use tokio::io::AsyncReadExt;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::Images;
use super::partial_blobs::PartialBlob;
use super::source_order::{SourceOrder, source_order};
use crate::sys::error_chain::chain;
use crate::transport::blobs::BlobFetchError;

/// Blobs of one image that are fetched side by side.
const BLOBS_AT_ONCE: usize = 4;
/// How long a node waits for those ahead of it in line to begin, if others have the image.
const LINE_WAIT: Duration = Duration::from_secs(3);
/// The same if no node has it, so that the first in line asks the registry.
const REGISTRY_WAIT: Duration = Duration::from_secs(20);
/// How long a peer may send nothing before another is asked.
const STALL: Duration = Duration::from_secs(5);
/// How long nothing may come from anybody before the fetch fails. Blobs that came whole stay.
const GIVE_UP: Duration = Duration::from_secs(10);
/// Pause before those that had nothing are asked again.
const PAUSE: Duration = Duration::from_millis(200);
/// How often a peer may have had a part in wrong bytes before it is asked no more for this blob. Once is no proof: it
/// may have passed them on, or sent the rest of what another began.
const WRONG_MAX: usize = 2;
/// Bytes that are gathered before they are hashed and written, on a thread that may block.
const BATCH_BYTES: usize = 1 << 20;

/// Why a blob was not fetched from a peer.
enum FetchError {
    /// Another peer may do better.
    Peer(String),
    /// This node cannot store them, whoever sends them.
    Disk(String),
}

/// One blob on its way.
struct Fetch<'a> {
    images: &'a Images,
    image: Digest,
    wanted: Descriptor,
    progress: &'a Arc<Progress>,
    /// Away only while it writes.
    writer: Option<BlobWriter>,
    /// When the last byte came, or the fetch began.
    last: Instant,
    /// Peers that had a part in wrong bytes, each as often as it had.
    bad: Vec<NodeId>,
    /// Who sent bytes of the present try.
    senders: Vec<NodeId>,
    reason: String,
    /// Whether the document that names this blob came from a peer that still fetches, and so is about to have it.
    is_expected: bool,
}

impl Images {
    /// Fetches all blobs of an image from peers. An error is that of the last peer.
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
            let slots = Arc::new(Semaphore::new(BLOBS_AT_ONCE));
            let mut fetches = JoinSet::new();
            for wanted in missing {
                progress(Step::Wanted(wanted.digest));
                let (images, progress, slots) = (Arc::clone(self), Arc::clone(progress), Arc::clone(&slots));
                fetches.spawn(async move {
                    // Never closed.
                    let _slot = slots.acquire().await;
                    images.fetch_blob(image, wanted, is_expected, &progress).await
                });
            }
            while let Some(fetched) = fetches.join_next().await {
                fetched.map_err(|error| error.to_string())??;
            }
            is_expected = !self.is_held(&image);
        }
    }

    async fn fetch_blob(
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
        let reason = "no node that is up has it".to_owned();
        let (last, bad) = (Instant::now(), Vec::new());
        Fetch { images: self, image, wanted, progress, writer, last, bad, senders, reason, is_expected }.run().await?;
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
            let waited = self.last.elapsed();
            let line_wait = if source_order.holders.is_empty() { REGISTRY_WAIT } else { LINE_WAIT };
            let is_alone = !self.is_expected && source_order.holders.is_empty() && source_order.ahead.is_empty();
            if self.try_all(&source_order, waited >= line_wait || source_order.ahead.is_empty()).await? {
                return Ok(());
            }
            if is_alone || waited >= line_wait.max(GIVE_UP) {
                return Err(std::mem::take(&mut self.reason));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Asks those ahead in line, and if that has taken too long all others. Returns `true` if the blob is here.
    async fn try_all(&mut self, source_order: &SourceOrder, others_too: bool) -> Result<bool, String> {
        let holders = source_order.holders.iter().filter(|_| others_too);
        // Last come connected nodes that may have it, though they have not reported it yet.
        let connected: Vec<NodeId> =
            self.images.transport.iter().flat_map(|it| it.peers().into_keys()).filter(|_| others_too).collect();
        for peer in source_order.ahead.iter().chain(holders).chain(&connected) {
            let wrongs = self.bad.iter().filter(|bad| *bad == peer).count();
            if wrongs >= WRONG_MAX || *peer == self.images.own {
                continue;
            }
            match self.take(*peer).await {
                Ok(()) if self.commit().await? => return Ok(true),
                Ok(()) => {}
                Err(FetchError::Peer(reason)) => self.reason = reason,
                Err(FetchError::Disk(reason)) => return Err(reason),
            }
        }
        Ok(false)
    }

    /// Takes from one peer what is still missing.
    async fn take(&mut self, peer: NodeId) -> Result<(), FetchError> {
        let from = self.writer.as_ref().map_or(0, BlobWriter::written_bytes);
        let digest = self.wanted.digest.to_string();
        let transport = self.images.transport.as_ref().expect("only members know peers");
        let mut blob = transport.fetch_blob(peer, &digest, from).await.map_err(|error| match error {
            BlobFetchError::Io { .. } | BlobFetchError::NotFound { .. } | BlobFetchError::Busy { .. } => {
                error.to_string()
            }
            BlobFetchError::Failed { .. } | BlobFetchError::NotADigest { .. } => chain(&error),
        })?;
        let total_bytes = from + blob.left_bytes();
        if total_bytes > self.wanted.size_bytes {
            return Err(format!("node {peer} has {total_bytes} bytes for blob {digest}, which are too many").into());
        }
        self.begin(total_bytes).map_err(|error| FetchError::Disk(unstored(&error)))?;
        if !self.senders.contains(&peer) {
            self.senders.push(peer);
        }
        let mut batch = Vec::with_capacity(BATCH_BYTES);
        loop {
            let read = timeout(STALL, blob.read_buf(&mut batch)).await;
            let ended = match read {
                Ok(Ok(0)) => Some(Ok(())),
                Ok(Ok(_)) => None,
                Ok(Err(error)) => Some(Err(format!("cannot fetch from node {peer}: {error}"))),
                Err(_) => Some(Err(format!("node {peer} sends nothing"))),
            };
            if ended.is_some() || batch.len() >= BATCH_BYTES / 2 {
                self.write(&mut batch, total_bytes).await?;
            }
            if let Some(ended) = ended {
                return ended.map_err(FetchError::Peer);
            }
        }
    }

    /// Makes the writer, unless an earlier peer's bytes are in it, and lets those behind in line read along.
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
            // It has more than the one who began.
            io::ErrorKind::FileTooLarge => FetchError::Peer(error.to_string()),
            _ => FetchError::Disk(unstored(&error)),
        })?;
        self.last = Instant::now();
        let done_bytes = writer.written_bytes();
        (self.progress)(Step::Downloading { digest: self.wanted.digest, done_bytes, total_bytes });
        self.writer = Some(writer);
        Ok(())
    }

    /// Checks what came. Wrong bytes are thrown away, and their senders are asked less.
    async fn commit(&mut self) -> Result<bool, String> {
        let Some(writer) = self.writer.take() else { return Ok(false) };
        let committed = tokio::task::spawn_blocking(move || writer.commit()).await;
        match committed.map_err(|error| error.to_string())? {
            Ok(()) => Ok(true),
            Err(error @ shoal_images::BlobError::Digest { .. }) => {
                tracing::warn!(digest = %self.wanted.digest, senders = ?self.senders, "peers sent wrong bytes");
                self.reason = chain(&error);
                self.bad.append(&mut self.senders);
                Ok(false)
            }
            Err(error @ shoal_images::BlobError::Io { .. }) => Err(unstored(&error)),
        }
    }
}

impl From<String> for FetchError {
    fn from(reason: String) -> Self {
        Self::Peer(reason)
    }
}

/// Says why this node cannot store a blob, and what to do.
fn unstored(error: &dyn std::error::Error) -> String {
    format!("{}; make room on this node's disk, or replace it", chain(error))
}

impl Drop for Fetch<'_> {
    /// However the fetch ends, what has come need not come again. Short blobs do, documents among them: how long those
    /// are is not known before they are here, so that a peer could have sent more than others have.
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
