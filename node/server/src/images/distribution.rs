//! Resolves image names to digests, for clients and for the specs of services.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::http::header::USER_AGENT;
use bollard::models::{DistributionInspect, OciDescriptor};
use shoal_api::preview::{DRY_LOOKUP_HEADER, UNBUILT_DIGEST};
use shoal_api::services::NO_RESOLVE_IMAGE_HEADER;
use shoal_cluster::intent::model::service::ImageRef;
use shoal_engine::container::signed;
use shoal_engine::images::sources::{Found, Lookup, PullError};
use shoal_images::registry::Login;
use shoal_images::{Digest, Reference};
use shoal_operations::access::Permissions;
use shoal_operations::cluster::ClusterAccess;
use shoal_operations::describe::names::image_text;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::{ImageAccess, access, login};
use crate::http::error::{ApiError, abbreviate};
use crate::http::params::Segment;
use crate::http::trace;

const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
/// Timeout for an authenticated pull to start.
const BEGIN_MAX: Duration = Duration::from_secs(15);

/// Docker's response with an additional field for the warning.
#[derive(Debug, serde::Serialize)]
pub(crate) struct Resolved {
    #[serde(flatten)]
    inspect: DistributionInspect,
    #[serde(rename = "Warning", skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
}

/// `GET /distribution/{name}/json`. The Docker CLI calls this to pin an image before it creates a service.
pub(crate) async fn inspect(
    State(node): State<ImageAccess>,
    Segment(rest): Segment,
    headers: HeaderMap,
) -> Result<Json<Resolved>, ApiError> {
    let name = rest.strip_suffix("/json").ok_or(ApiError::NoSuchPath)?;
    let reference: Reference = name.parse().map_err(|error| invalid(name, &error))?;
    let (digest, warning) = match reference.digest().filter(|digest| is_known(&node, *digest)) {
        Some(digest) => (digest, None),
        None => find(&node, name, reference, login(&headers)?, requested_lookup(&node, &headers)).await?,
    };

    let descriptor = OciDescriptor {
        media_type: Some(MANIFEST_TYPE.to_owned()),
        digest: Some(digest.to_string()),
        size: Some(node.images.open_blob(&digest).map_or(0, |(_, bytes)| signed(bytes))),
        ..OciDescriptor::default()
    };
    Ok(Json(Resolved { inspect: DistributionInspect { descriptor, platforms: Vec::new() }, warning }))
}

/// Pins an image to its manifest digest, so that all nodes run the same image even if the tag moves. Also returns a
/// warning about the resolved name, if there is one.
///
/// If the digest equals the digest in `current`, the image is not looked up again, because the nodes that have it may
/// be down.
pub(crate) async fn pin(
    node: &ImageAccess,
    image: ImageRef,
    current: Option<&ImageRef>,
    headers: &HeaderMap,
) -> Result<(ImageRef, Option<String>), ApiError> {
    let login = login(headers)?;
    let unchanged = current.is_some_and(|current| image.digest.is_some() && current.digest == image.digest);
    if unchanged || is_unbuilt(&node.cluster, &image) {
        return Ok((image, None));
    }

    let permissions = Permissions::current();
    if let Some(Ok(digest)) = image.digest.as_deref().map(str::parse::<Digest>)
        && is_known(node, digest)
    {
        access::check_use(node, &permissions, &image.reference, digest, login.as_ref()).await?;
        return Ok((image, None));
    }

    let text = image_text(&image);
    let reference: Reference = text.parse().map_err(|error| invalid(&text, &error))?;
    // Docker's CLI sends a name without a digest only after `--no-resolve-image`, or after its own lookup has failed.
    let is_docker_cli = headers.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Docker-Client/"));
    let mut lookup = requested_lookup(node, headers);
    lookup.is_cluster_first |= is_docker_cli;
    let (digest, warning) = find(node, &text, reference.clone(), login.clone(), lookup).await?;
    access::check_use(node, &permissions, &image.reference, digest, login.as_ref()).await?;

    // A result with a warning is not from the registry, and a pull would replace the cluster's image.
    if login.is_some()
        && warning.is_none()
        && !node.cluster.is_preview()
        && !is_known(node, digest)
        && let Err(error) = begin_pull(node, reference.clone(), login).await
        // The other nodes may not need the credentials.
        && node.sources.registries().check_readable(&reference, digest, None).await.is_err()
    {
        return Err(ApiError::Unavailable(format!(
            "cannot pull {text} with your credentials, which only this node has ({error}): run `shoal image pull \
             {text}` on a node that can run the image, and try again"
        )));
    }
    Ok((ImageRef { digest: Some(digest.to_string()), ..image }, warning))
}

