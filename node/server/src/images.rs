//! Handles `/images`, `/build` and `/distribution` for this node's images.
//!
//! Image names can contain slashes, so a single route matches everything under `/images/` and dispatches on the last
//! path segment.

mod access;
mod auth;
mod build;
mod build_cache;
pub(crate) mod distribution;
pub(crate) mod draft;
mod import;
mod list;
mod load;
mod platform;
mod progress;
mod prune;
mod pull;
mod push;
mod remove;
mod save;
mod search;
mod show;
mod tag;
mod upload;

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, Method};
use axum::middleware::from_fn;
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get, post};
use axum::{Json, Router};
use shoal_engine::events::Events;
use shoal_engine::images::retention::{Need, Needs};
use shoal_engine::images::sources::Sources;
use shoal_engine::standalone::Standalone;
use shoal_images::{Digest, Image, ImageStore, Reference};
use shoal_operations::cluster::ClusterAccess;
use shoal_sys::host::is_own_platform;
use tokio::sync::Notify;

use crate::http::error::{ApiError, abbreviate};
use crate::http::json::SortedJson;
use crate::http::params::{Params, Segment};
use crate::http::trace;

pub(crate) use auth::login;
pub(crate) use build_cache::build_cache;
pub(crate) use list::list;
pub(crate) use pull::fetch_own_if_missing;

/// This node's images, and the containers that use them. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ImageAccess {
    pub(crate) cluster: ClusterAccess,
    pub(crate) images: Arc<ImageStore>,
    /// Notified whenever the API adds, tags or removes an image.
    pub(crate) images_changed: Arc<Notify>,
    /// Fetches images from other nodes and from registries.
    pub(crate) sources: Arc<dyn Sources>,
    /// The containers that belong to no service.
    pub(crate) standalone: Arc<Standalone>,
    /// Recent events, for `docker events`.
    pub(crate) events: Arc<Events>,
}

pub(crate) fn routes() -> Router<ImageAccess> {
    Router::new()
        .route("/auth", post(auth::check_login))
        .route("/build", post(build::build))
        .route("/build/prune", post(build_cache::prune))
        .route("/images/create", post(create))
        .route("/images/get", get(save::save))
        .route("/images/load", post(load::load))
        .route("/images/prune", post(prune::prune))
        .route("/images/search", get(search::search))
        .route("/images/{*rest}", any(named))
        .route("/shoal/blobs", post(load::stored))
        .route_layer(from_fn(platform::check))
}

/// `POST /images/create` either imports or pulls an image.
async fn create(
    State(node): State<ImageAccess>,
    params: Params,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    match params.text("fromSrc") {
        Some(source) => import::import(&node, source, &params, body).await,
        None => pull::start(node, &params, &headers).await,
    }
}

/// Runs a blocking image store operation on the blocking thread pool.
pub(crate) async fn blocking<T, F>(store: &Arc<ImageStore>, call: F) -> Result<T, ApiError>
where
    T: Send + 'static,
    F: FnOnce(&Arc<ImageStore>) -> Result<T, ApiError> + Send + 'static,
{
    let images = Arc::clone(store);
    let done = trace::spawn_blocking(move || call(&images)).await;
    done.map_err(|error| ApiError::internal(&error))?
}

/// Handles the paths under `/images/` that contain an image name.
async fn named(
    State(node): State<ImageAccess>,
    Segment(rest): Segment,
    params: Params,
    headers: HeaderMap,
    request: Request,
) -> Result<Response, ApiError> {
    match (request.method(), rest.rsplit_once('/')) {
        (&Method::GET, Some((name, "json"))) => {
            let image = find(&node.images, name).await?;
            blocking(&node.images, move |images| Ok(SortedJson(show::inspect(images, &image)).into_response())).await
        }
        (&Method::GET, Some((name, "history"))) => {
            Ok(Json(show::history(&find(&node.images, name).await?)).into_response())
        }
        (&Method::GET, Some((name, "get"))) => save::answer(&node, vec![name.to_owned()]).await,
        (&Method::POST, Some((name, "tag"))) => tag::tag(&node, name, &params).await,
        (&Method::POST, Some((name, "push"))) => push::push(node, name, &params, &headers).await,
        (&Method::DELETE, _) => remove::remove(&node, &rest, params.flag("force")).await,
        (method, _) => {
            let refusal = crate::http::unsupported::refusal(method, request.uri().path(), ApiError::NoSuchPath);
            crate::http::body::drain(request.into_body()).await;
            Err(refusal)
        }
    }
}

fn resolve(images: &ImageStore, name: &str) -> Result<Digest, ApiError> {
    images.resolve(name).ok_or_else(|| ApiError::NotFound(format!("No such image: {}", abbreviate(name))))
}

/// Finds an image by name or ID.
pub(crate) async fn find(store: &Arc<ImageStore>, name: &str) -> Result<Image, ApiError> {
    let name = name.to_owned();
    blocking(store, move |images| images.image(&resolve(images, &name)?).map_err(|error| ApiError::internal(&error)))
        .await
}

fn parse_name(name: &str) -> Result<Reference, ApiError> {
    name.parse().map_err(|error| ApiError::BadRequest(format!("invalid image name {:?}: {error}", abbreviate(name))))
}

/// Rejects a `platform` parameter that differs from this node's platform.
fn require_own_platform(params: &Params, action: &str) -> Result<(), ApiError> {
    match params.text("platform").filter(|platform| !is_own_platform(platform)) {
        Some(platform) => {
            let feature = format!("{action} for another platform ({})", abbreviate(platform));
            Err(ApiError::not_supported(feature, "use a node of that platform"))
        }
        None => Ok(()),
    }
}

/// Returns the images that services need for this reason or a stronger reason, on any node.
fn wanted(node: &ImageAccess, weakest: Need) -> BTreeSet<Digest> {
    Needs::of(&node.cluster.views()).at_least(weakest)
}

/// Returns an image's manifest digest and the digests of the indexes that contain it.
fn digests(image: &shoal_images::ImageSummary) -> impl Iterator<Item = &Digest> {
    std::iter::once(&image.digest).chain(&image.indexes)
}

/// Returns how many images this node has.
pub(crate) async fn count(store: &Arc<ImageStore>) -> usize {
    blocking(store, |images| Ok(images.list().len())).await.unwrap_or_default()
}
