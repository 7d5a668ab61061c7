//! Adds and tests the receivers of alerts.

use std::time::Duration;

use shoal_api::alerts::{AddReceiver, DEFAULT_DELAY, ReceiverAdded};
use shoal_cluster::intent::model::monitoring::Receiver;
use shoal_cluster::intent::model::object::ObjectName;
use shoal_cluster::io::NewReceiver;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{Command, MonitoringCommand, ObjectId, Views};
use shoal_engine::driver::commands::ApplyError;
use shoal_sys::random::random;

use super::webhook::{self, DeliveryError, Message, UrlError, Webhook};
use crate::cluster::ClusterAccess;

const DELAY_MIN: Duration = Duration::from_secs(1);
const DELAY_MAX: Duration = Duration::from_hours(24);

/// The reason why a receiver was not added, or why its test failed.
#[derive(Debug, thiserror::Error)]
pub enum ReceiverError {
    #[error(transparent)]
    Url(#[from] UrlError),
    #[error("the delay must be between 1s and 24h")]
    Delay,
    #[error("{0}")]
    Name(String),
    #[error("receiver {0} already has this URL: to change its options, run `shoal alert rm {0}` first")]
    Duplicate(ObjectName),
    #[error("cannot send a test alert to {name}: {reason}")]
    Test { name: ObjectName, reason: DeliveryError },
    #[error(transparent)]
    Apply(#[from] ApplyError),
}

/// Validates and stores a new receiver.
pub async fn add(cluster: &ClusterAccess, request: AddReceiver) -> Result<ReceiverAdded, ReceiverError> {
    cluster.check_manager()?;
    let url = webhook::parse_url(&request.url)?;
    let host = url.host_str().unwrap_or_default().to_owned();
    let format = request.format.unwrap_or_else(|| webhook::format_for(&url));

    let delay = request.delay_ms.map_or(DEFAULT_DELAY, Duration::from_millis);
    if !(DELAY_MIN..=DELAY_MAX).contains(&delay) {
        return Err(ReceiverError::Delay);
    }

    let views = cluster.views();
    let plain = Plain(url.as_str().as_bytes().to_vec());
    let has_url = |receiver: &&Receiver| cluster.unwrap(&views, &receiver.url).as_ref() == Some(&plain);
    if let Some(Receiver { name, .. }) = views.monitoring.receivers.iter().find(has_url) {
        return Err(ReceiverError::Duplicate(name.clone()));
    }

    let name = match &request.name {
        Some(name) => ObjectName::new(name).map_err(|error| ReceiverError::Name(error.to_string()))?,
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

    let stored = cluster.apply(Command::Monitoring(MonitoringCommand::AddReceiver(receiver))).await?.into();
    Ok(ReceiverAdded { name: name.to_string(), stored })
}

/// Sends a test message from this node, without retries. A success clears the receiver's last error.
pub async fn test(cluster: &ClusterAccess, receiver: &Receiver) -> Result<(), ReceiverError> {
    let sent = async { Webhook::of(cluster, &cluster.views(), receiver)?.send(&Message::test(cluster)).await };
    sent.await.map_err(|reason| ReceiverError::Test { name: receiver.name.clone(), reason })?;

    cluster
        .apply(Command::Monitoring(MonitoringCommand::RecordDelivery {
            receiver: receiver.id,
            error: None,
            retry_after_ms: 0,
        }))
        .await?;
    Ok(())
}

/// Derives an unused name from a host name.
fn free_name(views: &Views, host: &str) -> ObjectName {
    let stem = if ObjectName::new(&format!("{host}-99")).is_ok() { host } else { "webhook" };
    let candidates = (1..).map(|number| if number == 1 { stem.to_owned() } else { format!("{stem}-{number}") });
    let mut free = candidates.filter(|name| views.monitoring.receivers.get(name).is_none());
    free.find_map(|name| ObjectName::new(&name).ok()).expect("there are more numbers than receivers")
}
