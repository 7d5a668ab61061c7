//! A typed client for the API of a node. The command line and the dashboard both use it.
//!
//! [`Client`] has one method for each endpoint, in the files under `endpoints/`. A [`Transport`] carries the requests:
//! a Unix socket, an SSH session, or a direct call inside the daemon. The bodies are bollard's models for Docker's
//! endpoints, and the types of `shoal_api` for the endpoints below `/shoal/`. [`models`] has the exceptions.

mod endpoints;
mod error;
pub mod models;
pub mod options;
mod request;
pub mod streams;
#[cfg(test)]
mod tests;
pub mod transport;

use std::any::Any;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use bollard::models::AuthConfig;

pub use crate::error::ClientError;
pub use crate::request::encoded;
use crate::transport::{Transport, UnixSocket};

type Result<T> = std::result::Result<T, ClientError>;

/// A client for one running node.
#[derive(Clone)]
pub struct Client {
    transport: Arc<dyn Transport>,
    credentials: Option<Arc<Credentials>>,
    /// The value of the header that assigns requests to a deployment.
    deployment: Option<String>,
    /// Whether the node asks the registry about an image that the cluster already has.
    resolves_images: bool,
    /// Whether the node records a registry's answer about an image name.
    records_images: bool,
    /// The first warning in the headers of a response, which all clones share.
    warning: Arc<OnceLock<String>>,
}

/// The user's registry credentials. Without them, the node uses its own.
pub enum Credentials {
    /// The credentials for the registry of the image that a request names.
    Registry(AuthConfig),
    /// The credentials for all registries, by address. A build can pull from any registry.
    AllRegistries(BTreeMap<String, AuthConfig>),
}

impl Client {
    pub fn new(transport: Arc<dyn Transport>) -> Self {
        Self {
            transport,
            credentials: None,
            deployment: None,
            resolves_images: true,
            records_images: true,
            warning: Arc::default(),
        }
    }

    /// Creates a client, after checking that a node listens on the socket.
    ///
    /// # Errors
    /// Returns [`ClientError::NotRunning`] or [`ClientError::Permission`] if the socket cannot be reached.
    pub async fn connect(socket: &Path) -> Result<Self> {
        let socket = UnixSocket(socket.to_owned());
        socket.open().await?;
        Ok(Self::new(Arc::new(socket)))
    }

    /// Returns a client that sends these credentials with its requests.
    pub fn with_credentials(&self, credentials: Option<Credentials>) -> Self {
        Self { credentials: credentials.map(Arc::new), ..self.clone() }
    }

    /// Returns a client whose image names refer to the images in the cluster, if the cluster has them.
    pub fn without_resolving_images(&self) -> Self {
        Self { resolves_images: false, ..self.clone() }
    }

    /// Returns a client whose lookups of image names do not affect later deployments.
    pub fn without_recording_images(&self) -> Self {
        Self { records_images: false, ..self.clone() }
    }

    /// Returns the transport, if it has the type `T`.
    pub fn transport<T: Transport>(&self) -> Option<&T> {
        let transport: &dyn Any = &*self.transport;
        transport.downcast_ref()
    }

    /// Returns a warning if the node's responses may be out of date, or if its release is too old for this client.
    pub fn warning(&self) -> Option<&str> {
        self.warning.get().map(String::as_str)
    }
}
