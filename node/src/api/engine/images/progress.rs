//! Streams the progress of long image operations as the JSON lines that Docker clients read.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::api::http::error::ApiError;

/// Minimum time between two progress lines for the same item.
pub(super) const LINE_INTERVAL: Duration = Duration::from_millis(100);

/// A message to the client. If the operation fails, the last message is `Failed`.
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

/// Streams the messages as they arrive. If the first message is an error, it sets the response status.
pub(super) async fn answer(mut lines: mpsc::UnboundedReceiver<ProgressMessage>) -> Result<Response, ApiError> {
    let first = match lines.recv().await {
        Some(ProgressMessage::Failed(error)) => return Err(error),
        Some(first) => first,
        None => return Err(ApiError::Internal("the operation stopped unexpectedly: see the node's log".to_owned())),
    };

    let stream = futures::stream::unfold((Some(first), lines), |(next, mut lines)| async move {
        let line = next?.line();
        let next = lines.recv().await;
        Some((Ok::<_, Infallible>(line), (next, lines)))
    });
    Ok(([(header::CONTENT_TYPE, "application/json")], Body::from_stream(stream)).into_response())
}
