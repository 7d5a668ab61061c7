//! Handles `/shoal/alerts`, and sends alerts to the receivers. See `docs/internals/design/0080-alerts.md`.

mod schedule;
mod sender;
mod webhook;

use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use shoal_api::alerts::{AddReceiver, DEFAULT_DELAY, ReceiverAdded, ShownReceiver};
use shoal_api::status::Stored;
use shoal_cluster::intent::model::monitoring::Receiver;
use shoal_cluster::intent::model::object::ObjectName;
use shoal_cluster::io::NewReceiver;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{Command, MonitoringCommand, ObjectId, Views};

pub use self::sender::send;
use shoal_sys::random::random;

use self::webhook::{Message, Webhook};
use super::audit::Created;
use crate::http::body::Parsed;
use crate::http::error::ApiError;
use crate::http::params::Segment;
use crate::{NodeHandle, lookup};

const DELAY_MIN: Duration = Duration::from_secs(1);
const DELAY_MAX: Duration = Duration::from_secs(24 * 3_600);

/// `GET /shoal/alerts`
pub(crate) async fn list(State(node): State<NodeHandle>) -> Result<Json<Vec<ShownReceiver>>, ApiError> {
    node.check_manager()?;
    let views = node.views();

    let show = |receiver: &Receiver| {
        let alerts = views.monitoring.alerts.iter();
        let firing = alerts.filter(|alert| alert.receiver == receiver.id && !alert.is_resolved);
        ShownReceiver {
            name: receiver.name.to_string(),
            format: receiver.format.clone(),
            host: receiver.host.clone(),
            delay_ms: receiver.delay_ms,
            firing: firing.map(|alert| alert.summary.clone()).collect(),
            error: last_error(&views, receiver),
        }
    };
    Ok(Json(views.monitoring.receivers.iter().map(show).collect()))
}

/// `POST /shoal/alerts`
pub(crate) async fn add(
    State(node): State<NodeHandle>,
    Parsed(request): Parsed<AddReceiver>,
) -> Result<(StatusCode, Extension<Created>, Json<ReceiverAdded>), ApiError> {
    node.check_manager()?;
    let url = webhook::parse_url(&request.url).map_err(ApiError::BadRequest)?;
    let host = url.host_str().unwrap_or_default().to_owned();
    let format = request.format.unwrap_or_else(|| webhook::format_for(&url));

    let delay = request.delay_ms.map_or(DEFAULT_DELAY, Duration::from_millis);
    if !(DELAY_MIN..=DELAY_MAX).contains(&delay) {
        return Err(ApiError::BadRequest("the delay must be between 1s and 24h".to_owned()));
    }

    let views = node.views();
    let plain = Plain(url.as_str().as_bytes().to_vec());
    let has_url = |receiver: &&Receiver| node.unwrap(&views, &receiver.url).as_ref() == Some(&plain);
    if let Some(Receiver { name, .. }) = views.monitoring.receivers.iter().find(has_url) {
        return Err(ApiError::Conflict(format!(
            "receiver {name} already has this URL: to change its options, run `shoal alert rm {name}` first"
        )));
    }

    let name = match &request.name {
        Some(name) => ObjectName::new(name).map_err(|error| ApiError::BadRequest(error.to_string()))?,
        None => free_name(&views, &host),
    };
    let receiver = NewReceiver {
        id: ObjectId(random()),
        name: name.clone(),
        format: format.word().to_owned(),
        host,
        url: plain,
        delay_ms: delay.as_millis() as u64,
    };

    let stored = node.apply(Command::Monitoring(MonitoringCommand::AddReceiver(receiver))).await?.into();
    let name = name.to_string();
    Ok((StatusCode::CREATED, Extension(Created(name.clone())), Json(ReceiverAdded { name, stored })))
}

/// Derives an unused name from a host name.
fn free_name(views: &Views, host: &str) -> ObjectName {
    let stem = if ObjectName::new(&format!("{host}-99")).is_ok() { host } else { "webhook" };
    let candidates = (1..).map(|number| if number == 1 { stem.to_owned() } else { format!("{stem}-{number}") });
    let mut free = candidates.filter(|name| views.monitoring.receivers.get(name).is_none());
    free.find_map(|name| ObjectName::new(&name).ok()).expect("there are more numbers than receivers")
}

/// `DELETE /shoal/alerts/{name}`
pub(crate) async fn remove(State(node): State<NodeHandle>, Segment(name): Segment) -> Result<Json<Stored>, ApiError> {
    let name = find(&node.views(), &name)?.name.clone();
    Ok(Json(node.apply(Command::Monitoring(MonitoringCommand::RemoveReceiver(name))).await?.into()))
}

/// `POST /shoal/alerts/{name}/test`: sends a test message from this node, without retries.
pub(crate) async fn test(State(node): State<NodeHandle>, Segment(name): Segment) -> Result<StatusCode, ApiError> {
    node.check_manager()?;
    let views = node.views();
    let receiver = find(&views, &name)?;

    let sent = async { Webhook::of(&node, &views, receiver)?.send(&Message::test(&node)).await };
    sent.await.map_err(|reason| ApiError::Unavailable(format!("cannot send a test alert to {name}: {reason}")))?;

    node.apply(Command::Monitoring(MonitoringCommand::RecordDelivery { receiver: receiver.id, error: None })).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Returns a warning for each receiver whose last request has failed.
pub(crate) fn warnings(views: &Views) -> impl Iterator<Item = String> {
    views.monitoring.receivers.iter().filter_map(|receiver| {
        let name = &receiver.name;
        Some(format!("cannot send alerts to {name}: {}; try `shoal alert test {name}`", last_error(views, receiver)?))
    })
}

fn last_error(views: &Views, receiver: &Receiver) -> Option<String> {
    let delivery = views.monitoring.deliveries.get(&receiver.id.to_string()).filter(|last| last.in_a_row > 0)?;
    Some(format!("{} (on {})", delivery.error, lookup::node_name(views, &delivery.failed_on)))
}

fn find<'a>(views: &'a Views, name: &str) -> Result<&'a Receiver, ApiError> {
    views.monitoring.receivers.get(name).ok_or_else(|| ApiError::not_found("alert receiver", name))
}
