//! `POST /images/load`: an archive that is streamed into the store.

use std::io::{self, Read};
use std::time::Instant;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header;
use axum::response::Response;
use futures::TryStreamExt;
use serde_json::json;
use shoal_images::{LoadError, Loaded};
use tokio::sync::mpsc;
use tokio_util::io::{StreamReader, SyncIoBridge};

use super::progress::{LINE_INTERVAL, ProgressMessage, answer};
use crate::api::NodeHandle;
use crate::api::http::error::{ApiError, with_causes};
use crate::api::http::params::Params;

/// Longest archive in bytes as it is sent, which is the longest single blob that the store takes by default.
const ARCHIVE_BYTES_MAX: u64 = 16 << 30;

/// Reads an archive as `docker save` writes it, and says how far it is and what was in it, as Docker's engine does.
pub(crate) async fn load(
    State(node): State<NodeHandle>,
    params: Params,
    request: Request,
) -> Result<Response, ApiError> {
    let length = request.headers().get(header::CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok());
    if length.is_some_and(|bytes: u64| bytes > ARCHIVE_BYTES_MAX) {
        return Err(ApiError::TooLarge { max_bytes: ARCHIVE_BYTES_MAX });
    }
    let (sender, lines) = mpsc::unbounded_channel();
    let archive = SyncIoBridge::new(StreamReader::new(bounded(request.into_body())));
    let watcher = (!params.flag("quiet")).then(|| sender.clone());
    drop(tokio::task::spawn_blocking(move || {
        let mut archive = Watched { archive, read_bytes: 0, total_bytes: length, last: None, watcher };
        let loaded = node.images.load(&mut archive);
        // The client reads the end of the answer once it has sent all; a broken archive may be refused at its first
        // bytes. What cannot be read any more has been told already.
        let _ = io::copy(&mut archive.archive, &mut io::sink());
        node.images_changed.notify_one();
        for message in loaded.map_or_else(
            |error| vec![ProgressMessage::Failed(refused(&error))],
            |loaded| loaded_messages(&node, &loaded),
        ) {
            // A client that went away need not be told.
            let _ = sender.send(message);
        }
    }));
    answer(lines).await
}

/// An archive that says how far it was read, from time to time.
struct Watched<R> {
    archive: R,
    read_bytes: u64,
    total_bytes: Option<u64>,
    /// When it was told last, or the first byte came.
    last: Option<Instant>,
    watcher: Option<mpsc::UnboundedSender<ProgressMessage>>,
}

impl<R: Read> Read for Watched<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.archive.read(buffer)?;
        self.read_bytes += count as u64;
        let is_due = self.last.get_or_insert_with(Instant::now).elapsed() >= LINE_INTERVAL;
        if let Some(watcher) = self.watcher.as_ref().filter(|_| is_due) {
            self.last = Some(Instant::now());
            let detail = json!({ "current": self.read_bytes, "total": self.total_bytes });
            let _ = watcher
                .send(ProgressMessage::Line(json!({ "id": "archive", "status": "Loading", "progressDetail": detail })));
        }
        Ok(count)
    }
}

/// Returns the body's bytes, with an error in place of those beyond the bound.
fn bounded(body: Body) -> impl futures::Stream<Item = io::Result<bytes::Bytes>> + Unpin + Send {
    let mut left = ARCHIVE_BYTES_MAX;
    body.into_data_stream().map_err(io::Error::other).and_then(move |chunk| {
        let within = left.checked_sub(chunk.len() as u64);
        left = within.unwrap_or_default();
        std::future::ready(match within {
            Some(_) => Ok(chunk),
            None => Err(io::Error::other(format!("it is longer than the {ARCHIVE_BYTES_MAX} bytes allowed"))),
        })
    })
}

/// What the archive is to blame for is the client's error, what the disk is to blame for is ours.
fn refused(error: &LoadError) -> ApiError {
    let text = format!("cannot load the image: {}", with_causes(error));
    match matches!(error, LoadError::Store(_) | LoadError::Io(_)) {
        true => ApiError::Internal(text),
        false => ApiError::BadRequest(text),
    }
}

/// Says what was loaded, to those who watch the node's events too.
fn loaded_messages(node: &NodeHandle, loaded: &[Loaded]) -> Vec<ProgressMessage> {
    let line = |text: String| ProgressMessage::Line(json!({ "stream": text }));
    let mut lines = Vec::new();
    for image in loaded {
        for reference in &image.references {
            node.events.image("load", &reference.to_string());
            lines.push(line(format!("Loaded image: {reference}\n")));
        }
        if image.references.is_empty() {
            lines.push(line(format!("Loaded image ID: {}\n", image.digest)));
        }
    }
    lines
}
