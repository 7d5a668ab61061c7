//! Handles `/containers`, for standalone containers and for the containers of tasks.
//!
//! Lists contain only this node's containers. Containers on other nodes can be addressed by name or ID.

mod control;
mod describe;
mod entry;
mod filter;
mod inspect;
mod list;
mod remove;
mod settings_cache;
mod stats;
mod target;

use shoal_cluster::reports::task::TaskState;
use shoal_cluster::view::TaskView;
use shoal_engine::tasks::{Details, TaskError, TaskRequest, TaskResponse};
use shoal_images::Image;
use shoal_operations::cluster::ClusterAccess;

use super::ContainerAccess;
use crate::http::error::ApiError;
use crate::images;

pub(crate) use control::{kill, stop, stop_options, top, wait};
pub(crate) use inspect::inspect;
pub(crate) use list::{list, summaries};
pub(crate) use remove::{prune, remove};
pub use settings_cache::SettingsCache;
pub(crate) use stats::stats;
pub(crate) use target::{Target, exec_target, target};

/// Returns `true` if a local task's container has started. A task stays in `Starting` until its health check passes,
/// so an existing health record also shows that the container has started.
pub(crate) fn was_started(node: &ContainerAccess, task: &TaskView) -> bool {
    let starts = task.report.state == TaskState::Starting && node.health.of(&task.report.id).is_some();
    starts || task.report.state >= TaskState::Running
}

/// Returns an error if a task's container is not running. A starting task passes, because only its node can tell.
pub(crate) fn check_running(task: &TaskView) -> Result<(), ApiError> {
    match task.report.state {
        TaskState::Starting | TaskState::Running | TaskState::Stopping => Ok(()),
        TaskState::Accepted | TaskState::Preparing | TaskState::Complete | TaskState::Failed | TaskState::Shutdown => {
            Err(ApiError::Conflict(format!("container {} is not running", task.report.id)))
        }
    }
}

/// Returns the named image, if this node has it.
async fn image_named(node: &ContainerAccess, name: &str) -> Option<Image> {
    images::find(&node.images, name).await.ok()
}

/// Fetches a container's configuration and state from the task's node.
pub(crate) async fn details(cluster: &ClusterAccess, task: &TaskView) -> Result<Box<Details>, ApiError> {
    match ask(cluster, task, TaskRequest::Details).await? {
        TaskResponse::Details(details) => Ok(details),
        TaskResponse::Sample(_) | TaskResponse::Processes(_) | TaskResponse::Done | TaskResponse::Ended(_) => {
            Err(unexpected())
        }
    }
}

/// Sends a request to the task's node.
async fn ask(cluster: &ClusterAccess, task: &TaskView, request: TaskRequest) -> Result<TaskResponse, ApiError> {
    Ok((cluster.task_router)(task.node).request(task.report.id, request).await?)
}

pub(super) fn unexpected() -> ApiError {
    ApiError::Internal("the task's node sent an unexpected response".to_owned())
}

impl From<TaskError> for ApiError {
    fn from(error: TaskError) -> Self {
        let text = error.to_string();
        match error {
            TaskError::Missing(_) => Self::NotFound(text),
            TaskError::NotRunning(_) => Self::Conflict(text),
            TaskError::NotRun { .. } => Self::BadRequest(text),
            TaskError::NotManager(_) => Self::NotManager(text),
            TaskError::Refused(_) | TaskError::Busy | TaskError::Unreachable(_) => Self::Internal(text),
        }
    }
}
