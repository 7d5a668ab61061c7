//! Transfers image blobs between nodes. Any node that has a blob serves it to the others by digest.
//!
//! Blobs are streamed from a given offset and are never held in memory in full. A blob that is still being downloaded
//! is served as its bytes arrive. The receiver must verify the digest, because a trusted peer can still have a faulty
//! disk.
//!
//! Each transfer uses one stream. The request is the digest's length (u16), the digest and the offset (u64). The
//! response is a status (u8), the blob's total length (u64) and the bytes from the offset to the end. All numbers are
//! big-endian.
//!
//! A request for `pulling:DIGEST` asks whether the node is pulling that image from a registry. The status is "busy" if
//! it is, and "not found" otherwise.

use std::fmt;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::{AsyncRead as _, AsyncReadExt, AsyncWriteExt};
use libp2p::Stream;
use shoal_cluster::id::NodeId;
use shoal_images::UnfinishedBlob;
use shoal_sys::supervisor;
use tokio::io::ReadBuf;
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::warn;

use crate::transport::{Transport, serve_streams};

/// Maximum length of a digest. A SHA-256 digest with its prefix has 71 bytes.
const DIGEST_BYTES_MAX: usize = 255;
/// Maximum number of blobs that are served concurrently.
const SERVES_MAX: usize = 16;
/// Maximum number of blobs that are served concurrently to one peer.
const SERVES_EACH_MAX: usize = 12;
/// Maximum number of queued requests. Further streams are closed.
const WAITING_MAX: usize = 64;
/// The size of one disk read.
const CHUNK_BYTES: usize = 128 << 10;
/// Timeout for the request, for the response header and for each chunk.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// The prefix of a request that asks about a pull instead of for a blob.
const PULLING: &str = "pulling:";

const FOUND: u8 = 0;
const NOT_FOUND: u8 = 1;
const BUSY: u8 = 2;
const FAILED: u8 = 3;

/// The reason why a blob could not be fetched from a peer. Another peer may still have it.
#[derive(Debug, thiserror::Error)]
pub enum BlobFetchError {
    #[error("node {from} does not have blob {digest}")]
    NotFound { from: NodeId, digest: String },
    /// The peer has reached its concurrency limit. Retry later or try another peer.
    #[error("node {from} is busy serving other blobs")]
    Busy { from: NodeId },
    /// The peer cannot read the blob, or the offset is past its end.
    #[error("node {from} cannot serve blob {digest} from byte {offset}")]
    Failed { from: NodeId, digest: String, offset: u64 },
    /// The digest is too long.
    #[error("{digest:.80} is not a digest")]
    NotADigest { digest: String },
    /// The peer is unreachable, or the connection broke.
    #[error("cannot fetch from node {from}: {source}")]
    Io { from: NodeId, source: io::Error },
}

/// Looks up this node's blobs. It is called on a blocking thread.
pub trait BlobSource: Send + Sync + 'static {
    /// Opens a blob. The digest comes from a peer and has not been validated.
    fn open(&self, digest: &str) -> Option<ServedBlob>;

    /// Returns `true` if this node is pulling the image with this digest from a registry. It must not block.
    fn is_pulling(&self, _image: &str) -> bool {
        false
    }
}

impl<F: Fn(&str) -> Option<ServedBlob> + Send + Sync + 'static> BlobSource for F {
    fn open(&self, digest: &str) -> Option<ServedBlob> {
        self(digest)
    }
}

/// An open blob that is either complete or still being downloaded.
#[derive(Clone, Debug)]
pub struct ServedBlob {
    file: Arc<File>,
    bytes: u64,
    /// The number of bytes written so far, or `None` if the blob is complete.
    written: Option<watch::Receiver<u64>>,
}

impl From<(File, u64)> for ServedBlob {
    fn from((file, bytes): (File, u64)) -> Self {
        Self { file: Arc::new(file), bytes, written: None }
    }
}

