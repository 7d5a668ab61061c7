//! Handles `/shoal/failover`.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use shoal_api::status::{FailoverDelay, Stored, TakenOver};
use shoal_cluster::Command;
use shoal_cluster::intent::model::verbatim::{FAILOVER_DELAY_MIN, HEARTBEAT, HEARTBEATS_MISSED, failover_delay};
use shoal_cluster::membership::member::MemberState;
use shoal_operations::cluster::ClusterAccess;

use crate::http::body::Parsed;
use crate::http::error::ApiError;

const DELAY_MAX: Duration = Duration::from_hours(24);

/// `POST /shoal/failover/now`
pub async fn take_over(State(cluster): State<ClusterAccess>) -> Result<Json<TakenOver>, ApiError> {
    let views = cluster.views();
    let is_undecided = views.members.iter().any(|member| member.state == MemberState::Suspect);
    let missing: Vec<_> = views.listed().filter(|member| !member.state.is_up()).collect();
    if !views.settled || is_undecided || (missing.is_empty() && views.standing.is_isolated()) {
        let text = "this node is still checking which members respond: try again in a few seconds";
        return Err(ApiError::Conflict(text.to_owned()));
    }

    cluster.apply(Command::TakeOver).await?;
    let nodes = missing.iter().filter(|member| !views.removed.contains_key(&member.id));
    let fenced = views.services.iter().filter(|service| service.spec.is_fenced() && !views.majority);
    Ok(Json(TakenOver {
        nodes: nodes.map(|member| member.meta.name.to_string()).collect(),
        fenced: fenced.map(|service| service.spec.name.to_string()).collect(),
    }))
}

/// `GET /shoal/failover/delay`
pub(crate) async fn delay(State(cluster): State<ClusterAccess>) -> Json<FailoverDelay> {
    Json(FailoverDelay { seconds: failover_delay(&cluster.views().settings.verbatim).as_secs() })
}

/// `POST /shoal/failover/delay`
pub(crate) async fn set_delay(
    State(cluster): State<ClusterAccess>,
    Parsed(FailoverDelay { seconds }): Parsed<FailoverDelay>,
) -> Result<Json<Stored>, ApiError> {
    let delay = Duration::from_secs(seconds);
    let mut settings = cluster.views().settings.clone();

    if delay.is_zero() {
        settings.verbatim.remove(HEARTBEAT);
    } else if (FAILOVER_DELAY_MIN..=DELAY_MAX).contains(&delay) {
        settings.verbatim.insert(HEARTBEAT.to_owned(), delay.as_nanos().div_ceil(HEARTBEATS_MISSED.into()).to_string());
    } else {
        return Err(ApiError::BadRequest("the failover delay must be 0s, or between 15s and 24h".to_owned()));
    }

    let applied =
        cluster.apply(Command::UpdateSettings { version: settings.index, verbatim: settings.verbatim }).await?;
    Ok(Json(applied.into()))
}
