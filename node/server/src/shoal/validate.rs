//! Handles `POST /shoal/validate`, which the client of 0.5.0 calls before it deploys. Later clients use a preview.

use axum::extract::State;
use axum::http::StatusCode;
use bollard::models::ServiceSpec;
use shoal_operations::cluster::ClusterAccess;

use crate::http::body::Parsed;
use crate::http::error::ApiError;
use crate::swarm::spec::validate;

/// Only converts the spec. The client has not created its networks, secrets, configs and images yet, nor released its
/// ports, so the write itself cannot be tried.
pub async fn service(
    State(cluster): State<ClusterAccess>,
    Parsed(spec): Parsed<ServiceSpec>,
) -> Result<StatusCode, ApiError> {
    validate(&cluster.views(), &spec)?;
    Ok(StatusCode::NO_CONTENT)
}
