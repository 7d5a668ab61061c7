//! Handles `POST /shoal/validate`, which checks a service spec for clients that cannot check it themselves.

use axum::http::StatusCode;
use bollard::models::ServiceSpec;

use crate::api::http::body::Parsed;
use crate::api::http::error::ApiError;
use crate::api::validate_offline;

/// Assumes that the spec's networks, secrets and configs exist, because a stack creates them later.
pub(crate) async fn service(Parsed(spec): Parsed<ServiceSpec>) -> Result<StatusCode, ApiError> {
    validate_offline(&spec)?;
    Ok(StatusCode::NO_CONTENT)
}
