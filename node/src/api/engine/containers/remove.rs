//! `docker rm`, `docker container prune`: a container goes with its log and what it wrote. Its task stays in the
//! history of its slot, as in Swarm.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde_json::{Value, json};

use super::{act, ask, find, labels, list};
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
        return refused(&format!("run this on {}, where it is", lookup::node_name(&node.views(), &task.node)));
    }
    match task.report.state.is_final() {
        true => {}
        false if params.flag("force") => act::kill_and_wait(&node, &task).await?,
        false => return refused("it is running: stop it first, or use --force"),
    }
    ask(&node, &task, TaskRequest::Remove).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /containers/prune?filters`: those of this node that have ended.
pub(crate) async fn prune(State(node): State<NodeHandle>, params: Params) -> Result<Json<Value>, ApiError> {
    let filters = Filters::read(&params, &["label", "label!", "until"])?;
    let (until_ms, views) = (filters.until_ms()?, node.views());
    let (mut deleted, mut bytes) = (Vec::new(), 0);
    for container in list::all(&node, &views).await? {
        if !container.runs() && container.created_ms() < until_ms && filters.prunes(&labels(&views, container.task)) {
            bytes += container.written_bytes(&node).await;
            ask(&node, container.task, TaskRequest::Remove).await?;
            deleted.push(container.id());
        }
    }
    Ok(Json(json!({ "ContainersDeleted": deleted, "SpaceReclaimed": bytes })))
}
