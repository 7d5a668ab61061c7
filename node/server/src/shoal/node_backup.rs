//! Handles `/shoal/backup`, which archives this node's identity, state and volumes.

use axum::Extension;
use axum::extract::State;
use axum::response::Response;
use shoal_engine::tasks::{NodeBackup, VolumeRequest};
use shoal_operations::cluster::ClusterAccess;

use crate::engine::volumes::archive::{pause_limit, snapshot_response};
use crate::http::error::ApiError;
use crate::http::params::Params;
use crate::http::peer::Peer;

/// `POST /shoal/backup?pause=MS&images=1`. It is not a GET, because read-only socket proxies forward those.
pub async fn create(
    State(cluster): State<ClusterAccess>,
    peer: Option<Extension<Peer>>,
    params: Params,
) -> Result<Response, ApiError> {
    if !peer.is_some_and(|Extension(peer)| peer.is_host_root()) {
        return Err(ApiError::Forbidden(
            "a backup contains the node's keys, so only root on the node's own host can request it: run \
             `sudo shoal node backup` there, outside any container",
        ));
    }

    let data_dir = cluster.about.data_dir.clone();
    let request = NodeBackup { data_dir, pause_max: pause_limit(&params)?, images: params.flag("images") };
    let session = (cluster.task_router)(cluster.about.id).volume(VolumeRequest::Backup(request)).await;
    snapshot_response(session.map_err(|error| ApiError::internal(&error))?).await
}
