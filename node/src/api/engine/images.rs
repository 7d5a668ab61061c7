//! `/images`: this node's images.
//!
//! Names of images may contain slashes, so one route takes all that lies below `/images/` and looks at the end.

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
use crate::api::http::error::{ApiError, shown};
use crate::api::http::params::{Params, Segment};
use crate::images::space;

pub(crate) use list::list;
pub(crate) use load::load;
pub(crate) use prune::prune;
pub(crate) use pull::{check_login, create, login};
pub(crate) use save::save;

/// Runs a call of the image store, which blocks, where that is allowed.
async fn blocking<T, F>(node: &NodeHandle, call: F) -> Result<T, ApiError>
where
    T: Send + 'static,
    F: FnOnce(&ImageStore) -> Result<T, ApiError> + Send + 'static,
{
    let images = std::sync::Arc::clone(&node.images);
    let done = tokio::task::spawn_blocking(move || call(&images)).await;
    done.map_err(|error| ApiError::internal(&error))?
}

/// Everything below `/images/` that has a name in its path.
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
    images.resolve(name).ok_or_else(|| ApiError::NotFound(format!("No such image: {}", shown(name))))
}

/// Returns the image of this name or id.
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
        .map_err(|error| ApiError::BadRequest(format!("invalid image name {:?}: {error}", shown(&wanted))))?;
    let name = name.to_owned();
    let tagged = blocking(node, move |images| {
        let digest = resolve(images, &name)?;
        images.tag(&digest, reference).map_err(|error| ApiError::Conflict(crate::api::http::error::with_causes(&error)))
    });
    tagged.await?;
    node.images_changed.notify_one();
    node.events.image("tag", &wanted);
    Ok(StatusCode::CREATED.into_response())
}

/// Takes a name away, and the image with its last name. An image that a task here runs stays unless `force`d.
async fn remove(node: &NodeHandle, name: &str, force: bool) -> Result<Response, ApiError> {
    let (in_use, wanted) = (in_use(node), wanted(node));
    let name = name.to_owned();
    let removed = blocking(node, move |images| {
        let removal = plan_removal(images, &name, &in_use, force)?;
        carry_out(images, &removal, &wanted).map_err(|error| ApiError::internal(&error))
    });
    let removed = removed.await?;
    node.images_changed.notify_one();
    for item in &removed {
        item.untagged.iter().for_each(|name| node.events.image("untag", name));
        item.deleted.iter().for_each(|digest| node.events.image("delete", digest));
    }
    Ok(Json(removed).into_response())
}

/// What removing an image by one of its names means.
enum Removal {
    /// It has other names: only this one goes.
    Name(Reference),
    /// The image goes, with all its names.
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
        return Err(ApiError::Conflict(format!("conflict: unable to delete {} {why}", shown(name))));
    }
    if is_used && !force {
        let why = "a task on this node runs it: remove its service first, or force it";
        return Err(ApiError::Conflict(format!("conflict: unable to remove image {}: {why}", shown(name))));
    }
    Ok(Removal::Image(digest, references))
}

/// Removes what was planned. Other images stay, those without a name too: older tasks may still run them.
fn carry_out(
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

/// Returns the images of this node's tasks.
fn in_use(node: &NodeHandle) -> BTreeSet<Digest> {
    let views = node.views();
    let here = |service: &&Service| {
        let of_it = |task: &&TaskView| task.report.service == service.id && !task.report.state.is_final();
        views.tasks.iter().filter(of_it).any(|task| task.node == node.about.id)
    };
    let specs = views.services.iter().filter(here).flat_map(|service| service.in_use(views.verdict(&service.id)));
    specs.filter_map(|spec| spec.task.image.digest.as_ref()?.parse().ok()).collect()
}

/// Returns the images of all services: their tasks may come here at any time, and the fetch may have begun.
fn wanted(node: &NodeHandle) -> BTreeSet<Digest> {
    space::wanted(&node.views())
}

/// Returns the digests that an image goes by.
fn digests(image: &shoal_images::ImageSummary) -> impl Iterator<Item = &Digest> {
    std::iter::once(&image.digest).chain(&image.indexes)
}

/// Returns how many images this node has.
pub(crate) async fn count(node: &NodeHandle) -> usize {
    blocking(node, |images| Ok(images.list().len())).await.unwrap_or_default()
}
