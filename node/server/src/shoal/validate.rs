//! Handles `POST /shoal/validate`, which checks a service spec for clients that cannot check it themselves.

use axum::http::StatusCode;
use bollard::models::ServiceSpec;

use crate::http::body::Parsed;
use crate::http::error::ApiError;
use crate::swarm::spec::validate_offline;

/// Assumes that the spec's networks, secrets and configs exist, because a stack creates them later.
pub async fn service(Parsed(spec): Parsed<ServiceSpec>) -> Result<StatusCode, ApiError> {
    validate_offline(&spec)?;
    Ok(StatusCode::NO_CONTENT)
}
