//! Keeps the addresses of ports for clients that cannot write them, and reports the restrictions that stay.

use axum::http::HeaderMap;
use shoal_api::services::PORT_ADDRESSES_HEADER;
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::{ServiceId, Views};

/// Names the restrictions that a rollback is about to keep.
pub(super) fn kept_by_rollback(views: &Views, id: &ServiceId, to: Option<u64>) -> Option<String> {
    let canary = views.rollouts.get(id).and_then(|rollout| rollout.canary);
    let rollback = views.service(id)?.rollback(to, views.verdict(id), canary)?;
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
    Some(spec.keep_port_addresses(&views.in_force(views.service(id)?))?.to_string())
}
