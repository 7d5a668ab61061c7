//! Handles `GET /containers/{id}/json` with the details from the container's node.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use serde::Serialize;
use serde_json::{Map, Value};
use shoal_cluster::Views;
use shoal_cluster::view::TaskView;
use shoal_engine::container::config::Mount;
use shoal_engine::container::description::{Description, Inspection};
use shoal_engine::executor::settings;
use shoal_engine::tasks::{TaskRequest, TaskResponse};
use shoal_operations::describe::tasks::spec_of_task;

use super::{Target, ask, describe, details, list, target};
use crate::engine::ContainerAccess;
use crate::http::error::ApiError;
use crate::http::params::{Params, Segment};
use crate::http::version::ApiVersion;
use crate::lookup;
use crate::swarm::spec::{answer, show_spec_of_task};
use crate::swarm::tasks;

/// How long to wait for the counters of a container whose shim does not respond.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Serialize)]
pub(crate) struct Inspected {
    #[serde(flatten)]
    container: Inspection,
    #[serde(flatten)]
    task: Option<TaskFields>,
}

/// `docker inspect TASK` tries containers first, and a task shares its container's ID.
#[derive(Serialize)]
struct TaskFields {
    /// The response of `GET /tasks/{id}` without the name.
    #[serde(flatten)]
    task: Map<String, Value>,
    /// This field is shoal's own. Docker Engine only knows about local containers.
    #[serde(rename = "Node")]
    node: NodeName,
}

#[derive(Serialize)]
struct NodeName {
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "Name")]
    name: String,
}

/// `GET /containers/{id}/json?size`
pub(crate) async fn inspect(
    State(node): State<ContainerAccess>,
    Segment(id): Segment,
    version: ApiVersion,
    params: Params,
) -> Result<Json<Inspected>, ApiError> {
    let target = target(&node, &id)?;
    let is_managed = list::is_managed_by_caller(&node, &target);
    let (mut description, task) = match target {
        Target::Task(task) => (describe_task(&node, &task).await?, Some(task_fields(&node, &task)?)),
        Target::Standalone(container) => (node.standalone.describe(&container), None),
    };

    if !is_managed {
        description.hide_confidential();
    }
    description.etc_directory = node.standalone.etc_directory(&description.id);
    if version >= ApiVersion(1, 45) {
        description.remove_id_alias();
    }
    if params.flag("size") {
        description.size = list::measure(&node, &description).await;
    }

    let exec_ids = node.execs.running_in(&description.id);
    Ok(Json(Inspected { container: description.into_inspection(exec_ids), task }))
}

async fn describe_task(node: &ContainerAccess, task: &TaskView) -> Result<Description, ApiError> {
    let details = details(&node.cluster, task).await?;
    let views = node.cluster.views();
    let mut description = describe::task(node, &views, task, &details, settings::stored(&details.spec)).await;
    description.settings.host.mounts = requested_mounts(&views, task);

    // The kernel may have killed a process other than the first one.
    if description.state.is_running()
        && let Ok(response) = tokio::time::timeout(SAMPLE_TIMEOUT, ask(&node.cluster, task, TaskRequest::Sample)).await
        && let Ok(TaskResponse::Sample(sample)) = response
    {
        description.state.is_oom_killed = sample.stats.oom_kills > 0;
    }
    Ok(description)
}

/// Returns `HostConfig.Mounts`, which has the same format as the mounts of the task's spec.
fn requested_mounts(views: &Views, task: &TaskView) -> Option<Vec<Mount>> {
    let spec = show_spec_of_task(lookup::service_of(views, task)?, spec_of_task(views, task)?);
    let mounts = serde_json::to_value(spec.container_spec?.mounts?).ok()?;
    serde_json::from_value(mounts).ok()
}

fn task_fields(node: &ContainerAccess, task: &TaskView) -> Result<TaskFields, ApiError> {
    let views = node.cluster.views();
    let mut fields = Map::new();
    if let Some(shown) = tasks::find(&views, &task.report.id.to_string(), Some(task.node))
        && let Json(Value::Object(all)) = answer(&node.cluster, &shown)?
    {
        fields = all;
        fields.remove("Name");
    }

    let name = views.member(&task.node).map_or_default(|member| member.meta.name.to_string());
    Ok(TaskFields { task: fields, node: NodeName { id: task.node.to_string(), name } })
}
