//! Reads an archive from a request body or from a URL, with limits on its size and on pauses.

use std::io::{self, Read};
use std::time::Duration;

use axum::body::Body;
use futures::StreamExt;
use reqwest::Url;
use tokio::time::timeout;
use tokio_util::io::{StreamReader, SyncIoBridge};

use super::ImageAccess;
use crate::http::error::{ApiError, with_causes};
use crate::http::trace;

/// Maximum size of an uploaded archive. It equals the store's default limit for a single blob.
pub(super) const ARCHIVE_BYTES_MAX: u64 = 16 << 30;
/// Maximum time without data. Clients often pipe in the output of a slow command.
const PAUSE_MAX: Duration = Duration::from_hours(1);

/// Returns a blocking reader for a body.
pub(super) fn reader(body: Body) -> impl Read + Send + 'static {
    let chunks = futures::stream::try_unfold((body.into_data_stream(), 0), |(mut body, read_bytes)| async move {
        let Some(chunk) = timeout(PAUSE_MAX, body.next()).await? else { return Ok(None) };
        let chunk = chunk.map_err(io::Error::other)?;

        let read_bytes = read_bytes + chunk.len() as u64;
        if read_bytes > ARCHIVE_BYTES_MAX {
            return Err(io::Error::other(format!("the archive exceeds the limit of {ARCHIVE_BYTES_MAX} bytes")));
        }
        Ok(Some((chunk, (body, read_bytes))))
    });
    SyncIoBridge::new(StreamReader::new(chunks.fuse().boxed()))
}

/// Reads the rest of an archive in the background. Some clients read the response only after sending everything.
pub(super) fn discard(mut rest: impl Read + Send + 'static) {
    trace::spawn_blocking(move || io::copy(&mut rest, &mut io::sink()));
}

/// Starts downloading the URL in a query parameter. Errors omit the URL, because it can contain credentials.
pub(super) async fn download(node: &ImageAccess, parameter: &str, url: &str) -> Result<Body, ApiError> {
    let url = Url::parse(url).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    let url = url.ok_or_else(|| ApiError::BadRequest(format!("{parameter} must be an HTTP or HTTPS URL")))?;

    match node.sources.registries().download(url).await {
        Ok(response) => Ok(Body::new(reqwest::Body::from(response))),
        Err(error) => Err(ApiError::BadRequest(format!("cannot download the archive: {}", with_causes(&error)))),
    }
}
