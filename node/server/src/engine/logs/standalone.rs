//! Reads the log of a standalone container, which spans all its runs.

use std::convert::Infallible;
use std::io;
use std::time::SystemTime;

use axum::body::Body;
use axum::response::Response;
use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt};
use shoal_containers::log::{LogLine, LogQuery, rfc3339};
use shoal_containers::{LogStream, RuntimeError};
use shoal_engine::standalone::Container;
use shoal_sys::readers;

use super::options::Options;
use super::{STDERR, STDOUT, UNREADABLE, attributes, frame, response};
use crate::engine::ContainerAccess;
use crate::http::error::ApiError;

/// Returns batches of lines. A followed log ends with the current run.
pub(crate) async fn read(
    node: &ContainerAccess,
    container: &Container,
    query: LogQuery,
) -> Result<impl Stream<Item = io::Result<Vec<LogLine>>> + use<>, ApiError> {
    let opened = match node.standalone.runtime.logs(&container.id, query.clone()).await {
        Err(RuntimeError::Missing(_)) => LogStream::stored(&container.storage(), query).await,
        result => result,
    };

    let log = opened.map_err(|error| ApiError::internal(&error))?;
    Ok(futures::stream::unfold(log, |mut log| async move { Some((log.next().await?, log)) }))
}

pub(super) async fn answer(
    node: &ContainerAccess,
    container: &Container,
    options: Options,
) -> Result<Response, ApiError> {
    let record = container.record();
    if record.log_options()?.is_unreadable {
        return Err(ApiError::UseInstead(UNREADABLE));
    }

    let time_left = options.time_left();
    let Options { tail, since, until, stdout, stderr, follow, timestamps, details, search, .. } = options;
    let filter = search.filter().await?;
    let end = async move {
        match time_left {
            Some(left) if follow => tokio::time::sleep(left).await,
            Some(_) | None => std::future::pending().await,
        }
    };

    let mut prefix = String::new();
    if details {
        let encoded = attributes::encode(&node.standalone.log_context(container)?.attributes);
        prefix = format!("{} ", encoded.trim_start_matches(','));
    }

    let tty = record.config.tty;
    let tail = tail.map(|lines| usize::try_from(lines).unwrap_or(usize::MAX));
    let limits = readers::LOGS.limits_for_request();
    let query = LogQuery { tail, since, until, stdout, stderr, follow, filter, limits };
    let batches = read(node, container, query).await?;

    let frames = batches.take_until(end).map(move |batch| {
        let lines = batch.unwrap_or_else(|error| vec![note(&error)]);
        Ok::<_, Infallible>(encode(&lines, tty, timestamps, &prefix))
    });
    Ok(response(tty, Body::from_stream(frames)))
}

/// Returns the last line of a log that cannot be read to its end. The status of the response has already been sent.
fn note(error: &io::Error) -> LogLine {
    let log = format!("shoal: cannot read the rest of the log: {error}\n");
    LogLine { log, stream: "stderr".to_owned(), time: rfc3339(SystemTime::now()) }
}

fn encode(lines: &[LogLine], tty: bool, timestamps: bool, prefix: &str) -> Bytes {
    let mut out = BytesMut::new();
    for line in lines {
        let stream = if line.stream == "stderr" { STDERR } else { STDOUT };
        let time = if timestamps { format!("{} ", line.time) } else { String::new() };
        frame(&mut out, stream, tty, &[time.as_bytes(), prefix.as_bytes(), line.log.as_bytes()]);
    }
    out.freeze()
}
