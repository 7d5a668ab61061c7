//! Defines registry errors, with messages that help the operator fix the problem.

use std::{io, path::PathBuf, time::Duration};

use super::credentials::CredentialsError;
use crate::{
    digest::Digest,
    document::DocumentError,
    store::{BlobError, StoreError},
};

/// An error from a registry operation. No image is registered, but completed blobs are kept for a retry.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    #[error("cannot set up the HTTP client for registries")]
    Setup(#[source] reqwest::Error),
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// A file in the registry's `certs.d` directory is invalid.
    #[error("cannot use {} for the registry: {reason}", path.display())]
    Certificates { path: PathBuf, reason: String },
    /// The registry is unreachable, or the connection failed too often.
    #[error("cannot reach registry {host}: {cause}")]
    Unreachable { host: String, cause: String },
    /// Status 401 or 403: the login is missing or was rejected.
    #[error("registry {host} refuses access to {what}{detail}: log in with `shoal login {host}`, or check the name")]
    Denied {
        host: String,
        /// The requested image or blob.
        what: String,
        /// The registry's own message as ` (message)`, or an empty string.
        detail: String,
    },
    /// Status 404.
    #[error("registry {host} has no {what}")]
    NotFound { host: String, what: String },
    /// Status 429.
    #[error("registry {host} is rate limiting requests (429): try again in {}, log in, or use a mirror", shown(*wait))]
    TooMany {
        host: String,
        /// The delay from the `Retry-After` header.
        wait: Option<Duration>,
    },
    /// Status 503 with a `Retry-After` header.
    #[error("registry {host} is unavailable (503): try again in {}", shown(Some(*wait)))]
    Unavailable { host: String, wait: Duration },
    /// Any other unsuccessful status.
    #[error("registry {host} returned status {status} for {what}{detail}")]
    Status {
        host: String,
        status: u16,
        what: String,
        /// More information as ` (message)`, or an empty string.
        detail: String,
    },
    /// The size of a blob differs from the size in the manifest.
    #[error("registry {host} sent {sent} for {what}, but declared {announced} bytes")]
    Size {
        host: String,
        what: String,
        announced: u64,
        /// A description of the response, such as "12 bytes".
        sent: String,
    },
    /// The content does not match its digest.
    #[error("registry {host} sent the wrong content for {what}: its digest is {found}")]
    Digest { host: String, what: String, found: Digest },
    /// The image exists only for other platforms.
    #[error("the registry has no image for {wanted}, only for {found}")]
    Platform {
        /// This machine's platform.
        wanted: String,
        /// The platforms in the index.
        found: String,
    },
    /// A manifest or index is invalid.
    #[error("the registry's image cannot be used")]
    Document(#[from] DocumentError),
    /// A blob could not be stored, or has the wrong digest.
    #[error(transparent)]
    Blob(#[from] BlobError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("cannot write the image to disk")]
    Io(#[source] io::Error),
    /// The operation timed out.
    #[error("timed out fetching {what} from {host} after {} s{before}", time.as_secs())]
    Slow {
        what: String,
        /// The endpoint that was being tried.
        host: String,
        time: Duration,
        /// The errors from earlier endpoints, each preceded by a semicolon.
        before: String,
    },
}

fn shown(wait: Option<Duration>) -> String {
    wait.map_or_else(|| "a few minutes".to_owned(), |wait| format!("{} s", wait.as_millis().div_ceil(1000)))
}

impl RegistryError {
    /// Returns `true` if retrying the same request may succeed.
    pub(super) const fn is_transient(&self) -> bool {
        match self {
            Self::Unreachable { .. } | Self::TooMany { .. } | Self::Unavailable { .. } => true,
            // 501 means that the server does not implement the method.
            Self::Status { status, .. } => *status >= 500 && *status != 501,
            Self::Setup(_)
            | Self::Certificates { .. }
            | Self::Credentials(_)
            | Self::Denied { .. }
            | Self::NotFound { .. }
            | Self::Size { .. }
            | Self::Digest { .. }
            | Self::Platform { .. }
            | Self::Document(_)
            | Self::Blob(_)
            | Self::Store(_)
            | Self::Io(_)
            | Self::Slow { .. } => false,
        }
    }

    /// Returns the delay that the registry has asked for.
    pub(super) const fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::TooMany { wait, .. } => *wait,
            Self::Unavailable { wait, .. } => Some(*wait),
            _ => None,
        }
    }

    /// Returns `true` if another endpoint may succeed. Local errors, such as a full disk, would recur everywhere.
    pub(super) const fn may_succeed_elsewhere(&self) -> bool {
        match self {
            Self::Unreachable { .. }
            | Self::Denied { .. }
            | Self::NotFound { .. }
            | Self::Certificates { .. }
            | Self::TooMany { .. }
            | Self::Unavailable { .. }
            | Self::Status { .. }
            | Self::Size { .. }
            | Self::Digest { .. } => true,
            Self::Setup(_)
            | Self::Credentials(_)
            | Self::Platform { .. }
            | Self::Document(_)
            | Self::Blob(_)
            | Self::Store(_)
            | Self::Io(_)
            | Self::Slow { .. } => false,
        }
    }

    /// Returns the error for a registry name that is not a valid host.
    pub(super) fn invalid_host(registry: &str) -> Self {
        Self::Unreachable { host: registry.chars().take(255).collect(), cause: "invalid host name".to_owned() }
    }

    /// Converts the error of a background task that panicked or was cancelled.
    pub(super) fn task_failed(error: tokio::task::JoinError) -> Self {
        Self::Io(io::Error::other(error))
    }
}
