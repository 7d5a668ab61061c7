//! The API's access to this node's images, with the API's errors.

use std::sync::Arc;

use futures::future::BoxFuture;
use shoal_images::progress::Progress;
use shoal_images::registry::{Login, RegistryError};
use shoal_images::{Digest, Reference};

use super::{ImageError, Images};
use crate::sys::error_chain::chain;

/// What a name stands for, and what the operator should know of that.
pub type Found = (Digest, Option<String>);

/// Where images come from that this node does not have: other nodes, and registries. Bounded in time by whoever
/// provides it.
pub trait Sources: Send + Sync {
    /// Returns the digest that a name stands for at its registry, or else at the managers; then with a warning if that
    /// may be old.
    fn find(&self, reference: Reference, login: Option<Login>) -> BoxFuture<'static, Result<Found, PullError>>;

    /// Fetches what a name means now. Returns the digest, and whether anything had to be fetched.
    fn pull(
        &self,
        reference: Reference,
        login: Option<Login>,
        progress: Arc<Progress>,
    ) -> BoxFuture<'static, Result<(Digest, bool), PullError>>;

    /// Shows a login to a registry.
    fn check_login(&self, registry: String, login: Login) -> BoxFuture<'static, Result<(), PullError>>;
}

/// Why an image did not come. Nothing half is registered. The texts are for operators, causes included.
#[derive(Debug, thiserror::Error)]
pub enum PullError {
    /// Nobody has it, or not for this machine.
    #[error("{0}")]
    NotFound(String),
    /// Only workers have it, whose word on names does not count.
    #[error("{0}")]
    AtWorkers(String),
    /// The registry wants a login, or another one.
    #[error("{0}")]
    Denied(String),
    /// Anything else.
    #[error("{0}")]
    Failed(String),
}

/// This node's images, for the API.
#[derive(Clone)]
pub struct ImageSources(pub Arc<Images>);

impl Sources for ImageSources {
    fn find(&self, reference: Reference, login: Option<Login>) -> BoxFuture<'static, Result<Found, PullError>> {
        let images = Arc::clone(&self.0);
        Box::pin(async move { images.find(&reference, login.as_ref()).await.map_err(image_error) })
    }

    fn pull(
        &self,
        reference: Reference,
        login: Option<Login>,
        progress: Arc<Progress>,
    ) -> BoxFuture<'static, Result<(Digest, bool), PullError>> {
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
}

fn image_error(error: ImageError) -> PullError {
    match error {
        ImageError::Registry(error) => api_error(&error),
        ImageError::AtWorkers { .. } => PullError::AtWorkers(error.to_string()),
        ImageError::NoSource { .. } | ImageError::Away { .. } | ImageError::Unknown(_) | ImageError::Store(_) => {
            PullError::Failed(chain(&error))
        }
    }
}

fn api_error(error: &RegistryError) -> PullError {
    let text = chain(error);
    match error {
        RegistryError::NotFound { .. } | RegistryError::Platform { .. } => PullError::NotFound(text),
        RegistryError::Denied { .. } => PullError::Denied(text),
        RegistryError::Setup(_)
        | RegistryError::Credentials(_)
        | RegistryError::Unreachable { .. }
        | RegistryError::TooMany { .. }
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
