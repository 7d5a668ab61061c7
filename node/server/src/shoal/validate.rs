//! Handles `POST /shoal/validate`, which checks a service spec before a deployment changes anything.

use axum::extract::State;
use axum::http::StatusCode;
use bollard::models::ServiceSpec;
use shoal_operations::cluster::ClusterAccess;

use crate::http::body::Parsed;
use crate::http::error::ApiError;
use crate::swarm::spec::validate;

/// Assumes that the spec's networks, secrets and configs exist, because a stack creates them later.
pub async fn service(
    State(cluster): State<ClusterAccess>,
    Parsed(spec): Parsed<ServiceSpec>,
) -> Result<StatusCode, ApiError> {
    validate(&cluster.views(), &spec)?;
    Ok(StatusCode::NO_CONTENT)
}
