//! Handles `/images` for this node's images.
//!
//! Image names can contain slashes, so a single route matches everything under `/images/` and dispatches on the last
//! path segment.

mod list;
mod load;
mod progress;
mod prune;
mod pull;
mod save;
mod show;

use std::collections::BTreeSet;

use axum::Json;
use axum::extract::{Request, State};
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use bollard::models::ImageDeleteResponseItem;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::view::TaskView;
use shoal_images::{Digest, Image, ImageStore, Reference, StoreError};

use crate::api::NodeHandle;
use crate::api::http::error::{ApiError, abbreviate};
use crate::api::http::params::{Params, Segment};
use crate::images::{TagWriter, space};

pub(crate) use list::list;
pub(crate) use load::load;
pub(crate) use prune::prune;
pub(crate) use pull::{check_login, create, login};
pub(crate) use save::save;

/// Runs a blocking image store operation on the blocking thread pool.
async fn blocking<T, F>(node: &NodeHandle, call: F) -> Result<T, ApiError>
where
    T: Send + 'static,
    F: FnOnce(&ImageStore) -> Result<T, ApiError> + Send + 'static,
{
    let images = std::sync::Arc::clone(&node.images);
    let done = tokio::task::spawn_blocking(move || call(&images)).await;
    done.map_err(|error| ApiError::internal(&error))?
}

/// Handles the paths under `/images/` that contain an image name.
pub(crate) async fn named(
    State(node): State<NodeHandle>,
    Segment(rest): Segment,
    params: Params,
    request: Request,
) -> Result<Response, ApiError> {
    match (request.method(), rest.rsplit_once('/')) {
        (&Method::GET, Some((name, "json"))) => Ok(Json(show::inspect(&find(&node, name).await?)).into_response()),
        (&Method::GET, Some((name, "history"))) => Ok(Json(show::history(&find(&node, name).await?)).into_response()),
        (&Method::GET, Some((name, "get"))) => save::answer(&node, vec![name.to_owned()]).await,
        (&Method::POST, Some((name, "tag"))) => tag(&node, name, &params).await,
        (&Method::DELETE, _) => remove(&node, &rest, params.flag("force")).await,
        (method, _) => {
            let refusal = crate::api::http::unsupported::refusal(method, request.uri().path(), ApiError::NoSuchPath);
            crate::api::http::body::drain(request.into_body()).await;
            Err(refusal)
        }
    }
}

fn resolve(images: &ImageStore, name: &str) -> Result<Digest, ApiError> {
    images.resolve(name).ok_or_else(|| ApiError::NotFound(format!("No such image: {}", abbreviate(name))))
}

/// Finds an image by name or ID.
pub(crate) async fn find(node: &NodeHandle, name: &str) -> Result<Image, ApiError> {
    let name = name.to_owned();
    blocking(node, move |images| images.image(&resolve(images, &name)?).map_err(|error| ApiError::internal(&error)))
        .await
}

/// `POST /images/{name}/tag?repo=R&tag=T`
async fn tag(node: &NodeHandle, name: &str, params: &Params) -> Result<Response, ApiError> {
    let repository = params.text("repo").unwrap_or_default();
    let wanted = params.text("tag").map_or_else(|| repository.to_owned(), |tag| format!("{repository}:{tag}"));
    let reference: Reference = wanted
        .parse()
        .map_err(|error| ApiError::BadRequest(format!("invalid image name {:?}: {error}", abbreviate(&wanted))))?;
    let name = name.to_owned();
    let added = reference.clone();
    let tagged = blocking(node, move |images| {
        let digest = resolve(images, &name)?;
        images.tag(&digest, added).map_err(|error| ApiError::Conflict(crate::api::http::error::with_causes(&error)))?;
        Ok(digest)
    });

    let digest = tagged.await?;
    node.images_changed.notify_one();
    record_tag(node, &reference, &digest).await;
    node.events.image("tag", &wanted);
    Ok(StatusCode::CREATED.into_response())
}

/// Makes a local image the one that all managers use for a name.
async fn record_tag(node: &NodeHandle, reference: &Reference, digest: &Digest) {
    let writer = TagWriter { own: node.about.id, views: node.views.clone(), commands: node.commands.clone() };
    let name = reference.without_digest().unwrap_or_else(|| reference.clone());
    writer.record(&name, node.images.index_of(digest)).await;
}

/// Removes a tag, and removes the image with its last tag. Removing an image that a local task uses requires `force`.
async fn remove(node: &NodeHandle, name: &str, force: bool) -> Result<Response, ApiError> {
    let in_use = in_use(node);
    let wanted = wanted(node);
    let name = name.to_owned();
    let removed = blocking(node, move |images| {
        let removal = plan_removal(images, &name, &in_use, force)?;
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

fn plan_removal(images: &ImageStore, name: &str, in_use: &BTreeSet<Digest>, force: bool) -> Result<Removal, ApiError> {
    let digest = resolve(images, name)?;
    let found = images.list().into_iter().find(|image| image.digest == digest);
    let is_used = found.iter().flat_map(digests).any(|digest| in_use.contains(digest));
    let references = found.map(|image| image.references).unwrap_or_default();
    let named = name.parse::<Reference>().ok().filter(|reference| references.contains(reference));
    let tags = references.iter().filter(|reference| reference.tag().is_some()).count();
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

    images.remove(digest)?;
    let kept = images.list().into_iter().map(|image| image.digest).chain(wanted.iter().copied()).collect();
    let pruned = images.prune(&kept)?;
    let deleted = std::iter::once(*digest).chain(pruned.blobs.into_iter().filter(|blob| blob != digest));
    let deleted = deleted.map(|digest| ImageDeleteResponseItem { untagged: None, deleted: Some(digest.to_string()) });
    Ok(references.iter().map(untagged).chain(deleted).collect())
}

/// Returns the images that this node's tasks use.
fn in_use(node: &NodeHandle) -> BTreeSet<Digest> {
    let views = node.views();
    let here = |service: &&Service| {
        let of_it = |task: &&TaskView| task.report.service == service.id && !task.report.state.is_final();
        views.tasks.iter().filter(of_it).any(|task| task.node == node.about.id)
    };
    let specs = views.services.iter().filter(here).flat_map(|service| service.in_use(views.verdict(&service.id)));
    specs.filter_map(|spec| spec.task.image.digest.as_ref()?.parse().ok()).collect()
}

/// Returns the images of all services. Their tasks can move here at any time, and a fetch may be in progress.
fn wanted(node: &NodeHandle) -> BTreeSet<Digest> {
    space::wanted(&node.views())
}

/// Returns an image's manifest digest and the digests of the indexes that contain it.
fn digests(image: &shoal_images::ImageSummary) -> impl Iterator<Item = &Digest> {
    std::iter::once(&image.digest).chain(&image.indexes)
}

/// Returns how many images this node has.
pub(crate) async fn count(node: &NodeHandle) -> usize {
    blocking(node, |images| Ok(images.list().len())).await.unwrap_or_default()
}