/// Returns `true` for an image that a previewed deployment would build first.
pub(crate) fn is_unbuilt(cluster: &ClusterAccess, image: &ImageRef) -> bool {
    cluster.is_preview() && image.digest.as_deref() == Some(UNBUILT_DIGEST)
}

fn requested_lookup(node: &ImageAccess, headers: &HeaderMap) -> Lookup {
    Lookup {
        is_cluster_first: headers.contains_key(NO_RESOLVE_IMAGE_HEADER),
        is_dry: node.cluster.is_preview() || headers.contains_key(DRY_LOOKUP_HEADER),
    }
}

/// Starts pulling an image with the operator's credentials, and returns once the layers are being fetched.
///
/// The credentials are only available during this request, so this node pulls the image and the other nodes fetch it
/// from here. A task that started earlier would contact the registry without credentials and fail.
async fn begin_pull(node: &ImageAccess, reference: Reference, login: Option<Login>) -> Result<(), PullError> {
    let sources = Arc::clone(&node.sources);
    let changed = Arc::clone(&node.images_changed);
    let (progress, mut begun) = mpsc::channel(1);

    trace::spawn(async move {
        let failure = progress.clone();
        match sources.pull(reference, login, Arc::new(move |_| _ = progress.try_send(Ok(())))).await {
            Ok(_) => changed.notify_one(),
            Err(error) => {
                tracing::warn!(%error, "cannot pull a service's image with the operator's credentials");
                let _ = failure.try_send(Err(error));
            }
        }
    });
    timeout(BEGIN_MAX, begun.recv()).await.ok().flatten().unwrap_or(Ok(()))
}

/// Resolves a name to a manifest or index.
async fn find(
    node: &ImageAccess,
    name: &str,
    reference: Reference,
    login: Option<Login>,
    lookup: Lookup,
) -> Result<Found, ApiError> {
    let is_name = !name.starts_with("sha256:") && node.images.resolve(&reference.to_string()).is_some();
    // A local match that is not a name is an image ID, which a registry cannot resolve.
    if let Some(digest) = node.images.resolve(name).filter(|_| !is_name) {
        return Ok((node.images.index_of(&digest), None));
    }

    node.sources.find(reference, login, lookup).await.map_err(|error| match error {
        PullError::Denied(_) | PullError::AtWorkers(_) | PullError::Undecided(_) => ApiError::from(error),
        PullError::NotFound(why) | PullError::Failed(why) => nowhere(name, &why),
    })
}

/// Returns `true` if any node that is up has the image with this manifest.
fn is_known(node: &ImageAccess, digest: Digest) -> bool {
    let views = node.cluster.views();
    // Nodes report either `reference@digest` or only the digest.
    let text = digest.to_string();
    let at_a_node = views.images.iter().any(|(image, nodes)| image.ends_with(&text) && !nodes.is_empty());
    at_a_node || node.images.resolve(&digest.to_string()).is_some()
}

fn nowhere(name: &str, why: &str) -> ApiError {
    let name = abbreviate(name);
    ApiError::NotFound(format!(
        "image {name:?} is on no node of this cluster ({why}): pull it, or load an archive from docker save with \
         \"shoal image load FILE\""
    ))
}

fn invalid(name: &str, error: &dyn std::error::Error) -> ApiError {
    ApiError::BadRequest(format!("invalid image name {:?}: {error}", abbreviate(name)))
}
