//! Keeps an open page current with one stream of server-sent events.
//!
//! The page is rendered again whenever the snapshot changes. Templates divide it into parts, and only the parts that
//! differ are sent.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::StreamExt;
use serde::Serialize;
use shoal_cluster::intent::model::monitoring::Login;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, sleep_until};

use crate::address::Address;
use crate::measurements::{self, Measurements};
use crate::pages::{self, Context};
use crate::{Dashboard, assets, layout, logs};

/// Separates the parts of a page. Untrusted text cannot contain it, because `<` is escaped.
const SEPARATOR: &str = "<!--part-->";
/// The longest time between two updates. It refreshes relative times, and proves that the connection is alive.
const HEARTBEAT: Duration = Duration::from_secs(5);
/// Each update is followed by a pause of this many times its duration, which limits the CPU usage of a tab.
const PAUSE_FACTOR: u32 = 100;
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_millis(600);
/// The wait after a change, in which related changes and the resulting events arrive.
const SETTLE: Duration = Duration::from_millis(30);

#[derive(Serialize)]
struct PageUpdate<'a> {
    parts: Vec<Option<&'a str>>,
    version: &'a str,
}

/// The sending side of a stream. Sending waits for a slow browser.
#[derive(Clone)]
pub(crate) struct Events(mpsc::Sender<Bytes>);

impl Events {
    pub(crate) async fn send(&self, name: &str, data: &impl Serialize) {
        let event = encode(name, data);
        // If the browser has disconnected, the task that sends is cancelled.
        let _ = self.0.send(event).await;
    }
}

fn encode(name: &str, data: &impl Serialize) -> Bytes {
    format!("event: {name}\ndata: {}\n\n", serde_json::to_string(data).expect("events contain only strings")).into()
}

/// Handles `GET /live/PATH`, which streams the updates of the page at `/PATH`.
pub(crate) fn open(dashboard: Arc<Dashboard>, login: Option<Login>, mut address: Address) -> Response {
    let headers =
        [(header::CONTENT_TYPE, "text/event-stream"), (header::HeaderName::from_static("x-accel-buffering"), "no")];
    // A browser does not reveal the status of a stream to the page, so the refusal is an event.
    let Some(login) = login else { return (headers, encode("reload", &())).into_response() };
    let Ok(permit) = Arc::clone(&dashboard.tabs).try_acquire_owned() else {
        return (StatusCode::SERVICE_UNAVAILABLE, "too many tabs are open: close some, or use another node")
            .into_response();
    };
    address.path = address.path.replacen("/live", "", 1);

    let (sender, mut receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        let events = Events(sender);
        let (measured, measurements) = watch::channel(measurements::first(&dashboard, &login, &address).await);
        let background = async {
            tokio::join!(
                measurements::poll(&dashboard, &login, &address, &measured),
                logs::follow(&dashboard, &login, &address, &events)
            );
            std::future::pending().await
        };

        tokio::select! {
            () = update(&dashboard, &login, &address, measurements, &events) => events.send("reload", &()).await,
            () = background => {}
            () = events.0.closed() => {}
        }
        drop(permit);
    });

    let body = futures::stream::poll_fn(move |context| receiver.poll_recv(context)).map(Ok::<_, Infallible>);
    (headers, Body::from_stream(body)).into_response()
}

/// Sends updates until the login ends or the node stops being a manager.
async fn update(
    dashboard: &Dashboard,
    login: &Login,
    address: &Address,
    mut measurements: watch::Receiver<Measurements>,
    events: &Events,
) {
    let mut changes = dashboard.backend.changes();
    let mut shown = None;
    let mut sent = String::new();
    let mut heartbeat = Instant::now();

    while let Some(login) = dashboard.valid_login(&login.id) {
        let started = Instant::now();
        let Ok(snapshot) = dashboard.backend.snapshot_for(&login) else { return };

        if started >= heartbeat || shown.as_ref() != Some(&snapshot) {
            let measured = measurements.borrow_and_update().clone();
            let context = Context::new(dashboard, &login, address, &snapshot, &measured);
            let html = layout::frame(&context, &pages::render(&context).await);

            if started >= heartbeat || html != sent {
                events
                    .send("page", &PageUpdate { parts: changed_parts(&sent, &html), version: &assets::VERSION })
                    .await;
                heartbeat = started + HEARTBEAT;
            }
            sent = html;
            shown = Some(snapshot);
        }

        sleep((started.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX)).await;
        tokio::select! {
            Some(()) = changes.next() => sleep(SETTLE).await,
            Ok(()) = measurements.changed() => shown = None,
            () = sleep_until(heartbeat.into()) => {}
        }
    }
}

/// Returns the parts of the new page, with `None` for each part that the browser already has.
fn changed_parts<'a>(old: &str, new: &'a str) -> Vec<Option<&'a str>> {
    let mut old = old.split(SEPARATOR);
    new.split(SEPARATOR).map(|part| Some(part).filter(|part| old.next() != Some(part))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_parts_are_sent() {
        let page = |parts: &[&str]| parts.join(SEPARATOR);
        assert_eq!(changed_parts(&page(&["a", "b"]), &page(&["a", "x", "c"])), [None, Some("x"), Some("c")]);
        assert_eq!(changed_parts(&page(&["a", "b"]), &page(&["a"])), [None]);
    }
}