impl From<UnfinishedBlob> for ServedBlob {
    fn from(unfinished: UnfinishedBlob) -> Self {
        Self { file: unfinished.file, bytes: unfinished.bytes, written: Some(unfinished.written) }
    }
}

impl ServedBlob {
    /// Waits until the byte at `offset` is available, and returns the number of available bytes.
    async fn wait_for(&mut self, offset: u64) -> io::Result<u64> {
        let Some(written) = &mut self.written else { return Ok(self.bytes) };
        let reached = timeout(STEP_TIMEOUT, written.wait_for(|written| *written > offset)).await?;
        // An error means that the writer stopped before it reached the offset.
        reached.map(|written| *written).map_err(|_| io::ErrorKind::UnexpectedEof.into())
    }
}

/// A blob that is being received from a peer. Reading fails if the connection breaks before the end.
pub struct IncomingBlob {
    stream: Stream,
    /// The number of bytes that have not been read yet.
    left: u64,
}

impl fmt::Debug for IncomingBlob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Blob").field("left", &self.left).finish_non_exhaustive()
    }
}

impl tokio::io::AsyncRead for IncomingBlob {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let wanted = usize::try_from(self.left).unwrap_or(usize::MAX).min(buffer.remaining());
        if wanted == 0 {
            return Poll::Ready(Ok(()));
        }

        let space = &mut buffer.initialize_unfilled()[..wanted];
        match Pin::new(&mut self.stream).poll_read(cx, space) {
            Poll::Ready(Ok(0)) => Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
            Poll::Ready(Ok(read)) => {
                buffer.advance(read);
                self.left -= read as u64;
                Poll::Ready(Ok(()))
            }
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            Poll::Pending => Poll::Pending,
        }
    }
}

impl IncomingBlob {
    /// Returns the number of bytes that have not been read yet.
    pub fn left_bytes(&self) -> u64 {
        self.left
    }
}

impl Transport {
    /// Fetches a blob from a peer, starting at byte `offset`. Connects first if necessary.
    pub async fn fetch_blob(&self, from: NodeId, digest: &str, offset: u64) -> Result<IncomingBlob, BlobFetchError> {
        let too_long = |_| BlobFetchError::NotADigest { digest: digest.to_owned() };
        let length = u8::try_from(digest.len()).map_err(too_long)?;

        let failed = |source| BlobFetchError::Io { from, source };
        let mut stream = self.open_blob_stream(from).await.map_err(failed)?;
        let request = [&u16::from(length).to_be_bytes(), digest.as_bytes(), &offset.to_be_bytes()].concat();
        let answered = timeout(STEP_TIMEOUT, ask(&mut stream, &request)).await;
        let (status, length) = answered.map_err(|_| failed(io::ErrorKind::TimedOut.into()))?.map_err(failed)?;

        match status {
            FOUND if offset <= length => Ok(IncomingBlob { stream, left: length - offset }),
            NOT_FOUND => Err(BlobFetchError::NotFound { from, digest: digest.to_owned() }),
            BUSY => Err(BlobFetchError::Busy { from }),
            _ => Err(BlobFetchError::Failed { from, digest: digest.to_owned(), offset }),
        }
    }

    /// Returns `true` if a peer is pulling an image from a registry, and `false` if it is not or cannot be reached.
    pub async fn is_pulling(&self, peer: NodeId, image: &str) -> bool {
        matches!(self.fetch_blob(peer, &format!("{PULLING}{image}"), 0).await, Err(BlobFetchError::Busy { .. }))
    }

    /// Serves blobs to peers until the transport stops.
    pub fn serve_blobs(&self, source: Arc<dyn BlobSource>) {
        let streams = self.accept_blob_streams(WAITING_MAX);
        supervisor::spawn(
            "blobs",
            serve_streams(streams, SERVES_MAX, SERVES_EACH_MAX, WAITING_MAX, move |_, stream, has_slot| {
                serve(stream, Arc::clone(&source), has_slot)
            }),
        );
    }
}

