//! Handles the endpoints that only standalone containers have.
//!
//! The endpoints that also serve tasks are in [`super::containers`].

pub(crate) mod control;
pub(crate) mod create;
pub(super) mod top;

use std::sync::Arc;

use shoal_engine::standalone::{Error, Standalone};

use super::ContainerAccess;
use crate::http::error::ApiError;
use crate::http::trace;

/// Runs a change to its end, even if the client disconnects.
pub(super) async fn complete<T, F>(
    node: &ContainerAccess,
    change: impl FnOnce(Arc<Standalone>) -> F,
) -> Result<T, ApiError>
where
    T: Send + 'static,
    F: Future<Output = Result<T, Error>> + Send + 'static,
{
    let changed = trace::spawn(change(Arc::clone(&node.standalone))).await;
    Ok(changed.map_err(|error| ApiError::internal(&error))??)
}
