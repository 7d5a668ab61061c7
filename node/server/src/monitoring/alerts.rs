//! Handles `/shoal/alerts`.

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use shoal_api::alerts::{AddReceiver, ReceiverAdded, ShownReceiver};
use shoal_api::status::Stored;
use shoal_cluster::intent::model::monitoring::Receiver;
use shoal_cluster::{Command, MonitoringCommand, Views};
use shoal_operations::alerts::receivers::{self, ReceiverError};
use shoal_operations::cluster::ClusterAccess;
use shoal_operations::describe::receivers::last_error;

use crate::http::audit::Created;
use crate::http::body::Parsed;
use crate::http::error::ApiError;
use crate::http::params::Segment;

/// `GET /shoal/alerts`
pub(crate) async fn list(State(cluster): State<ClusterAccess>) -> Result<Json<Vec<ShownReceiver>>, ApiError> {
    cluster.check_manager()?;
    let views = cluster.views();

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
    State(cluster): State<ClusterAccess>,
    Parsed(request): Parsed<AddReceiver>,
) -> Result<(StatusCode, Extension<Created>, Json<ReceiverAdded>), ApiError> {
    let added = receivers::add(&cluster, request).await?;
    Ok((StatusCode::CREATED, Extension(Created(added.name.clone())), Json(added)))
}

/// `DELETE /shoal/alerts/{name}`
pub(crate) async fn remove(
    State(cluster): State<ClusterAccess>,
    Segment(name): Segment,
) -> Result<Json<Stored>, ApiError> {
    let name = find(&cluster.views(), &name)?.name.clone();
    Ok(Json(cluster.apply(Command::Monitoring(MonitoringCommand::RemoveReceiver(name))).await?.into()))
}

/// `POST /shoal/alerts/{name}/test`: sends a test message from this node, without retries.
pub(crate) async fn test(State(cluster): State<ClusterAccess>, Segment(name): Segment) -> Result<StatusCode, ApiError> {
    cluster.check_manager()?;
    let views = cluster.views();
    receivers::test(&cluster, find(&views, &name)?).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn find<'a>(views: &'a Views, name: &str) -> Result<&'a Receiver, ApiError> {
    views.monitoring.receivers.get(name).ok_or_else(|| ApiError::not_found("alert receiver", name))
}

impl From<ReceiverError> for ApiError {
    fn from(error: ReceiverError) -> Self {
        match error {
            ReceiverError::Url(_) | ReceiverError::Delay | ReceiverError::Name(_) => {
                Self::BadRequest(error.to_string())
            }
            ReceiverError::Duplicate(_) => Self::Conflict(error.to_string()),
            ReceiverError::Test { .. } => Self::Unavailable(error.to_string()),
            ReceiverError::Apply(error) => error.into(),
        }
    }
}
