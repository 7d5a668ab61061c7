//! Request and response bodies that are streamed: archives, logs and progress messages.

use std::{future, io};

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use hyper::header::CONTENT_TYPE;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use shoal_api::snapshot::{self, SnapshotReport};
use tokio::io::AsyncRead;
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::{ReaderStream, StreamReader};

use crate::models::ProgressMessage;
use crate::{Client, ClientError, Result};

const MESSAGE_BYTES_MAX: usize = 8 << 20;
const UPLOAD_CHUNK_BYTES: usize = 256 << 10;

/// The bytes of a response, as they arrive.
pub type Chunks = BoxStream<'static, Result<Bytes>>;

/// The messages of a response. The stream continues after a [`ClientError::InvalidResponse`].
pub type Messages<T> = BoxStream<'static, Result<T>>;

/// A raw two-way stream to a process or a port.
pub type Connection = TokioIo<Upgraded>;

/// The output of a container, a task or a service.
pub struct Log {
    /// Whether the output comes from a terminal. Other output is divided into Docker's multiplexed frames.
    pub is_raw: bool,
    pub chunks: Chunks,
}

impl Log {
    pub(crate) fn new(response: Response) -> Self {
        let is_raw = response.headers().get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().ends_with(b"raw-stream"));
        Self { is_raw, chunks: chunks(response) }
    }
}

/// A tar archive of a volume or a node.
pub struct Backup {
    /// How the files were captured.
    pub report: SnapshotReport,
    pub chunks: Chunks,
}

impl Backup {
    pub(crate) fn new(client: &Client, response: Response) -> Result<Self> {
        let header = response.headers().get(snapshot::HEADER);
        let header = header.ok_or_else(|| client.invalid_response("the archive has no snapshot report"))?;
        let report = serde_json::from_slice(header.as_bytes()).map_err(|error| client.invalid_response(error))?;
        Ok(Self { report, chunks: chunks(response) })
    }
}

/// Returns a request body that is read from `source` while it is sent.
pub fn body_from(source: impl AsyncRead + Send + 'static) -> Body {
    Body::from_stream(ReaderStream::with_capacity(source, UPLOAD_CHUNK_BYTES))
}

pub(crate) fn chunks(response: Response) -> Chunks {
    response.into_body().into_data_stream().map_err(|error| ClientError::Interrupted(error.into_inner())).boxed()
}

pub(crate) fn messages<T: DeserializeOwned + Send + 'static>(client: Client, response: Response) -> Messages<T> {
    let body = StreamReader::new(response.into_body().into_data_stream().map_err(io::Error::other));
    FramedRead::new(body, LinesCodec::new_with_max_length(MESSAGE_BYTES_MAX))
        .map_err(|error| ClientError::Interrupted(error.into()))
        .try_filter(|line| future::ready(!line.trim().is_empty()))
        .map(move |line| serde_json::from_str(&line?).map_err(|error| client.invalid_response(error)))
        .boxed()
}

/// Turns each progress message that reports a failure into an error.
pub(crate) fn with_failures(messages: Messages<ProgressMessage>) -> Messages<ProgressMessage> {
    messages.map(|message| message?.into_result()).boxed()
}
