//! Handles `/containers`, for standalone containers and for the containers of tasks.
//!
//! Lists contain only this node's containers. Containers on other nodes can be addressed by name or ID.

mod control;
mod filter;
mod inspect;
mod list;
mod remove;
mod stats;
mod target;

use std::collections::{BTreeMap, HashMap};

use shoal_cluster::Views;
use shoal_cluster::intent::model::service::TaskSpec;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::view::TaskView;
use shoal_engine::tasks::{Details, TaskError, TaskRequest, TaskResponse};
use shoal_images::Image;

use crate::http::error::ApiError;
use crate::swarm::spec::image_text;
use crate::swarm::tasks;
use crate::{NodeHandle, lookup};

pub(crate) use control::{kill, stop, stop_options, top, wait};
pub(crate) use inspect::{inspect, show_health, time};
pub(crate) use list::{Listed, command_line, list, summaries};
pub(crate) use remove::{prune, remove};
pub(crate) use stats::stats;
pub(crate) use target::{Target, exec_target, target};

/// Returns `true` if a local task's container has started. A task stays in `Starting` until its health check passes,
/// so an existing health record also shows that the container has started.
pub(crate) fn was_started(node: &NodeHandle, task: &TaskView) -> bool {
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

/// Returns the spec that a task runs, which can be older than the service's spec. `None` if it left the history.
pub(crate) fn spec_of<'a>(views: &'a Views, task: &TaskView) -> Option<&'a TaskSpec> {
    tasks::spec_of(lookup::service_of(views, task)?, task.report.revision)
}

/// Returns the named image, if this node has it.
async fn image_named(node: &NodeHandle, name: &str) -> Option<Image> {
    super::images::find(node, name).await.ok()
}

/// Fetches a container's configuration and state from the task's node.
pub(crate) async fn details(node: &NodeHandle, task: &TaskView) -> Result<Box<Details>, ApiError> {
    match ask(node, task, TaskRequest::Details).await? {
        TaskResponse::Details(details) => Ok(details),
        TaskResponse::Sample(_) | TaskResponse::Processes(_) | TaskResponse::Done | TaskResponse::Ended(_) => {
            Err(unexpected())
        }
    }
}

/// Sends a request to the task's node.
async fn ask(node: &NodeHandle, task: &TaskView, request: TaskRequest) -> Result<TaskResponse, ApiError> {
    Ok((node.task_router)(task.node).request(task.report.id, request).await?)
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

/// Returns a container's labels: the container labels from the service spec, and Swarm's standard labels.
fn labels(views: &Views, task: &TaskView) -> HashMap<String, String> {
    let report = &task.report;
    let service = lookup::service_of(views, task);
    let own = spec_of(views, task).map(|spec| spec.labels.clone()).unwrap_or_default();
    let name = service.map_or_else(|| report.service.to_string(), |service| service.spec.name.to_string());

    let swarm = [
        ("com.docker.swarm.node.id", task.node.to_string()),
        ("com.docker.swarm.service.id", report.service.to_string()),
        ("com.docker.swarm.service.name", name),
        ("com.docker.swarm.task", String::new()),
        ("com.docker.swarm.task.id", report.id.to_string()),
        ("com.docker.swarm.task.name", lookup::container_name(views, task)),
    ];

    own.into_iter().chain(swarm.map(|(key, value)| (key.to_owned(), value))).collect()
}

/// Returns the attributes of a container's events: its labels, name and image.
pub(crate) fn attributes(views: &Views, task: &TaskView) -> BTreeMap<String, String> {
    let image = spec_of(views, task).map_or_else(String::new, |spec| image_text(&spec.image));
    let named = [("name", lookup::container_name(views, task)), ("image", image)];
    labels(views, task).into_iter().chain(named.map(|(key, value)| (key.to_owned(), value))).collect()
}
