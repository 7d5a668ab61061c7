//! Streams the progress of long image operations as the JSON lines that Docker clients read.

use std::collections::HashMap;
use std::convert::Infallible;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use bollard::models::ErrorDetail;
use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use serde::Serialize;
use shoal_api::units::progress_bar;
use shoal_images::progress::{PushStep, Step};
use shoal_images::{Descriptor, Digest};
use tokio::sync::mpsc;

use crate::http::error::ApiError;
use crate::http::trace;

/// Minimum time between two progress lines for the same item.
pub(super) const LINE_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of messages that wait for a slow client.
const LINES_WAITING_MAX: usize = 128;
/// Width of the progress bar that the Docker CLI shows.
const BAR_CHARS: u64 = 50;
/// Number of digest characters in a short ID.
const ID_CHARS: usize = 12;

/// The channel to the client of an operation.
pub(super) type Lines = mpsc::Sender<ProgressMessage>;

/// A message to the client. If the operation fails, the last message is `Failed`.
pub(super) enum ProgressMessage {
    Line(Line),
    Failed(ApiError),
}

impl ProgressMessage {
    fn line(self) -> Bytes {
        let line = match self {
            Self::Line(line) => line,
            Self::Failed(error) => Line::error(error.to_string(), None),
        };
        let text = serde_json::to_string(&line).expect("a line consists of strings and numbers");
        format!("{text}\r\n").into()
    }
}

/// One line of the response.
#[derive(Serialize)]
#[serde(untagged, rename_all_fields = "camelCase")]
pub(super) enum Line {
    /// Text that the client prints as it is.
    Output { stream: String },
    /// The state of the whole operation.
    Status { status: String },
    /// The state of a layer or an archive. The client replaces the previous line with the same ID.
    Item {
        id: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        progress: Option<String>,
        progress_detail: Detail,
        status: &'static str,
    },
    /// The result of a build.
    Built { aux: BuiltImage },
    /// The result of a push.
    Pushed { aux: PushedImage, progress_detail: Detail },
    /// The reason why the operation failed.
    Error { error: String, error_detail: ErrorDetail },
}

impl Line {
    /// Returns an error line. The client exits with `code`.
    pub(super) fn error(message: String, code: Option<i64>) -> Self {
        Self::Error { error: message.clone(), error_detail: ErrorDetail { code, message: Some(message) } }
    }
}

#[derive(Serialize)]
#[serde(untagged)]
pub(super) enum Detail {
    Empty {},
    Bytes { current: u64, total: Option<u64> },
}

#[derive(Serialize)]
pub(super) struct BuiltImage {
    #[serde(rename = "ID")]
    pub(super) id: Digest,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct PushedImage {
    pub(super) digest: Digest,
    pub(super) size: u64,
    pub(super) tag: String,
}

/// Streams the messages of a channel. See [`respond`].
pub(super) async fn answer(mut lines: mpsc::UnboundedReceiver<ProgressMessage>) -> Result<Response, ApiError> {
    respond(stream::poll_fn(move |context| lines.poll_recv(context))).await
}

/// Runs an operation in its own task and streams its messages. The channel closes if the client disconnects.
///
/// Clients treat a stream that simply ends as a success, so a task that panics or is aborted also produces an error.
pub(super) async fn follow<F>(operation: impl FnOnce(Lines) -> F) -> Result<Response, ApiError>
where
    F: Future<Output = Result<(), ApiError>> + Send + 'static,
{
    let (sender, mut lines) = mpsc::channel(LINES_WAITING_MAX);
    let failure = stream::once(trace::spawn(operation(sender))).filter_map(|outcome| {
        std::future::ready(outcome.unwrap_or_else(|_| Err(stopped())).err().map(ProgressMessage::Failed))
    });
    respond(stream::poll_fn(move |context| lines.poll_recv(context)).chain(failure)).await
}

/// Streams the messages as they arrive. If the first message is an error, it sets the response status.
pub(super) async fn respond(
    mut messages: impl Stream<Item = ProgressMessage> + Send + Unpin + 'static,
) -> Result<Response, ApiError> {
    let first = match messages.next().await.ok_or_else(stopped)? {
        ProgressMessage::Failed(error) => return Err(error),
        first => first,
    };

    let lines = stream::iter([first]).chain(messages).map(|message| Ok::<_, Infallible>(message.line()));
    Ok(([(header::CONTENT_TYPE, "application/json")], Body::from_stream(lines)).into_response())
}

fn stopped() -> ApiError {
    ApiError::Internal("the operation stopped unexpectedly: see the node's log".to_owned())
}

/// Sends a progress line, unless the client has fallen behind or has disconnected.
pub(super) fn offer(lines: &mpsc::WeakSender<ProgressMessage>, line: Option<Line>) {
    if let Some((lines, line)) = lines.upgrade().zip(line) {
        let _ = lines.try_send(ProgressMessage::Line(line));
    }
}

/// Formats Docker's progress lines for blobs, and keeps the time of each blob's last line to limit their rate.
#[derive(Default)]
pub(super) struct ReportTimes(HashMap<Digest, Instant>);

impl ReportTimes {
    pub(super) fn pull_line(&mut self, step: Step) -> Option<Line> {
        match step {
            Step::Wanted(digest) => Some(status_line(digest, "Pulling fs layer")),
            Step::Exists(digest) => Some(status_line(digest, "Already exists")),
            Step::Complete(digest) => Some(status_line(digest, "Pull complete")),
            Step::Downloading { digest, done_bytes, total_bytes } => {
                self.bar_line(digest, "Downloading", done_bytes, total_bytes)
            }
        }
    }

