//! Handles `GET /shoal/host-path`.

use std::path::Path;

use axum::Json;
use shoal_cluster::reports::host_paths::PathState;
use shoal_sys::host_path;

use crate::http::error::ApiError;
use crate::http::params::Params;

/// `GET /shoal/host-path?path=PATH`: says what this node has at a path.
pub(crate) async fn inspect(params: Params) -> Result<Json<PathState>, ApiError> {
    let path = Path::new(params.text("path").unwrap_or_default());
    if !path.is_absolute() {
        return Err(ApiError::BadRequest("the parameter path must be an absolute path".to_owned()));
    }

    let finding = host_path::inspect(path, host_path::HUNG_AFTER).await;
    Ok(Json(finding.map_err(|hung| ApiError::Conflict(hung.to_string()))?.state))
}
