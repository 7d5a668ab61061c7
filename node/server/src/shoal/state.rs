//! Handles the requests to a node whose state log is damaged.

use axum::extract::State;
use axum::http::{Method, StatusCode};
use shoal_cluster::{Command, CommandError};
use shoal_engine::driver::commands::ApplyError;
use shoal_operations::cluster::ClusterAccess;

use crate::http::error::ApiError;

/// `POST /shoal/state/salvage`
pub(crate) async fn salvage(State(cluster): State<ClusterAccess>) -> Result<StatusCode, ApiError> {
    if !cluster.views().is_recovering {
        return Err(ApiError::Conflict("this node's state is not damaged, so there is nothing to salvage".to_owned()));
    }

    cluster.apply(Command::Salvage).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Rejects a request whose result would be wrong while the state is incomplete. For example, all volumes and images
/// look unused then.
pub(crate) fn check_complete(cluster: &ClusterAccess, method: &Method, path: &str) -> Result<(), ApiError> {
    let is_recovering = cluster.views.borrow().is_recovering;
    if is_recovering && needs_state(method, path) {
        return Err(ApplyError::from(CommandError::StateDamaged).into());
    }
    Ok(())
}

fn needs_state(method: &Method, path: &str) -> bool {
    let mut segments = path.split('/').skip(1);
    match (segments.next().unwrap_or_default(), segments.next().unwrap_or_default()) {
        ("shoal", "status" | "problems" | "doctor" | "audit" | "state") | ("swarm", "leave") => false,
        ("shoal" | "swarm" | "nodes" | "services" | "tasks" | "secrets" | "configs", _) => true,
        ("volumes" | "images" | "networks", _) | ("containers", "create") => !method.is_safe(),
        _ => false,
    }
}
