//! Progress of long operations on images, as the JSON lines that Docker's clients read.
//!
//! Input: messages, the last an error if the operation failed. Output: a response that begins with the first message.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::api::http::error::ApiError;

/// Time between two lines about one thing.
pub(super) const LINE_INTERVAL: Duration = Duration::from_millis(100);

/// A message to the client.
pub(super) enum ProgressMessage {
    Line(Value),
    Failed(ApiError),
}

impl ProgressMessage {
    fn line(self) -> Bytes {
        let value = match self {
            Self::Line(value) => value,
            Self::Failed(error) => {
                json!({ "errorDetail": { "message": error.to_string() }, "error": error.to_string() })
            }
        };
        format!("{value}\r\n").into()
    }
}

/// Responds with the messages as they come. An error that comes first sets the status of the response.
pub(super) async fn answer(mut lines: mpsc::UnboundedReceiver<ProgressMessage>) -> Result<Response, ApiError> {
    let first = match lines.recv().await {
        Some(ProgressMessage::Failed(error)) => return Err(error),
        Some(first) => first,
        None => return Err(ApiError::Internal("it ended without a word; the node's log says more".to_owned())),
    };
    let stream = futures::stream::unfold((Some(first), lines), |(next, mut lines)| async move {
        let line = next?.line();
        let next = lines.recv().await;
        Some((Ok::<_, Infallible>(line), (next, lines)))
    });
    Ok(([(header::CONTENT_TYPE, "application/json")], Body::from_stream(stream)).into_response())
}
