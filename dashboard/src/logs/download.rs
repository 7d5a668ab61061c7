//! Handles `GET /logs/download`, which streams all selected lines as a text file.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;

use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::stream::{BoxStream, Peekable};
use futures::{Stream, StreamExt, stream};
use shoal_api::escape;
use shoal_client::options::LogSource;
use shoal_cluster::intent::model::monitoring::Login;

use super::decoder::Line;
use super::names::TaskNames;
use super::{Filter, SERVICES_MAX, colours, selected};
use crate::Dashboard;
use crate::address::Address;

const CHUNK_LINES: usize = 64;

pub(crate) async fn download(dashboard: &Dashboard, login: &Login, address: &Address) -> Response {
    let filter = match Filter::parse(address) {
        // The file has the lines of all pages.
        Ok(filter) => Filter { before: None, ..filter },
        Err(message) => return (StatusCode::BAD_REQUEST, message).into_response(),
    };
    if let Err(message) = filter.pattern().await {
        return (StatusCode::BAD_REQUEST, message).into_response();
    }
    let snapshot = dashboard.backend.snapshot().unwrap_or_default();
    let services = selected(&snapshot, address);
    if !(1..=SERVICES_MAX).contains(&services.len()) {
        let message = format!("Choose a service, or a stack with at most {SERVICES_MAX} services.");
        return (StatusCode::BAD_REQUEST, message).into_response();
    }
    let Ok(permit) = Arc::clone(&dashboard.tabs).try_acquire_owned() else {
        return (StatusCode::SERVICE_UNAVAILABLE, "Too many tabs and downloads are open.").into_response();
    };

    let mut names = TaskNames::reported(&snapshot, &services);
    names.add_archived(&dashboard.api(login), &snapshot, &services).await;
    let mut logs = Vec::new();
    for service in services {
        logs.push(filter.open(&dashboard.api(login), LogSource::Service(&service.name), None).await.peekable());
    }

    let body = merge(logs).ready_chunks(CHUNK_LINES).map(move |lines| {
        let _held = &permit;
        Ok::<String, Infallible>(lines.iter().map(|line| format_line(line, &names)).collect())
    });
    let name = address.get("of").replace(|character: char| !character.is_ascii_alphanumeric() && character != '_', "-");
    let headers = [
        (header::CONTENT_TYPE, "text/plain; charset=utf-8".to_owned()),
        (header::CONTENT_DISPOSITION, format!("attachment; filename=\"{name:.100}.log\"")),
    ];
    (headers, Body::from_stream(body)).into_response()
}

/// Control characters are escaped, because the file may be printed to a terminal.
fn format_line(line: &Line, names: &TaskNames) -> String {
    let (task, _) = names.of(line);
    let (text, _) = colours::parse(&line.text);
    escape::lines(&format!("{} {task} {text}\n", line.time))
}

/// Merges logs that are in order of time. Notes come as early as possible.
pub(super) fn merge(logs: Vec<Peekable<BoxStream<'static, Line>>>) -> impl Stream<Item = Line> {
    stream::unfold(logs, |mut logs| async move {
        let mut heads = Vec::new();
        for (position, log) in logs.iter_mut().enumerate() {
            if let Some(line) = Pin::new(log).peek().await {
                heads.push((!line.is_note, line.time.as_str(), position));
            }
        }

        let (.., position) = heads.into_iter().min()?;
        Some((logs[position].next().await?, logs))
    })
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn services_are_merged_by_time() {
        let logs = ["145", "", "236"].map(|times| {
            stream::iter(times.chars().map(|time| Line { time: time.into(), ..Line::default() })).boxed().peekable()
        });
        let merged = merge(logs.into()).map(|line| line.time).collect::<String>();
        assert_eq!(merged.now_or_never().unwrap(), "123456");
    }
}
