//! Handles `/events`, which streams events in Docker's format as one JSON object per line.
//!
//! Container, image and volume events are local to this node. All other events are cluster-wide.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde::Serialize;
use shoal_api::timestamp::since_epoch;
use shoal_engine::events::{Event, Events, Kind};
use shoal_operations::access::Permissions;
use shoal_sys::readers;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, mpsc};

use crate::http::error::ApiError;
use crate::http::filters::Filters;
use crate::http::params::Params;
use crate::http::trace;

/// The number of stored events that are read at once.
const STORED_BATCH: usize = 256;

const FILTERS: &[&str] = &[
    "type",
    "event",
    "container",
    "image",
    "service",
    "node",
    "network",
    "secret",
    "config",
    "volume",
    "daemon",
    "plugin",
    "scope",
    "label",
];

/// An event in Docker's format. Only old clients read `from`, `id` and `status`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ShownEvent<'a> {
    #[serde(rename = "Action")]
    action: &'a str,
    #[serde(rename = "Actor")]
    actor: Actor<'a>,
    #[serde(rename = "Type")]
    kind: &'a str,
    /// The image of a container, which is `null` if it is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    from: Option<Option<&'a String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<&'a str>,
    scope: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<&'a str>,
    time: u64,
    time_nano: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Actor<'a> {
    attributes: &'a BTreeMap<String, String>,
    #[serde(rename = "ID")]
    id: &'a str,
}

fn line(event: &Event) -> Bytes {
    let has_old_fields = matches!(event.kind, Kind::Container | Kind::Image);
    let shown = ShownEvent {
        action: &event.action,
        actor: Actor { attributes: &event.attributes, id: &event.id },
        kind: event.kind.word(),
        from: (event.kind == Kind::Container).then(|| event.attributes.get("image")),
        id: has_old_fields.then_some(event.id.as_str()),
        scope: event.scope,
        status: has_old_fields.then_some(event.action.as_str()),
        time: event.at.as_secs(),
        time_nano: u64::try_from(event.at.as_nanos()).unwrap_or(u64::MAX),
    };

    let text = serde_json::to_string(&shown).expect("an event consists of strings and numbers");
    format!("{text}\n").into()
}

fn matches(event: &Event, filters: &Filters) -> bool {
    let attribute = |name: &str| event.attributes.get(name).map(String::as_str);
    let named = |kind: Kind, text: &str, other: Option<&str>| {
        (event.kind == kind && (event.id.starts_with(text) || attribute("name") == Some(text))) || other == Some(text)
    };
    let image_of = attribute("image").map(|image| image.split('@').next().unwrap_or(image));
    let repository_of = image_of.and_then(|image| Some(image.rsplit_once(':')?.0));
    let service_of = attribute("com.docker.swarm.service.name");

    filters.any("type", |kind| kind == event.kind.word())
        && filters.any("event", |action| action == event.action || Some(action) == event.action.split(':').next())
        && filters.any("scope", |scope| scope == event.scope)
        && filters.any("container", |text| named(Kind::Container, text, None))
        && filters.any("image", |text| named(Kind::Image, text, image_of) || repository_of == Some(text))
        && filters.any("service", |text| named(Kind::Service, text, service_of))
        && filters.any("node", |text| named(Kind::Node, text, attribute("com.docker.swarm.node.id")))
        && [Kind::Network, Kind::Secret, Kind::Config, Kind::Volume]
            .into_iter()
            .all(|kind| filters.any(kind.word(), |text| named(kind, text, None)))
        && !filters.has("daemon")
        && !filters.has("plugin")
        && filters.labels("label", attribute)
}

/// `GET /events`
pub(crate) async fn events(
    State(events): State<Arc<Events>>,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let filters = Filters::read(&params, FILTERS)?;
    let since = params.time("since")?;
    let until = params.time("until")?;
    let now = since_epoch();
    let (past, live) = events.subscribe(since);
    let (sender, lines) = mpsc::channel(1);

    // The journal provides the events that precede those in memory.
    let stored_until = past.iter().map(|event| event.at).chain(until).fold(now, Duration::min);
    let filters = Arc::new(filters);
    let shows_commands = Permissions::current().is_admin();
    trace::spawn(async move {
        if let Some(since) = since {
            tokio::select! {
                () = send_stored(events, since..stored_until, Arc::clone(&filters), sender.clone()) => {}
                () = sender.closed() => return,
            }
        }
        send(past, live, until, filters, shows_commands, sender).await;
    });
    let stream = futures::stream::unfold(lines, |mut lines| async move {
        let line: Bytes = lines.recv().await?;
        Some((Ok::<_, Infallible>(line), lines))
    });
    Ok(([(header::CONTENT_TYPE, content_type(&headers))], Body::from_stream(stream)).into_response())
}

/// Returns the client's name for lines of JSON.
fn content_type(headers: &HeaderMap) -> &'static str {
    let accepted: Vec<&str> = headers.get_all(header::ACCEPT).iter().flat_map(|value| value.to_str()).collect();
    let mut names = ["application/jsonl", "application/x-ndjson"].into_iter();
    names.find(|name| accepted.iter().any(|list| list.contains(name))).unwrap_or("application/json")
}

/// Sends the matching events of the journal. No thread waits for a slow client.
async fn send_stored(events: Arc<Events>, range: Range<Duration>, filters: Arc<Filters>, lines: mpsc::Sender<Bytes>) {
    let with_containers =
        filters.any("type", |kind| kind == Kind::Container.word()) && filters.any("scope", |scope| scope == "local");
    let mut stored = events.stored(range.start, range.end, with_containers);
    loop {
        // Filter after taking a batch, so that a job is short even if nothing matches.
        let filters = Arc::clone(&filters);
        let read = readers::LOGS.run(move |_| {
            let mut batch: Vec<Event> = stored.by_ref().take(STORED_BATCH).collect();
            let rest = (batch.len() == STORED_BATCH).then_some(stored);
            batch.retain(|event| matches(event, &filters));
            (rest, batch)
        });
        let Ok((rest, batch)) = read.await else { return };

        for event in &batch {
            if lines.send(line(event)).await.is_err() {
                return;
            }
        }
        let Some(rest) = rest else { return };
        stored = rest;
    }
}

/// Sends the matching events until the `until` time is reached or the client disconnects.
async fn send(
    past: Vec<Arc<Event>>,
    mut live: broadcast::Receiver<Arc<Event>>,
    until: Option<Duration>,
    filters: Arc<Filters>,
    shows_commands: bool,
    lines: mpsc::Sender<Bytes>,
) {
    let wanted = |event: &Event| {
        (shows_commands || !event.action.starts_with("exec_"))
            && matches(event, &filters)
            && until.is_none_or(|until| event.at < until)
    };
    for event in past.iter().filter(|event| wanted(event)) {
        if lines.send(line(event)).await.is_err() {
            return;
        }
    }

    let left = until.map(|until| until.saturating_sub(since_epoch()));
    let end = async {
        match left {
            Some(left) => tokio::time::sleep(left).await,
            None => std::future::pending().await,
        }
    };

    let mut end = std::pin::pin!(end);
    loop {
        let event = tokio::select! {
            event = live.recv() => event,
            () = &mut end => return,
            () = lines.closed() => return,
        };

        match event {
            Ok(event) if wanted(&event) => {
                if lines.send(line(&event)).await.is_err() {
                    return;
                }
            }
            // As in Docker, a client that falls too far behind misses events.
            Ok(_) | Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return,
        }
    }
}
