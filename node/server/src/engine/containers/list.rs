//! Handles `GET /containers/json`, which lists this node's containers.

use std::collections::btree_map::{BTreeMap, Entry};

use axum::Json;
use axum::extract::State;
use shoal_engine::container::description::{Description, Size, Summary};
use shoal_engine::container::signed;
use shoal_images::disk::tree_bytes_until;
use shoal_operations::access::Permissions;
use shoal_sys::readers;
use tokio::sync::Semaphore;

use super::entry::entries;
use super::filter::ContainerFilter;
use super::{Target, image_named};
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
    let mut filter = ContainerFilter::read(params)?;
    let ended_too = params.flag("all") || limit.is_some() || filter.asks_for_states();
    let limit = limit.and_then(|limit| limit.try_into().ok()).unwrap_or(usize::MAX);

    let _permit = LISTS.acquire().await;
    // A container that has ended can still be the bound of a list.
    let mut entries = entries(node, ended_too || filter.has_bounds()).await?;
    filter.preselect(node, &mut entries).await?;
    entries.sort_by(|one, other| other.position().cmp(&one.position()));

    let mut containers = Vec::new();
    for entry in entries {
        if containers.len() == limit {
            break;
        }

        let mut description = entry.describe(node).await;
        if !is_managed_by_caller(node, &entry.into_target()) {
            description.hide_confidential();
        }
        if (ended_too || description.state.is_active()) && filter.matches(node, &description).await {
            containers.push(description);
        }
    }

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

/// Returns the disk usage of a container, unless it is on another node.
pub(super) async fn measure(node: &ContainerAccess, container: &Description) -> Option<Size> {
    let layer = container.writable_layer.clone()?;
    let measured = readers::SIZES.run(move |caller| tree_bytes_until(&layer, || caller.has_left()));
    let written = measured.await.unwrap_or_default();
    let of_image = image_named(node, &container.settings.image_id).await.map_or(0, |image| image.size_bytes);
    Some(Size { written_bytes: signed(written), total_bytes: signed(written + of_image) })
}
