//! Handles `start`, `restart`, `pause`, `unpause`, `rename` and `update`.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use bollard::models::ContainerUpdateResponse;
use serde_json::{Map, Value};
use shoal_engine::container::config::HostConfig;
use shoal_engine::standalone::Container;

use super::complete;
use crate::engine::ContainerAccess;
use crate::engine::containers::{self, Target};
use crate::http::body::Parsed;
use crate::http::error::ApiError;
use crate::http::params::{Params, Segment};

fn find(node: &ContainerAccess, text: &str) -> Result<Arc<Container>, ApiError> {
    match containers::target(node, text)? {
        Target::Standalone(container) => Ok(container),
        Target::Task(_) => Err(ApiError::UseInstead(
            "this container is a task, which its service manages: use `docker service update` or \
             `shoal service restart`",
        )),
    }
}

/// `POST /containers/{id}/start`
pub(crate) async fn start(
    State(node): State<ContainerAccess>,
    Segment(id): Segment,
    params: Params,
    Parsed(body): Parsed<Map<String, Value>>,
) -> Result<StatusCode, ApiError> {
    if !body.is_empty() {
        return Err(ApiError::BadRequest("a start request has no body: set the options at creation".to_owned()));
    }
    if params.text("checkpoint").is_some() {
        return Err(ApiError::not_supported("checkpoints", "start the container without --checkpoint"));
    }

    let container = find(&node, &id)?;
    let has_started = complete(&node, |all| async move { all.start(&container).await }).await?;
    Ok(if has_started { StatusCode::NO_CONTENT } else { StatusCode::NOT_MODIFIED })
}

/// `POST /containers/{id}/restart?signal=NAME&t=SECONDS`
pub(crate) async fn restart(
    State(node): State<ContainerAccess>,
    Segment(id): Segment,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let options = containers::stop_options(&params)?;
    let container = find(&node, &id)?;
    complete(&node, |all| async move { all.restart(&container, options).await }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /containers/{id}/pause`
pub(crate) async fn pause(State(node): State<ContainerAccess>, Segment(id): Segment) -> Result<StatusCode, ApiError> {
    let container = find(&node, &id)?;
    complete(&node, |all| async move { all.pause(&container).await }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /containers/{id}/unpause`
pub(crate) async fn unpause(State(node): State<ContainerAccess>, Segment(id): Segment) -> Result<StatusCode, ApiError> {
    let container = find(&node, &id)?;
    complete(&node, |all| async move { all.unpause(&container).await }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /containers/{id}/rename?name=NAME`
pub(crate) async fn rename(
    State(node): State<ContainerAccess>,
    Segment(id): Segment,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let container = find(&node, &id)?;
    let name = params.text("name").unwrap_or_default().to_owned();
    complete(&node, |all| async move { all.rename(&container, &name).await }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /containers/{id}/update`
pub(crate) async fn update(
    State(node): State<ContainerAccess>,
    Segment(id): Segment,
    Parsed(change): Parsed<HostConfig>,
) -> Result<Json<ContainerUpdateResponse>, ApiError> {
    let container = find(&node, &id)?;
    complete(&node, |all| async move { all.update(&container, change).await }).await?;
    Ok(Json(ContainerUpdateResponse { warnings: Some(Vec::new()) }))
}
