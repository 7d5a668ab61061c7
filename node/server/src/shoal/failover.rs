//! Handles `/shoal/failover`, and explains what a node without a majority waits for.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use shoal_api::status::{FailoverDelay, Stored, TakenOver};
use shoal_cluster::intent::model::verbatim::{FAILOVER_DELAY_MIN, HEARTBEAT, HEARTBEATS_MISSED, failover_delay};
use shoal_cluster::membership::member::MemberState;
use shoal_cluster::{Command, NodeId, ServiceId, Views};
use shoal_engine::driver::commands;
use shoal_engine::driver::commands::isolation;
use shoal_engine::driver::commands::out_of_date;

use super::plan::service_name;
use crate::NodeHandle;
use crate::http::body::Parsed;
use crate::http::error::ApiError;
use crate::lookup::node_name;

const DELAY_MAX: Duration = Duration::from_secs(24 * 60 * 60);

const ADVICE: &str = "if the missing nodes are off, run `shoal failover now`";

/// `POST /shoal/failover/now`
pub async fn take_over(State(node): State<NodeHandle>) -> Result<Json<TakenOver>, ApiError> {
    let views = node.views();
    let is_undecided = views.members.iter().any(|member| member.state == MemberState::Suspect);
    let missing: Vec<_> = views.listed().filter(|member| !member.state.is_up()).collect();
    if !views.settled || is_undecided || (missing.is_empty() && views.standing.is_isolated()) {
        let text = "this node is still checking which members respond: try again in a few seconds";
        return Err(ApiError::Conflict(text.to_owned()));
    }

    commands::apply(&node.commands, Command::TakeOver).await?;
    let nodes = missing.iter().filter(|member| !views.removed.contains_key(&member.id));
    let fenced = views.services.iter().filter(|service| service.spec.is_fenced() && !views.majority);
    Ok(Json(TakenOver {
        nodes: nodes.map(|member| member.meta.name.to_string()).collect(),
        fenced: fenced.map(|service| service.spec.name.to_string()).collect(),
    }))
}

/// `GET /shoal/failover/delay`
pub(crate) async fn delay(State(node): State<NodeHandle>) -> Json<FailoverDelay> {
    Json(FailoverDelay { seconds: failover_delay(&node.views().settings.verbatim).as_secs() })
}

/// `POST /shoal/failover/delay`
pub(crate) async fn set_delay(
    State(node): State<NodeHandle>,
    Parsed(FailoverDelay { seconds }): Parsed<FailoverDelay>,
) -> Result<Json<Stored>, ApiError> {
    let delay = Duration::from_secs(seconds);
    let mut settings = node.views().settings.clone();

    if delay.is_zero() {
        settings.verbatim.remove(HEARTBEAT);
    } else if (FAILOVER_DELAY_MIN..=DELAY_MAX).contains(&delay) {
        settings.verbatim.insert(HEARTBEAT.to_owned(), delay.as_nanos().div_ceil(HEARTBEATS_MISSED.into()).to_string());
    } else {
        return Err(ApiError::BadRequest("the failover delay must be 0s, or between 15s and 24h".to_owned()));
    }

    let applied = node.apply(Command::UpdateSettings { version: settings.index, verbatim: settings.verbatim }).await?;
    Ok(Json(applied.into()))
}

/// Explains why a node does not take over the slots of a service, if that is so.
pub(crate) fn waits_at(views: &Views, node: &NodeId, service: &ServiceId) -> Option<String> {
    let failover = views.failovers.get(node).filter(|failover| failover.waiting.contains(service))?;
    Some(match isolation(failover.standing) {
        Some(state) => format!("waits because node {} {state}; {ADVICE}", node_name(views, node)),
        None => format!("waits for the failover delay; {ADVICE}"),
    })
}

/// Returns the warnings of `shoal status`.
pub(crate) fn warnings(views: &Views) -> Vec<String> {
    let mut warnings = Vec::from_iter(out_of_date(views.standing));

    let waiting = views.failovers.values().flat_map(|failover| &failover.waiting);
    let names: BTreeSet<String> = waiting.map(|id| service_name(views, id)).collect();
    if !names.is_empty() {
        warnings.push(format!("tasks of {} wait for a failover: {ADVICE}", Vec::from_iter(names).join(", ")));
    }

    let mut jobs = views.services.iter().filter(|job| job.scheduled.is_some());
    if views.standing.is_isolated() && jobs.any(|job| !job.spec.runs_on_both_sides()) {
        warnings.push(format!("scheduled jobs wait if the missing nodes could run them: {ADVICE}"));
    }
    warnings
}
