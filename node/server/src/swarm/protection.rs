//! Keeps the addresses of ports for clients that cannot write them, and reports the restrictions that stay.

use axum::http::HeaderMap;
use shoal_api::services::PORT_ADDRESSES_HEADER;
use shoal_cluster::intent::model::canary::CANARY_LABEL;
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::intent::model::update::FailureAction;
use shoal_cluster::{ServiceId, Views};

use crate::http::error::ApiError;

/// Names the restrictions that a rollback is about to keep.
pub(super) fn kept_by_rollback(views: &Views, id: &ServiceId, to: Option<u64>) -> Option<String> {
    let canary = views.rollouts.get(id).and_then(|rollout| rollout.canary);
    let rollback = views.service(id)?.rollback(to, views.outcome(id), canary, &views.networks)?;
    Some(rollback.restrictions?.to_string())
}

/// Completes an update from a client that cannot write addresses, and names the addresses that it has added. Docker's
/// client drops the address of a port even if the user's file has it.
pub(super) fn keep_addresses(
    views: &Views,
    headers: &HeaderMap,
    id: &ServiceId,
    spec: &mut ServiceSpec,
) -> Option<String> {
    if headers.contains_key(PORT_ADDRESSES_HEADER) {
        return None;
    }
    Some(spec.keep_port_addresses(&views.service(id)?.spec)?.to_string())
}

/// Rejects a `service rollback` that cannot keep the service's restrictions.
pub(super) fn check_rollback(views: &Views, id: &ServiceId, to: Option<u64>) -> Result<(), ApiError> {
    let Some(service) = views.service(id) else { return Ok(()) };
    let Some(target) = views.rollback_target(service, to) else { return Ok(()) };
    check_return(views, &target.spec, &service.spec)
}

/// Rejects a return to an earlier spec on the host network, where the current restrictions would not apply.
pub(super) fn check_return(views: &Views, earlier: &ServiceSpec, current: &ServiceSpec) -> Result<(), ApiError> {
    if !earlier.escapes_restrictions_of(current, &views.networks) {
        return Ok(());
    }
    Err(ApiError::Conflict(format!(
        "the rollback would return service {} to the host network, where its port addresses, internal networks and \
         shoal.allow do not apply: to admit all clients, deploy the earlier settings as an update",
        current.name
    )))
}

/// Rejects an update whose automatic rollback could not keep its restrictions.
pub(super) fn check_update(views: &Views, spec: &ServiceSpec) -> Result<(), ApiError> {
    let Some(service) = views.services.named(spec.name.as_str()) else { return Ok(()) };
    let rolls_back = spec.update.failure_action == FailureAction::Rollback || spec.labels.contains_key(CANARY_LABEL);
    if !rolls_back || !service.spec.escapes_restrictions_of(spec, &views.networks) {
        return Ok(());
    }
    Err(ApiError::Conflict(format!(
        "an automatic rollback would return service {} to the host network, where its port addresses, internal \
         networks and shoal.allow do not apply: make this update with the failure action pause, and without a canary",
        spec.name
    )))
}
