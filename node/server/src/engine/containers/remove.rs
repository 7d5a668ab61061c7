//! Handles `docker rm` and `docker container prune`.
//!
//! Removing a container deletes its log and writable layer. As in Swarm, a task stays in its slot's history.

use std::collections::HashMap;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use bollard::models::ContainerPruneResponse;
use shoal_engine::standalone::Error;
use shoal_engine::tasks::TaskRequest;

use super::entry::entries;
use super::{Target, ask, control, list, target};
use crate::engine::ContainerAccess;
use crate::engine::standalone::complete;
use crate::http::error::ApiError;
use crate::http::filters::Filters;
use crate::http::params::{Params, Segment};
use crate::lookup;

/// `DELETE /containers/{id}?force&v&link`
pub(crate) async fn remove(
    State(node): State<ContainerAccess>,
    Segment(id): Segment,
    params: Params,
) -> Result<StatusCode, ApiError> {
    if params.flag("link") {
        let path = format!("/{}", id.trim_start_matches('/'));
        complete(&node, |all| async move { all.networks.remove_link(&path).await }).await?;
        return Ok(StatusCode::NO_CONTENT);
    }

    let task = match target(&node, &id)? {
        Target::Task(task) => task,
        Target::Standalone(container) => {
            let force = params.flag("force");
            let volumes = params.flag("v");
            complete(&node, |all| async move { all.remove(&container, force, volumes).await }).await?;
            return Ok(StatusCode::NO_CONTENT);
        }
    };

    let refused = |why: &str| Err(ApiError::Conflict(format!("cannot remove container {}: {why}", task.report.id)));
    if task.node != node.cluster.about.id {
        return refused(&format!(
            "run this on {}, the container's node",
            lookup::node_name(&node.cluster.views(), &task.node)
        ));
    }

    if !task.report.state.is_final() {
        if !params.flag("force") {
            return refused("it is running: stop it first, or use --force");
        }
        match control::kill_and_wait(&node, &task).await {
            // The container has exited, but the views do not show it yet.
            Ok(()) | Err(ApiError::Conflict(_)) => {}
            Err(error) => return Err(error),
        }
    }

    ask(&node.cluster, &task, TaskRequest::Remove).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /containers/prune?filters`: removes this node's exited containers.
pub(crate) async fn prune(
    State(node): State<ContainerAccess>,
    params: Params,
) -> Result<Json<ContainerPruneResponse>, ApiError> {
    let filters = Filters::read(&params, &["label", "label!", "until"])?;
    let until_ms = filters.until_ms()?;
    let mut deleted = Vec::new();
    let mut bytes = 0;

    for entry in entries(&node, true).await? {
        let container = entry.describe(&node).await;
        let labels: HashMap<String, String> = container.settings.config.labels.clone().into_iter().collect();
        if container.state.is_active() || container.created_ms >= until_ms || !filters.prunes(&labels) {
            continue;
        }

        let size = list::measure(&node, &container).await;
        let removed = match entry.into_target() {
            Target::Task(task) => ask(&node.cluster, &task, TaskRequest::Remove).await.map(drop),
            Target::Standalone(one) => complete(&node, |all| async move { all.remove(&one, false, false).await }).await,
        };
        match removed {
            // The container has started in the meantime.
            Err(ApiError::Standalone(Error::Conflict(_))) => continue,
            result => result?,
        }
        bytes += size.map_or(0, |size| size.written_bytes);
        deleted.push(container.id);
    }

    Ok(Json(ContainerPruneResponse { containers_deleted: Some(deleted), space_reclaimed: Some(bytes) }))
}
