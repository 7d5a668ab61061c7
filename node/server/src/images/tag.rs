//! Handles `POST /images/{name}/tag`, and tags the images that other requests create.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use shoal_cluster::intent::model::image_tag::Origin;
use shoal_engine::images::TagWriter;
use shoal_images::{Digest, Reference};
use shoal_operations::access::Permissions;

use super::{ImageAccess, blocking, parse_name, resolve};
use crate::http::error::{ApiError, abbreviate, with_causes};
use crate::http::params::Params;

/// `POST /images/{name}/tag?repo=R&tag=T`
pub(super) async fn tag(node: &ImageAccess, name: &str, params: &Params) -> Result<Response, ApiError> {
    let reference = parse_name(&requested(params).unwrap_or_default())?;
    add(node, resolve(&node.images, name)?, &reference).await?;
    Ok(StatusCode::CREATED.into_response())
}

/// Returns the name in the parameters `repo` and `tag`.
pub(super) fn requested(params: &Params) -> Option<String> {
    Some(with_tag(params.text("repo")?, params.text("tag")))
}

/// Replaces the tag of a name if another tag is given.
pub(super) fn with_tag(name: &str, tag: Option<&str>) -> String {
    tag.map_or_else(|| name.to_owned(), |tag| format!("{}:{tag}", repository(name)))
}

/// Returns a name without its tag.
pub(super) fn repository(name: &str) -> &str {
    name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(repository, _)| repository)
}

/// Parses a name that must not contain a digest.
pub(super) fn parse(name: &str) -> Result<Reference, ApiError> {
    let reference = parse_name(name)?;
    if reference.digest().is_some() {
        return Err(ApiError::BadRequest(format!("invalid tag {:?}: it cannot contain a digest", abbreviate(name))));
    }
    Ok(reference)
}

/// Tags the image with this manifest digest.
pub(super) async fn add(node: &ImageAccess, digest: Digest, reference: &Reference) -> Result<(), ApiError> {
    let added = reference.clone();
    blocking(&node.images, move |images| {
        images.tag(&digest, added).map_err(|error| ApiError::Conflict(with_causes(&error)))
    })
    .await?;

    node.images_changed.notify_one();
    record(node, reference, &digest).await?;
    node.events.image("tag", &reference.to_string());
    Ok(())
}

/// Makes a local image the one that all managers use for a name, whatever its registry has.
pub(super) async fn record(node: &ImageAccess, reference: &Reference, digest: &Digest) -> Result<(), ApiError> {
    let name = reference.without_digest().unwrap_or_else(|| reference.clone());
    // A key for the stack `grafana` may write `grafana/alloy`, which an administrator may expect from its registry. If
    // both exist, the unknown origin makes a deployment ask which one is meant.
    let is_namespaced = name.domain() != "docker.io" || !name.path().starts_with("library/");
    let origin = if is_namespaced && !Permissions::current().is_admin() { Origin::Unknown } else { Origin::Cluster };
    let recorded = writer(node).record(&name, node.images.index_of(digest), origin).await;
    recorded.map_err(|error| ApiError::internal(&error))
}

/// Lets a name follow the registry to which its image has been pushed, so that a later push by someone else applies.
pub(super) async fn record_push(node: &ImageAccess, reference: &Reference, digest: &Digest) -> Result<(), ApiError> {
    let recorded = writer(node).record_push(reference, node.images.index_of(digest)).await;
    recorded.map_err(|error| ApiError::internal(&error))
}

fn writer(node: &ImageAccess) -> TagWriter {
    TagWriter { own: node.cluster.about.id, views: node.cluster.views.clone(), commands: node.cluster.commands.clone() }
}
