//! Handles `/swarm/unlockkey` and `/swarm/unlock` for autolock, which encrypts the managers' keys on disk.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use bollard::models::UnlockKeyResponse;
use shoal_cluster::CommandError;
use shoal_cluster::io::TrustError;
use shoal_engine::driver::commands::ApplyError;
use shoal_mesh::identity::locked::UnlockKey;
use shoal_operations::cluster::ClusterAccess;
use shoal_operations::membership::{MembershipState, Unlock};
use tokio::sync::oneshot;

use crate::http::body::Parsed;
use crate::http::error::ApiError;

/// `GET /swarm/unlockkey`. The key is empty if autolock is off.
pub(crate) async fn key(State(cluster): State<ClusterAccess>) -> Result<Json<UnlockKeyResponse>, ApiError> {
    cluster.check_manager()?;
    let views = cluster.views();
    let keys = views.trust.unlock().map(|keys| cluster.unwrap(&views, keys).ok_or(TrustError::NoKeys)).transpose();
    let keys = keys.map_err(|error| ApplyError::from(CommandError::from(error)))?;
    let key = keys.and_then(|keys| UnlockKey::all(&keys).first().map(ToString::to_string));
    Ok(Json(UnlockKeyResponse { unlock_key: Some(key.unwrap_or_default()) }))
}

/// `POST /swarm/unlock`. The error messages start with Docker's wording.
pub(crate) async fn unlock(
    State(cluster): State<ClusterAccess>,
    Parsed(body): Parsed<UnlockKeyResponse>,
) -> Result<StatusCode, ApiError> {
    let key = body.unlock_key.unwrap_or_default().parse();
    let wrong =
        |()| ApiError::BadRequest("invalid key string: expected SWMKEY-1- followed by 43 characters".to_owned());
    ask(&cluster, Some(key.map_err(wrong)?)).await.map(|()| StatusCode::OK)
}

/// Sends the unlock key to a locked node. Without a key, the node leaves its cluster.
pub(crate) async fn ask(cluster: &ClusterAccess, key: Option<UnlockKey>) -> Result<(), ApiError> {
    let is_open = || ApiError::Conflict("swarm is not locked".to_owned());
    let MembershipState::Locked(daemon) = &cluster.membership else { return Err(is_open()) };
    let (answer, answered) = oneshot::channel();
    daemon.send(Unlock { key, answer }).await.map_err(|_| is_open())?;
    answered.await.map_err(|_| is_open())?.map_err(ApiError::BadRequest)
}
