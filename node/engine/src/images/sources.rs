//! Defines the interface through which the API resolves and pulls images.

use std::sync::Arc;

use futures::future::BoxFuture;
use shoal_images::progress::Progress;
use shoal_images::registry::{Login, Registries, RegistryError};
use shoal_images::{Digest, Reference};
use shoal_sys::error_chain::chain;

use super::{ImageError, Images};

/// A resolved digest and an optional warning for the user.
pub type Found = (Digest, Option<String>);

/// Where to look up a name that follows a registry. The cluster's own images never need a registry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lookup {
    /// Asks the registry only if no node has the image, as for `--no-resolve-image`.
    pub is_cluster_first: bool,
    /// Does not record the registry's answer, to which later lookups would fall back.
    pub is_dry: bool,
}

impl Lookup {
    pub const REGISTRY: Self = Self { is_cluster_first: false, is_dry: false };
    pub const CLUSTER_FIRST: Self = Self { is_cluster_first: true, is_dry: false };
}

/// The maximum number of tags that one request pulls.
const TAGS_MAX: usize = 500;

/// The result of a pull.
#[derive(Debug)]
pub struct Pulled {
    pub digest: Digest,
    /// Whether the image was missing on this node.
    pub is_newer: bool,
    pub warning: Option<String>,
}

/// Resolves and fetches images from other nodes and from registries. Implementations apply their own timeouts.
pub trait Sources: Send + Sync {
    /// Resolves a name to the cluster's image or to its registry's, with a warning if the result may be stale.
    fn find(
        &self,
        reference: Reference,
        login: Option<Login>,
        lookup: Lookup,
    ) -> BoxFuture<'static, Result<Found, PullError>>;

    /// Gives this node the image that was built, loaded or tagged in the cluster under a name, if there is one.
    fn fetch_own(&self, reference: Reference) -> BoxFuture<'static, Result<(), PullError>>;

    /// Returns the architecture of a pinned image, if it runs on only one.
    fn architecture(
        &self,
        reference: Reference,
        login: Option<Login>,
    ) -> BoxFuture<'static, Result<Option<&'static str>, String>>;

    /// Pulls the current image for a name.
    fn pull(
        &self,
        reference: Reference,
        login: Option<Login>,
        progress: Arc<Progress>,
    ) -> BoxFuture<'static, Result<Pulled, PullError>>;

    /// Fetches an image from the other nodes, unless this node has it.
    fn copy(&self, digest: Digest) -> BoxFuture<'static, Result<(), PullError>>;

    /// Lists the tags that the registry has in the repository of a name.
    fn tags(&self, reference: Reference, login: Option<Login>) -> BoxFuture<'static, Result<Vec<String>, PullError>>;

    /// Verifies credentials with a registry.
    fn check_login(&self, registry: String, login: Login) -> BoxFuture<'static, Result<(), PullError>>;

    /// Returns the client for requests that do not involve other nodes, such as pushing and searching.
    fn registries(&self) -> Registries;
}

/// The reason why a pull failed. No partial image is registered. The messages are for users and include the causes.
#[derive(Debug, thiserror::Error)]
pub enum PullError {
    /// The image does not exist, or does not exist for this platform.
    #[error("{0}")]
    NotFound(String),
    /// Only workers have the image, and workers are not trusted to resolve names.
    #[error("{0}")]
    AtWorkers(String),
    /// The name could refer to several images, and the user must choose.
    #[error("{0}")]
    Undecided(String),
    /// The registry requires credentials or rejected them.
    #[error("{0}")]
    Denied(String),
    /// Any other failure.
    #[error("{0}")]
    Failed(String),
}

/// Implements [`Sources`] for this node's [`Images`].
#[derive(Clone)]
pub struct ImageSources(pub Arc<Images>);

impl Sources for ImageSources {
    fn architecture(
        &self,
        reference: Reference,
        login: Option<Login>,
    ) -> BoxFuture<'static, Result<Option<&'static str>, String>> {
        let images = Arc::clone(&self.0);
        Box::pin(async move { images.architecture(&reference, login.as_ref()).await })
    }

