//! `/containers`: tasks as the containers that they are. This node's are listed; those of others are found by name or
//! id.

mod act;
mod filter;
mod inspect;
mod list;
mod remove;
mod stats;

use std::collections::{BTreeMap, HashMap};

use shoal_cluster::Views;
use shoal_cluster::intent::model::service::TaskSpec;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::view::TaskView;
use shoal_images::Image;

use crate::api::http::error::ApiError;
use crate::api::swarm::spec::image_text;
use crate::api::swarm::tasks;
use crate::api::{NodeHandle, lookup};
use crate::tasks::{Details, TaskError, TaskRequest, TaskResponse};

pub(crate) use act::{kill, stop, top, wait};
pub(crate) use inspect::inspect;
pub(crate) use list::{list, summaries};
pub(crate) use remove::{prune, remove};
pub(crate) use stats::stats;

/// Returns `true` if the container of a task of this node was started. While its health check was not passed, its
/// health says so.
pub(crate) fn was_started(node: &NodeHandle, task: &TaskView) -> bool {
    let starts = task.report.state == TaskState::Starting && node.health.of(&task.report.id).is_some();
    starts || task.report.state >= TaskState::Running
}

/// Refuses a task whose container does not run. Whether that of one that starts does, only its node knows.
pub(crate) fn check_runs(task: &TaskView) -> Result<(), ApiError> {
    match task.report.state {
        TaskState::Starting | TaskState::Running | TaskState::Stopping => Ok(()),
        TaskState::Accepted | TaskState::Preparing | TaskState::Complete | TaskState::Failed | TaskState::Shutdown => {
            Err(ApiError::Conflict(format!("container {} is not running", task.report.id)))
        }
    }
}

/// Returns what a task runs, which may not be what its service is to run by now; none if the service does not keep it.
fn spec_of<'a>(views: &'a Views, task: &TaskView) -> Option<&'a TaskSpec> {
    tasks::spec_of(lookup::service_of(views, task)?, task.report.revision)
}

/// Returns the image of this name, if this node has it.
async fn image_named(node: &NodeHandle, name: &str) -> Option<Image> {
    super::images::find(node, name).await.ok()
}

/// Finds the task whose container this is.
pub(crate) fn find(node: &NodeHandle, text: &str) -> Result<TaskView, ApiError> {
    lookup::container(&node.views(), node.about.id, text).cloned()
}

/// Asks the task's node how its container was made.
pub(crate) async fn details(node: &NodeHandle, task: &TaskView) -> Result<Box<Details>, ApiError> {
    match ask(node, task, TaskRequest::Details).await? {
        TaskResponse::Details(details) => Ok(details),
        TaskResponse::Sample(_) | TaskResponse::Processes(_) | TaskResponse::Done | TaskResponse::Ended(_) => {
            Err(unexpected())
        }
    }
}

/// Asks the task's node.
async fn ask(node: &NodeHandle, task: &TaskView, request: TaskRequest) -> Result<TaskResponse, ApiError> {
    Ok((node.task_router)(task.node).request(task.report.id, request).await?)
}

fn unexpected() -> ApiError {
    ApiError::Internal("the task's node answered another question".to_owned())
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

/// Returns the labels of a task's container: those of its service, and Swarm's.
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

/// Returns what events say of a task's container: its labels, its name and its image.
pub(crate) fn attributes(views: &Views, task: &TaskView) -> BTreeMap<String, String> {
    let image = spec_of(views, task).map_or_else(String::new, |spec| image_text(&spec.image));
    let named = [("name", lookup::container_name(views, task)), ("image", image)];
    labels(views, task).into_iter().chain(named.map(|(key, value)| (key.to_owned(), value))).collect()
}
