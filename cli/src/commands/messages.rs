//! Reads a response that consists of one JSON message per line, such as the progress of a build or a push.

use std::io;

use anyhow::{Context, bail};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use http_body_util::BodyExt;
use hyper::Response;
use hyper::body::Incoming;
use serde_json::Value;
use shoal_api::units::progress_bar;
use tokio_util::codec::{FramedRead, LinesCodec, LinesCodecError};
use tokio_util::io::StreamReader;

use super::output::Output;

const MESSAGE_BYTES_MAX: usize = 8 << 20;
const BAR_CHARS: u64 = 30;

pub(super) struct Messages(BoxStream<'static, Result<String, LinesCodecError>>);

impl Messages {
    pub(super) fn new(response: Response<Incoming>) -> Self {
        let body = StreamReader::new(response.into_body().into_data_stream().map_err(io::Error::other));
        Self(StreamExt::boxed(FramedRead::new(body, LinesCodec::new_with_max_length(MESSAGE_BYTES_MAX))))
    }

    /// Returns the next message, or `None` at the end of the response. A message with an `error` becomes an error.
    pub(super) async fn next(&mut self) -> anyhow::Result<Option<Value>> {
        while let Some(line) = self.0.try_next().await.context("lost the connection to the node")? {
            if line.trim().is_empty() {
                continue;
            }

            let message: Value = serde_json::from_str(&line).context("invalid response from the node")?;
            if let Some(error) = message["errorDetail"]["message"].as_str().or(message["error"].as_str()) {
                bail!("{}", error.trim_end());
            }
            return Ok(Some(message));
        }
        Ok(None)
    }
}

/// Shows a message about the transfer of an image on standard error. Other messages are ignored.
pub(super) fn show_status(message: &Value, output: &mut Output) {
    let Some(status) = message["status"].as_str() else { return };
    let layer = message["id"].as_str().map(|id| format!("{id}: ")).unwrap_or_default();

    let detail = &message["progressDetail"];
    match detail["current"].as_u64().zip(detail["total"].as_u64()) {
        Some((done, total)) => output.progress(&format!("{layer}{status} {}", progress_bar(done, total, BAR_CHARS))),
        None => output.note(&format!("{layer}{status}")),
    }
}
