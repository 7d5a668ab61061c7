//! Finds the container that a client has named, which is either a task or a standalone container.

use std::sync::Arc;

use shoal_cluster::view::TaskView;
use shoal_engine::standalone::Container;

use crate::engine::ContainerAccess;
use crate::http::error::ApiError;
use crate::lookup;

#[derive(Clone)]
#[allow(clippy::large_enum_variant, reason = "a request has only one target")]
pub(crate) enum Target {
    Task(TaskView),
    Standalone(Arc<Container>),
}

impl Target {
    pub(crate) fn id(&self) -> String {
        match self {
            Self::Task(task) => task.report.id.to_string(),
            Self::Standalone(container) => container.id.clone(),
        }
    }

    pub(crate) fn name(&self, node: &ContainerAccess) -> String {
        match self {
            Self::Task(task) => lookup::container_name(&node.cluster.views(), task),
            Self::Standalone(container) => container.record().name.clone(),
        }
    }
}

/// Finds a container by its name, its ID or a prefix of its ID.
pub(crate) fn target(node: &ContainerAccess, text: &str) -> Result<Target, ApiError> {
    choose(node, text, || lookup::container(&node.cluster.views(), node.cluster.about.id, text).cloned())
}

/// Like [`target`], but also accepts the name of a service.
pub(crate) fn exec_target(node: &ContainerAccess, text: &str) -> Result<Target, ApiError> {
    choose(node, text, || lookup::exec_target(&node.cluster.views(), node.cluster.about.id, text).cloned())
}

/// Names have priority over ID prefixes, and a prefix must be unique among both kinds of containers.
fn choose(
    node: &ContainerAccess,
    text: &str,
    find_task: impl FnOnce() -> Result<TaskView, ApiError>,
) -> Result<Target, ApiError> {
    if let Some(container) = node.standalone.find_exactly(text) {
        return Ok(Target::Standalone(container));
    }

    match find_task() {
        Ok(task) if task.report.id.to_string().starts_with(text) && node.standalone.find(text)?.is_some() => {
            Err(ApiError::BadRequest(format!("several container IDs start with {text}: use more of the ID")))
        }
        Err(missing @ ApiError::NotFound(_)) => node.standalone.find(text)?.map(Target::Standalone).ok_or(missing),
        result => result.map(Target::Task),
    }
}