async fn ask(stream: &mut Stream, request: &[u8]) -> io::Result<(u8, u64)> {
    stream.write_all(request).await?;
    stream.flush().await?;
    let mut answer = [0; 9];
    stream.read_exact(&mut answer).await?;
    let [status, length @ ..] = answer;
    Ok((status, u64::from_be_bytes(length)))
}

/// Serves one request. Responds with [`BUSY`] if a concurrency limit is reached.
async fn serve(mut stream: Stream, source: Arc<dyn BlobSource>, has_slot: bool) -> io::Result<()> {
    let (digest, offset) = timeout(STEP_TIMEOUT, read_request(&mut stream)).await??;
    if let Some(image) = digest.strip_prefix(PULLING) {
        let status = if source.is_pulling(image) { BUSY } else { NOT_FOUND };
        return answer(&mut stream, status, 0).await;
    }
    if !has_slot {
        return answer(&mut stream, BUSY, 0).await;
    }

    let opened = tokio::task::spawn_blocking(move || {
        let Some(served) = source.open(&digest) else { return Ok(None) };
        if offset > served.bytes { Err(io::Error::from(io::ErrorKind::InvalidInput)) } else { Ok(Some(served)) }
    });
    match opened.await.map_err(io::Error::other)? {
        Ok(Some(served)) => {
            answer(&mut stream, FOUND, served.bytes).await?;
            copy(served, offset, &mut stream).await
        }
        Ok(None) => answer(&mut stream, NOT_FOUND, 0).await,
        Err(error) => {
            warn!(%error, "cannot read a blob that a peer requested");
            answer(&mut stream, FAILED, 0).await
        }
    }
}

async fn read_request(stream: &mut (impl futures::AsyncRead + Unpin)) -> io::Result<(String, u64)> {
    let mut length = [0; 2];
    stream.read_exact(&mut length).await?;
    let length = usize::from(u16::from_be_bytes(length));
    if length > DIGEST_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }

    let mut digest = vec![0; length];
    stream.read_exact(&mut digest).await?;
    let mut offset = [0; 8];
    stream.read_exact(&mut offset).await?;

    let digest = String::from_utf8(digest).map_err(|_| io::Error::from(io::ErrorKind::InvalidData))?;
    Ok((digest, u64::from_be_bytes(offset)))
}

async fn answer(stream: &mut Stream, status: u8, length: u64) -> io::Result<()> {
    timeout(STEP_TIMEOUT, async {
        stream.write_all(&[[status].as_slice(), &length.to_be_bytes()].concat()).await?;
        if status == FOUND { stream.flush().await } else { stream.close().await }
    })
    .await?
}

/// Sends the blob from `offset` in chunks, waiting for bytes that are not available yet.
async fn copy(mut served: ServedBlob, mut offset: u64, stream: &mut Stream) -> io::Result<()> {
    let mut chunk = vec![0; CHUNK_BYTES];
    while offset < served.bytes {
        let available = served.wait_for(offset).await?.min(served.bytes) - offset;
        let wanted = usize::try_from(available).unwrap_or(usize::MAX).min(CHUNK_BYTES);

        let file = Arc::clone(&served.file);
        let read = tokio::task::spawn_blocking(move || {
            let read = file.read_at(&mut chunk[..wanted], offset);
            (chunk, read)
        });
        let (buffer, read) = read.await.map_err(io::Error::other)?;
        let read = read?;
        chunk = buffer;
        if read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        timeout(STEP_TIMEOUT, stream.write_all(&chunk[..read])).await??;
        offset += read as u64;
    }

    timeout(STEP_TIMEOUT, stream.close()).await?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrupted_requests_do_not_panic() {
        let read = |mut bytes: &[u8]| futures::executor::block_on(read_request(&mut bytes)).ok();
        let good = b"\0\x09sha256:00\0\0\0\0\0\0\0\x07";
        assert_eq!(read(good), Some(("sha256:00".to_owned(), 7)));
        for bytes in crate::corrupt::corrupted(good) {
            assert!(read(&bytes).is_none_or(|(digest, _)| digest.len() + 10 <= bytes.len()), "{bytes:?}");
        }
    }
}