    pub(super) fn push_line(&mut self, blob: Descriptor, step: PushStep) -> Option<Line> {
        match step {
            PushStep::Exists => Some(status_line(blob.digest, "Layer already exists")),
            PushStep::Complete => Some(status_line(blob.digest, "Pushed")),
            PushStep::Uploading { done_bytes } => self.bar_line(blob.digest, "Pushing", done_bytes, blob.size_bytes),
        }
    }

    /// Returns a line with a progress bar, or `None` if the previous line for the blob is too recent.
    fn bar_line(&mut self, digest: Digest, status: &'static str, done_bytes: u64, total_bytes: u64) -> Option<Line> {
        let is_due = self.0.get(&digest).is_none_or(|last| last.elapsed() >= LINE_INTERVAL);
        if !is_due && done_bytes < total_bytes {
            return None;
        }

        self.0.insert(digest, Instant::now());
        Some(Line::Item {
            id: short_id(digest),
            progress: Some(progress_bar(done_bytes, total_bytes, BAR_CHARS)),
            progress_detail: Detail::Bytes { current: done_bytes, total: Some(total_bytes) },
            status,
        })
    }
}

fn status_line(digest: Digest, status: &'static str) -> Line {
    Line::Item { id: short_id(digest), progress: None, progress_detail: Detail::Empty {}, status }
}

pub(super) fn short_id(digest: Digest) -> String {
    digest.hex()[..ID_CHARS].to_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn line_is_sent_before_the_next_one_exists() {
        let (sender, lines) = mpsc::unbounded_channel();
        assert!(sender.send(ProgressMessage::Line(Line::Output { stream: String::new() })).is_ok());

        let mut body = answer(lines).await.unwrap().into_body().into_data_stream();
        assert!(futures::FutureExt::now_or_never(body.next()).is_some());
    }

    #[tokio::test]
    async fn panic_ends_the_stream_with_an_error() {
        let response = follow(|lines| async move {
            let _ = lines.send(ProgressMessage::Line(Line::Output { stream: String::new() })).await;
            panic!("expected in this test")
        });

        let body = axum::body::to_bytes(response.await.unwrap().into_body(), 1 << 20).await.unwrap();
        assert!(String::from_utf8_lossy(&body).contains("errorDetail"));
    }

    #[test]
    fn empty_fields_match_dockers_format() {
        let digest = Digest::of(b"x");
        let expected = json!({ "id": short_id(digest), "status": "Pushed", "progressDetail": {} });
        assert_eq!(json!(status_line(digest, "Pushed")), expected);

        let expected = json!({ "error": "failed", "errorDetail": { "message": "failed" } });
        assert_eq!(json!(Line::error("failed".to_owned(), None)), expected);
    }

    #[test]
    fn progress_lines_match_dockers_format() {
        let mut report_times = ReportTimes::default();
        let digest = Digest::of(b"x");
        let step = |done_bytes| Step::Downloading { digest, done_bytes, total_bytes: 1000 };
        let line = json!(report_times.pull_line(step(500)).unwrap());
        assert_eq!(line["progressDetail"], json!({ "current": 500, "total": 1000 }));
        assert_eq!(line["id"].as_str().unwrap().len(), ID_CHARS);
        assert!(line["progress"].as_str().unwrap().starts_with(&format!("[{}>{}] ", "=".repeat(25), " ".repeat(25))));
        assert!(report_times.pull_line(step(501)).is_none(), "progress lines are rate limited");
        assert!(report_times.pull_line(step(1000)).is_some());
    }
}
