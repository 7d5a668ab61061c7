//! Handles `POST /images/load`, which streams an image archive into the store.

use std::io::{self, Read};
use std::time::Instant;

use axum::Json;
use axum::extract::{Request, State};
use axum::http::header;
use axum::response::Response;
use shoal_images::{Digest, LoadError, Loaded};
use shoal_operations::access::Permissions;
use tokio::sync::mpsc;

use super::progress::{Detail, LINE_INTERVAL, Line, ProgressMessage, answer};
use super::upload::{self, ARCHIVE_BYTES_MAX};
use super::{ImageAccess, access};
use crate::http::body::Parsed;
use crate::http::error::{ApiError, with_causes};
use crate::http::params::Params;
use crate::http::trace;

/// Loads an archive in `docker save` format. Reports progress and the loaded images as Docker Engine does.
pub(crate) async fn load(
    State(node): State<ImageAccess>,
    params: Params,
    request: Request,
) -> Result<Response, ApiError> {
    let length = request.headers().get(header::CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok());
    if length.is_some_and(|bytes: u64| bytes > ARCHIVE_BYTES_MAX) {
        return Err(ApiError::TooLarge { max_bytes: ARCHIVE_BYTES_MAX });
    }

    let (sender, lines) = mpsc::unbounded_channel();
    let archive = upload::reader(request.into_body());
    let watcher = (!params.flag("quiet")).then(|| sender.clone());
    let permissions = Permissions::current();
    let runtime = tokio::runtime::Handle::current();
    trace::spawn_blocking(move || {
        let mut archive = ProgressReader { archive, read_bytes: 0, total_bytes: length, last: None, watcher };
        let loaded = if permissions.is_admin() {
            node.images.load(&mut archive).map_err(ApiError::from)
        } else {
            node.images.load_restricted(&mut archive, |images| access::check_loaded(&node, &permissions, images))
        };
        let ProgressReader { archive: mut rest, watcher, .. } = archive;
        drop(watcher);
        node.images_changed.notify_one();

        let messages = match loaded {
            Ok(loaded) => match runtime.block_on(permissions.enforce(record_tags(&node, &loaded))) {
                Ok(()) => loaded_messages(&node, &loaded),
                Err(error) => vec![ProgressMessage::Failed(error)],
            },
            Err(error) => vec![ProgressMessage::Failed(error)],
        };

        for message in messages {
            // Sending fails if the client has disconnected.
            let _ = sender.send(message);
        }
        drop(sender);

        // Loading can fail on the first bytes. The response goes out first, so that a client can stop a long upload.
        // The rest is still read, because some clients look at the response only after they have sent everything.
        let _ = io::copy(&mut rest, &mut io::sink());
    });

    answer(lines).await
}

/// `POST /shoal/blobs`: returns the digests whose data a client can leave out of an archive.
pub(crate) async fn stored(
    State(node): State<ImageAccess>,
    Parsed(digests): Parsed<Vec<Digest>>,
) -> Result<Json<Vec<Digest>>, ApiError> {
    super::blocking(&node.images, move |images| Ok(Json(images.stored_among(digests)))).await
}

async fn record_tags(node: &ImageAccess, loaded: &[Loaded]) -> Result<(), ApiError> {
    for image in loaded {
        for reference in &image.references {
            super::tag::record(node, reference, &image.digest).await?;
        }
    }
    Ok(())
}

/// Wraps an archive reader and periodically reports its progress.
struct ProgressReader<R> {
    archive: R,
    read_bytes: u64,
    total_bytes: Option<u64>,
    /// Time of the last report, or of the first read.
    last: Option<Instant>,
    watcher: Option<mpsc::UnboundedSender<ProgressMessage>>,
}

impl<R: Read> Read for ProgressReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.archive.read(buffer)?;
        self.read_bytes += count as u64;
        let is_due = self.last.get_or_insert_with(Instant::now).elapsed() >= LINE_INTERVAL;
        if is_due && let Some(watcher) = &self.watcher {
            self.last = Some(Instant::now());
            let progress_detail = Detail::Bytes { current: self.read_bytes, total: self.total_bytes };
            let line = Line::Item { id: "archive".to_owned(), progress: None, progress_detail, status: "Loading" };
            let _ = watcher.send(ProgressMessage::Line(line));
        }

        Ok(count)
    }
}

/// Maps an invalid archive to a client error and a disk failure to a server error.
impl From<LoadError> for ApiError {
    fn from(error: LoadError) -> Self {
        let text = format!("cannot load the image: {}", with_causes(&error));
        match error {
            LoadError::Store(_) | LoadError::Io(_) => Self::Internal(text),
            _ => Self::BadRequest(text),
        }
    }
}

/// Returns a message for each loaded image and publishes the `load` events.
fn loaded_messages(node: &ImageAccess, loaded: &[Loaded]) -> Vec<ProgressMessage> {
    let line = |text: String| ProgressMessage::Line(Line::Output { stream: text });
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
