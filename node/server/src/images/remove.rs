//! Handles `DELETE /images/{name}`, which removes a tag or an image.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Json;
use axum::response::{IntoResponse, Response};
use bollard::models::ImageDeleteResponseItem;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::view::TaskView;
use shoal_engine::images::retention::{Need, irreplaceable};
use shoal_engine::standalone::Container;
use shoal_images::{Digest, ImageStore, Reference, StoreError};

use super::{ImageAccess, blocking, digests, resolve, wanted};
use crate::http::error::{ApiError, abbreviate};

/// Removes a tag, and removes the image with its last tag. Removing an image that is in use requires `force`.
pub(super) async fn remove(node: &ImageAccess, name: &str, force: bool) -> Result<Response, ApiError> {
    let in_use = in_use(node);
    let wanted = wanted(node, Need::Current);
    let irreplaceable = irreplaceable(&node.cluster.views(), node.cluster.about.id);
    let containers = node.standalone.list();
    let name = name.to_owned();
    let removed = blocking(&node.images, move |images| {
        let removal = plan_removal(images, &name, &in_use, &containers, force)?;
        if let Removal::Image(digest, _) = &removal
            && !force
            && (irreplaceable.contains(digest) || irreplaceable.contains(&images.index_of(digest)))
        {
            let why = "a service or its rollback needs it, and no other node has it: use --force to remove it anyway";
            return Err(ApiError::Conflict(format!("conflict: unable to remove image {}: {why}", abbreviate(&name))));
        }
        apply_removal(images, &removal, &wanted).map_err(|error| ApiError::internal(&error))
    });

    let removed = removed.await?;
    node.images_changed.notify_one();
    for item in &removed {
        if let Some(name) = &item.untagged {
            node.events.image("untag", name);
        }
        if let Some(digest) = &item.deleted {
            node.events.image("delete", digest);
        }
    }

    Ok(Json(removed).into_response())
}

/// The effect of removing an image by one of its names.
enum Removal {
    /// The image has other tags, so only this tag is removed.
    Name(Reference),
    /// The image and all its names are removed.
    Image(Digest, BTreeSet<Reference>),
}

fn plan_removal(
    images: &ImageStore,
    name: &str,
    in_use: &BTreeSet<Digest>,
    containers: &[Arc<Container>],
    force: bool,
) -> Result<Removal, ApiError> {
    let digest = resolve(images, name)?;
    let found = images.list().into_iter().find(|image| image.digest == digest);
    let is_used = found.iter().flat_map(digests).any(|digest| in_use.contains(digest));
    let id = found.as_ref().map_or_default(|image| image.config_digest.to_string());
    let references = found.map_or_default(|image| image.references);
    let named = name.parse::<Reference>().ok().filter(|reference| references.contains(reference));
    let tags = references.iter().filter(|reference| reference.tag().is_some()).count();
    let is_named = named.is_some();
    if let Some(reference) = named.filter(|_| tags > 1) {
        return Ok(Removal::Name(reference));
    }

    if tags > 1 && !force {
        let why = "(must be forced) - it has several tags: remove them one by one, or use --force";
        return Err(ApiError::Conflict(format!("conflict: unable to delete {} {why}", abbreviate(name))));
    }

    if is_used && !force {
        let why = "a task on this node runs it: remove its service first, or use --force";
        return Err(ApiError::Conflict(format!("conflict: unable to remove image {}: {why}", abbreviate(name))));
    }

    let users = containers.iter().filter(|container| container.record().image_id == id);
    if let Some(container) = users.max_by_key(|container| container.record().state.is_running()) {
        let is_running = container.record().state.is_running();
        let can_force = is_named || !is_running;
        if !(force && can_force) {
            return Err(ApiError::Conflict(format!(
                "conflict: unable to delete {} ({} be forced) - image is being used by {} container {:.12}",
                abbreviate(name),
                if can_force { "must" } else { "cannot" },
                if is_running { "running" } else { "stopped" },
                container.id
            )));
        }
    }
    Ok(Removal::Image(digest, references))
}

/// Performs a planned removal. Other images are kept even if they are untagged, because older tasks may use them.
fn apply_removal(
    images: &ImageStore,
    removal: &Removal,
    wanted: &BTreeSet<Digest>,
) -> Result<Vec<ImageDeleteResponseItem>, StoreError> {
    let untagged =
        |reference: &Reference| ImageDeleteResponseItem { untagged: Some(reference.to_string()), deleted: None };
    let (digest, references) = match removal {
        Removal::Name(reference) => {
            images.untag(reference)?;
            return Ok(vec![untagged(reference)]);
        }
        Removal::Image(digest, references) => (digest, references),
    };

    // The image of a container only loses its names.
    images.remove(digest)?;
    if images.digests().contains(digest) {
        return Ok(references.iter().map(untagged).collect());
    }

    let pruned = images.sweep(wanted)?;
    let deleted = std::iter::once(*digest).chain(pruned.blobs.into_iter().filter(|blob| blob != digest));
    let deleted = deleted.map(|digest| ImageDeleteResponseItem { untagged: None, deleted: Some(digest.to_string()) });
    Ok(references.iter().map(untagged).chain(deleted).collect())
}

/// Returns the images that this node's tasks use.
fn in_use(node: &ImageAccess) -> BTreeSet<Digest> {
    let views = node.cluster.views();
    let here = |service: &&Service| {
        let is_live_here = |task: &TaskView| task.node == node.cluster.about.id && !task.report.state.is_final();
        views.tasks_of(&service.id).iter().any(is_live_here)
    };
    let specs = views.services.iter().filter(here).flat_map(|service| views.in_use(service));
    specs.filter_map(|spec| spec.task.image.digest.as_ref()?.parse().ok()).collect()
}
