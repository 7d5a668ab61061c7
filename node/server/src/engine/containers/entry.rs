//! Enumerates this node's containers with the few facts that order and select them. Describing them costs far more.

use std::sync::Arc;

use shoal_cluster::reports::task::TaskState;
use shoal_cluster::view::TaskView;
use shoal_engine::container::Status;
use shoal_engine::container::description::Description;
use shoal_engine::standalone::Container;
use shoal_engine::tasks::Details;

use super::{Target, describe, details, was_started};
use crate::engine::ContainerAccess;
use crate::http::error::ApiError;
use crate::lookup;

/// A container of this node.
pub(super) struct Entry {
    pub(super) id: String,
    pub(super) name: String,
    created_ms: u64,
    source: Source,
}

enum Source {
    Task(Box<TaskView>, Box<Details>),
    Standalone(Arc<Container>),
}

/// Returns the active containers of this node, and with `ended_too` also the others.
pub(super) async fn entries(node: &ContainerAccess, ended_too: bool) -> Result<Vec<Entry>, ApiError> {
    let views = node.cluster.views();
    node.task_settings.prune(&views);

    let mut entries = Vec::new();
    for task in views.tasks.iter() {
        let has_local_container = task.node == node.cluster.about.id && was_started(node, task);
        let is_wanted = ended_too || !task.report.state.is_final();
        if !has_local_container || !is_wanted {
            continue;
        }

        let mut details = match details(&node.cluster, task).await {
            Ok(details) => details,
            // The container has been removed or is being removed.
            Err(ApiError::NotFound(_)) => continue,
            Err(_) if task.report.state >= TaskState::Stopping => continue,
            Err(error) => return Err(error),
        };
        details.health = node.health.of(&task.report.id);

        entries.push(Entry {
            id: task.report.id.to_string(),
            name: lookup::container_name(&views, task),
            created_ms: describe::created_ms(task, &details),
            source: Source::Task(Box::new(task.clone()), details),
        });
    }

    for container in node.standalone.list() {
        let record = container.record();
        if ended_too || record.state.is_active() {
            entries.push(Entry {
                id: container.id.clone(),
                name: record.name.clone(),
                created_ms: record.created_ms,
                source: Source::Standalone(container),
            });
        }
    }
    Ok(entries)
}

impl Entry {
    pub(super) fn is_task(&self) -> bool {
        matches!(self.source, Source::Task(..))
    }

    /// Returns the key by which containers are ordered.
    pub(super) fn position(&self) -> (u64, &str) {
        (self.created_ms, &self.id)
    }

    pub(super) fn into_target(self) -> Target {
        match self.source {
            Source::Task(task, _) => Target::Task(*task),
            Source::Standalone(container) => Target::Standalone(container),
        }
    }

    pub(super) async fn describe(&self, node: &ContainerAccess) -> Description {
        let (task, details) = match &self.source {
            Source::Task(task, details) => (task, details),
            Source::Standalone(container) => return node.standalone.describe(container),
        };

        let stored = node.task_settings.stored(task.report.id, details);
        let mut description = describe::task(node, &node.cluster.views(), task, details, stored).await;
        // A container cannot be removed until its task has finished, so it is listed as running until then.
        if !task.report.state.is_final() {
            description.state.status = Status::Running;
            // Unlike the start time, this is also known if the runtime has no record of the start.
            description.state.started_ms = description.created_ms;
        }
        description
    }
}
