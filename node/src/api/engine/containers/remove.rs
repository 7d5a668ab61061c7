//! Handles `docker rm` and `docker container prune`.
//!
//! Removing a container deletes its log and writable layer. As in Swarm, the task stays in its slot's history.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde_json::{Value, json};

use super::{ask, control, find, labels, list};
use crate::api::http::error::ApiError;
use crate::api::http::filters::Filters;
use crate::api::http::params::{Params, Segment};
use crate::api::{NodeHandle, lookup};
use crate::tasks::TaskRequest;

/// `DELETE /containers/{id}?force`
pub(crate) async fn remove(
    State(node): State<NodeHandle>,
    Segment(id): Segment,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let task = find(&node, &id)?;
    let refused = |why: &str| Err(ApiError::Conflict(format!("cannot remove container {}: {why}", task.report.id)));
    if task.node != node.about.id {
        return refused(&format!("run this on {}, the container's node", lookup::node_name(&node.views(), &task.node)));
    }

    if !task.report.state.is_final() {
        if !params.flag("force") {
            return refused("it is running: stop it first, or use --force");
        }
        control::kill_and_wait(&node, &task).await?;
    }

    ask(&node, &task, TaskRequest::Remove).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /containers/prune?filters`: removes this node's exited containers.
pub(crate) async fn prune(State(node): State<NodeHandle>, params: Params) -> Result<Json<Value>, ApiError> {
    let filters = Filters::read(&params, &["label", "label!", "until"])?;
    let until_ms = filters.until_ms()?;
    let views = node.views();
    let mut deleted = Vec::new();

    let mut bytes = 0;
    for container in list::all(&node, &views).await? {
        if !container.runs() && container.created_ms() < until_ms && filters.prunes(&labels(&views, container.task)) {
            bytes += container.written_bytes(&node).await;
            ask(&node, container.task, TaskRequest::Remove).await?;
            deleted.push(container.id());
        }
    }

    Ok(Json(json!({ "ContainersDeleted": deleted, "SpaceReclaimed": bytes })))
}
