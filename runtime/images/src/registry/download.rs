//! Downloads a blob from a registry into the store, and resumes the download if the connection is interrupted.

use std::{io::Write, sync::Arc, time::Duration};

use reqwest::{Response, StatusCode, header::CONTENT_RANGE};

use super::{error::RegistryError, session::Session};
use crate::{
    digest::Digest,
    document::Descriptor,
    progress::{Progress, Step},
    store::{BlobError, BlobWriter, ImageStore},
};

/// Maximum number of consecutive interruptions without progress.
const INTERRUPTIONS_MAX: u32 = 4;
/// The same limit for a mirror. After that, the next endpoint is tried.
const MIRROR_INTERRUPTIONS_MAX: u32 = 1;
/// The delay before resuming an interrupted download.
const PAUSE: Duration = Duration::from_millis(500);
/// The number of bytes to hash and write at once on a blocking thread.
const BATCH_BYTES: usize = 1 << 20;

/// Runs a blocking call on tokio's blocking thread pool.
pub(super) async fn blocking<T: Send + 'static>(
    call: impl FnOnce() -> Result<T, RegistryError> + Send + 'static,
) -> Result<T, RegistryError> {
    tokio::task::spawn_blocking(call).await.map_err(RegistryError::task_failed)?
}

/// Stores a manifest or index whose digest has been verified.
pub(super) async fn put(store: &Arc<ImageStore>, digest: Digest, document: &[u8]) -> Result<(), RegistryError> {
    let store = Arc::clone(store);
    let document = document.to_vec();
    blocking(move || {
        let mut writer = store.writer(digest, document.len() as u64)?;
        writer.write_all(&document).map_err(RegistryError::Io)?;
        Ok(writer.commit()?)
    })
    .await
}

/// Downloads and verifies a blob.
pub(super) async fn blob(
    session: &Session,
    store: &Arc<ImageStore>,
    wanted: Descriptor,
    progress: &Arc<Progress>,
) -> Result<(), RegistryError> {
    let mut writer = store.writer(wanted.digest, wanted.size_bytes)?;
    writer.share()?;
    let mut download = Download { session, wanted, progress, writer: Some(writer) };

    let interruptions_max = if session.is_origin() { INTERRUPTIONS_MAX } else { MIRROR_INTERRUPTIONS_MAX };
    let mut interruptions = 0;
    while let Err(error) = download.resume(&mut interruptions).await {
        interruptions += 1;
        if !error.is_transient() || interruptions > interruptions_max {
            return Err(error);
        }
        tracing::debug!(digest = %wanted.digest, %error, "resuming an interrupted download");
        tokio::time::sleep(PAUSE).await;
    }

    let writer = download.writer.take();
    let committed = blocking(move || Ok(writer.map(BlobWriter::commit).transpose()?)).await;
    match committed {
        Ok(_) => {}
        Err(RegistryError::Blob(BlobError::Digest { found, .. })) => {
            let what = session.describe(&format!("blobs/{}", wanted.digest));
            return Err(RegistryError::Digest { host: session.host().to_owned(), what, found });
        }
        Err(error) => return Err(error),
    }

    progress(Step::Complete(wanted.digest));
    Ok(())
}

struct Download<'a> {
    session: &'a Session,
    wanted: Descriptor,
    progress: &'a Arc<Progress>,
    /// This is `None` only while a blocking thread is using the writer.
    writer: Option<BlobWriter>,
}

impl Download<'_> {
    fn written_bytes(&self) -> u64 {
        self.writer.as_ref().map_or(0, BlobWriter::written_bytes)
    }

    /// Requests the rest of the blob and reads until it is complete or the connection fails.
    async fn resume(&mut self, interruptions: &mut u32) -> Result<(), RegistryError> {
        let from = self.written_bytes();
        if from == self.wanted.size_bytes && from > 0 {
            return Ok(());
        }

        let mut response = self.session.blob(&self.wanted.digest, from).await?;
        let mut skip = self.check(&response, from)?;

        let mut batch = Vec::with_capacity(BATCH_BYTES);
        loop {
            let chunk = match response.chunk().await {
                Ok(chunk) => chunk,
                Err(error) => {
                    // Write the partial batch, so that the next attempt resumes after it.
                    self.write(&mut batch, interruptions).await?;
                    return Err(self.session.unreachable(error.into()));
                }
            };
            let Some(chunk) = chunk else { break };

            let skipped = usize::try_from(skip).unwrap_or(usize::MAX).min(chunk.len());
            skip -= skipped as u64;
            batch.extend_from_slice(&chunk[skipped..]);
            if self.written_bytes() + batch.len() as u64 > self.wanted.size_bytes {
                return Err(self.wrong_size("more bytes".to_owned()));
            }
            if batch.len() >= BATCH_BYTES {
                self.write(&mut batch, interruptions).await?;
            }
        }

        self.write(&mut batch, interruptions).await?;
        match self.written_bytes() {
            bytes if bytes == self.wanted.size_bytes => Ok(()),
            bytes => Err(self.wrong_size(format!("{bytes} bytes"))),
        }
    }

    /// Validates the response headers. Returns the number of leading bytes to skip because they are already stored.
    fn check(&self, response: &Response, from: u64) -> Result<u64, RegistryError> {
        let range = response.headers().get(CONTENT_RANGE).and_then(|value| value.to_str().ok());
        let begin = range.and_then(|range| range.strip_prefix("bytes ")?.split('-').next()?.parse::<u64>().ok());
        let skip = match (response.status(), begin) {
            (StatusCode::PARTIAL_CONTENT, Some(begin)) if begin <= from => from - begin,
            (StatusCode::PARTIAL_CONTENT, _) => return Err(self.wrong_size("the wrong range".to_owned())),
            // The registry ignored the range and is sending the whole blob.
            _ => from,
        };

        let begin = from - skip;
        match response.content_length() {
            Some(length) if begin.saturating_add(length) != self.wanted.size_bytes => {
                Err(self.wrong_size(format!("{} bytes", begin.saturating_add(length))))
            }
            Some(_) | None => Ok(skip),
        }
    }

    fn wrong_size(&self, sent: String) -> RegistryError {
        let what = self.session.describe(&format!("blobs/{}", self.wanted.digest));
        RegistryError::Size { host: self.session.host().to_owned(), what, announced: self.wanted.size_bytes, sent }
    }

    async fn write(&mut self, batch: &mut Vec<u8>, interruptions: &mut u32) -> Result<(), RegistryError> {
        if batch.is_empty() {
            return Ok(());
        }

        let Some(mut writer) = self.writer.take() else { return Ok(()) };
        let bytes = std::mem::replace(batch, Vec::with_capacity(BATCH_BYTES));
        let writer = blocking(move || {
            writer.write_all(&bytes).map_err(RegistryError::Io)?;
            Ok(writer)
        });
        let writer = writer.await?;

        *interruptions = 0;
        (self.progress)(Step::Downloading {
            digest: self.wanted.digest,
            done_bytes: writer.written_bytes(),
            total_bytes: self.wanted.size_bytes,
        });
        self.writer = Some(writer);
        Ok(())
    }
}
