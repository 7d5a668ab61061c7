//! Handles `GET /containers/json`, which lists this node's containers.

use std::collections::btree_map::{BTreeMap, Entry};

use axum::Json;
use axum::extract::State;
use shoal_cluster::reports::task::TaskState;
use shoal_engine::container::description::{Description, Size, Summary};
use shoal_engine::container::{Status, signed};
use shoal_images::disk::tree_bytes_until;
use shoal_operations::access::Permissions;
use shoal_sys::readers;
use tokio::sync::Semaphore;

use super::filter::{ContainerFilter, position};
use super::{Target, describe, details, image_named, was_started};
use crate::engine::ContainerAccess;
use crate::http::error::ApiError;
use crate::http::params::Params;

/// Limits concurrent list requests, because each holds all containers in memory while it waits for the disk.
static LISTS: Semaphore = Semaphore::const_new(2);

/// `GET /containers/json?all&limit&size&filters`
pub(crate) async fn list(State(node): State<ContainerAccess>, params: Params) -> Result<Json<Vec<Summary>>, ApiError> {
    summaries(&node, &params, params.flag("size")).await.map(Json)
}

/// Lists the requested containers, newest first. If `sized` is set, each entry includes its disk usage.
pub(crate) async fn summaries(node: &ContainerAccess, params: &Params, sized: bool) -> Result<Vec<Summary>, ApiError> {
    let limit = params.bound("limit")?.filter(|limit| *limit > 0);
    let _permit = LISTS.acquire().await;
    let mut containers = Vec::new();
    for (target, mut description) in all(node).await? {
        if !is_managed_by_caller(node, &target) {
            description.hide_confidential();
        }
        containers.push(description);
    }
    containers.sort_by_cached_key(position);
    containers.reverse();

    let filter = ContainerFilter::read(node, params, &containers).await?;
    let ended_too = params.flag("all") || limit.is_some() || filter.asks_for_states();
    containers.retain(|one| (ended_too || one.state.is_active()) && filter.matches(one));
    containers.truncate(limit.and_then(|limit| limit.try_into().ok()).unwrap_or(usize::MAX));

    if sized {
        for container in &mut containers {
            container.size = measure(node, container).await;
        }
    }
    replace_moved_tags(node, &mut containers).await;
    Ok(containers.into_iter().map(Description::into_summary).collect())
}

pub(super) fn is_managed_by_caller(node: &ContainerAccess, target: &Target) -> bool {
    match target {
        Target::Task(task) => Permissions::current().manages_service(&node.cluster.views(), &task.report.service),
        Target::Standalone(_) => Permissions::current().is_admin(),
    }
}

/// Shows the image's ID where the name no longer refers to that image. The image of a task is pinned to a digest.
async fn replace_moved_tags(node: &ContainerAccess, containers: &mut [Description]) {
    let mut ids = BTreeMap::new();
    for Description { settings, .. } in containers.iter_mut().filter(|container| !container.is_task) {
        let id = match ids.entry(settings.image_name.clone()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => {
                let image = image_named(node, &settings.image_name).await;
                unknown.insert(image.map(|image| image.config_digest.to_string()))
            }
        };

        if id.as_ref() != Some(&settings.image_id) {
            settings.image_name.clone_from(&settings.image_id);
        }
    }
}

/// Describes all containers of this node.
pub(super) async fn all(node: &ContainerAccess) -> Result<Vec<(Target, Description)>, ApiError> {
    let views = node.cluster.views();
    let mut containers = Vec::new();
    for task in views.tasks.iter() {
        if task.node != node.cluster.about.id || !was_started(node, task) {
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

        let mut description = describe::task(node, &views, task, &details).await;
        // A container cannot be removed until its task has finished, so it is listed as running until then.
        if !task.report.state.is_final() {
            description.state.status = Status::Running;
            // Unlike the start time, this is also known if the runtime has no record of the start.
            description.state.started_ms = description.created_ms;
        }
        containers.push((Target::Task(task.clone()), description));
    }

    for container in node.standalone.list() {
        let description = node.standalone.describe(&container);
        containers.push((Target::Standalone(container), description));
    }
    Ok(containers)
}

/// Returns the disk usage of a container, unless it is on another node.
pub(super) async fn measure(node: &ContainerAccess, container: &Description) -> Option<Size> {
    let layer = container.writable_layer.clone()?;
    let measured = readers::SIZES.run(move |caller| tree_bytes_until(&layer, || caller.has_left()));
    let written = measured.await.unwrap_or_default();
    let of_image = image_named(node, &container.settings.image_id).await.map_or(0, |image| image.size_bytes);
    Some(Size { written_bytes: signed(written), total_bytes: signed(written + of_image) })
}