    fn copy(&self, digest: Digest) -> BoxFuture<'static, Result<(), PullError>> {
        let images = Arc::clone(&self.0);
        let views = images.views.borrow().clone();
        Box::pin(async move { super::copies::copy(&images, &views, digest).await.map_err(PullError::Failed) })
    }

    fn find(
        &self,
        reference: Reference,
        login: Option<Login>,
        lookup: Lookup,
    ) -> BoxFuture<'static, Result<Found, PullError>> {
        let images = Arc::clone(&self.0);
        Box::pin(async move { images.find(&reference, login.as_ref(), lookup).await.map_err(image_error) })
    }

    fn fetch_own(&self, reference: Reference) -> BoxFuture<'static, Result<(), PullError>> {
        let images = Arc::clone(&self.0);
        Box::pin(async move { images.fetch_own(&reference).await.map_err(image_error) })
    }

    fn pull(
        &self,
        reference: Reference,
        login: Option<Login>,
        progress: Arc<Progress>,
    ) -> BoxFuture<'static, Result<Pulled, PullError>> {
        let images = Arc::clone(&self.0);
        Box::pin(async move { images.pull(&reference, login.as_ref(), &progress).await.map_err(image_error) })
    }

    fn check_login(&self, registry: String, login: Login) -> BoxFuture<'static, Result<(), PullError>> {
        let images = Arc::clone(&self.0);
        Box::pin(async move {
            let checked = images.registries().check_login(&registry, &login).await;
            checked.map_err(|error| api_error(&error))
        })
    }

    fn tags(&self, reference: Reference, login: Option<Login>) -> BoxFuture<'static, Result<Vec<String>, PullError>> {
        let registries = self.registries();
        Box::pin(async move {
            let listed = registries.tags(&reference, login.as_ref(), TAGS_MAX + 1).await;
            let tags = listed.map_err(|error| api_error(&error))?;
            let name = reference.familiar_name();
            match tags.len() {
                0 => Err(PullError::NotFound(format!("{name} has no tags"))),
                1..=TAGS_MAX => Ok(tags),
                _ => Err(PullError::Failed(format!("{name} has more than {TAGS_MAX} tags: specify the tag to pull"))),
            }
        })
    }

    fn registries(&self) -> Registries {
        self.0.registries().clone()
    }
}

fn image_error(error: ImageError) -> PullError {
    match error {
        ImageError::Registry(error) => api_error(&error),
        ImageError::AtWorkers { .. } => PullError::AtWorkers(error.to_string()),
        ImageError::Outdated { .. } | ImageError::Ambiguous { .. } | ImageError::UnknownOrigin(_) => {
            PullError::Undecided(error.to_string())
        }
        ImageError::Refused { .. } => PullError::Denied(error.to_string()),
        ImageError::NoSource { .. }
        | ImageError::Away { .. }
        | ImageError::Unknown(_)
        | ImageError::NotRecorded { .. }
        | ImageError::Store(_) => PullError::Failed(chain(&error)),
    }
}

pub fn api_error(error: &RegistryError) -> PullError {
    let text = chain(error);
    match error {
        RegistryError::NotFound { .. } | RegistryError::Platform { .. } => PullError::NotFound(text),
        RegistryError::Denied { .. } => PullError::Denied(text),
        RegistryError::Setup(_)
        | RegistryError::Credentials(_)
        | RegistryError::Unreachable { .. }
        | RegistryError::Certificates { .. }
        | RegistryError::TooMany { .. }
        | RegistryError::Unavailable { .. }
        | RegistryError::Status { .. }
        | RegistryError::Size { .. }
        | RegistryError::Digest { .. }
        | RegistryError::Document(_)
        | RegistryError::Blob(_)
        | RegistryError::Store(_)
        | RegistryError::Io(_)
        | RegistryError::Slow { .. } => PullError::Failed(text),
    }
}
