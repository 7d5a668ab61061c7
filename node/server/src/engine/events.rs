//! Handles `/events`, which streams events in Docker's format as one JSON object per line.
//!
//! Container, image and volume events are local to this node. All other events are cluster-wide.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde_json::{Value, json};
use shoal_api::timestamp::since_epoch;
use shoal_engine::events::{Event, Events, Kind};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, mpsc};

use crate::http::error::ApiError;
use crate::http::filters::Filters;
use crate::http::params::Params;
use crate::http::trace;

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
    "scope",
    "label",
];

fn show(event: &Event) -> Value {
    let nanos = u64::try_from(event.at.as_nanos()).unwrap_or(u64::MAX);
    let mut shown = json!({
        "Type": event.kind.word(),
        "Action": event.action,
        "Actor": { "ID": event.id, "Attributes": event.attributes },
        "scope": event.scope,
        "time": event.at.as_secs(),
        "timeNano": nanos,
    });

    if matches!(event.kind, Kind::Container | Kind::Image) {
        // Old clients read these fields.
        shown["status"] = event.action.clone().into();
        shown["id"] = event.id.clone().into();
    }

    if event.kind == Kind::Container {
        shown["from"] = event.attributes.get("image").cloned().into();
    }
    shown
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
        && filters.labels("label", attribute)
}

/// `GET /events`
pub(crate) async fn events(State(events): State<Arc<Events>>, params: Params) -> Result<Response, ApiError> {
    let filters = Filters::read(&params, FILTERS)?;
    let since = params.time("since")?;
    let until = params.time("until")?;
    let (past, live) = events.subscribe(since);
    let (sender, lines) = mpsc::channel(1);

    trace::spawn(send(past, live, until, filters, sender));
    let stream = futures::stream::unfold(lines, |mut lines| async move {
        let line: Bytes = lines.recv().await?;
        Some((Ok::<_, Infallible>(line), lines))
    });
    Ok(([(header::CONTENT_TYPE, "application/json")], Body::from_stream(stream)).into_response())
}

/// Sends the matching events until the `until` time is reached or the client disconnects.
async fn send(
    past: Vec<Arc<Event>>,
    mut live: broadcast::Receiver<Arc<Event>>,
    until: Option<Duration>,
    filters: Filters,
    lines: mpsc::Sender<Bytes>,
) {
    let wanted = |event: &Event| matches(event, &filters) && until.is_none_or(|until| event.at < until);
    let line = |event: &Event| Bytes::from(format!("{}\n", show(event)));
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
