//! API errors in the form that Docker clients expect: an HTTP status and `{"message": …}`.

use std::fmt::Write as _;

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use shoal_api::error::{ErrorBody, ErrorCode};
use shoal_cluster::CommandError;
use shoal_cluster::io::TrustError;
use shoal_engine::driver::commands::ApplyError;
use shoal_engine::standalone;
use shoal_operations::cluster::ClusterAccess;

use super::spec_error::AcceptError;

/// A request failed. Nothing was changed, unless the message says otherwise.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    /// The request is malformed or has an invalid value.
    #[error("{0}")]
    BadRequest(String),
    /// An update would change more than the labels of a secret or config. The first words are Docker's.
    #[error("only updates to Labels are allowed: create another {0}, or use `shoal {0} update`")]
    Immutable(&'static str),
    /// The requested object does not exist.
    #[error("{0}")]
    NotFound(String),
    /// A registry requires credentials or rejected them.
    #[error("{0}")]
    Denied(String),
    /// The client's user may not make this request.
    #[error("{0}")]
    Forbidden(&'static str),
    #[error("page not found")]
    NoSuchPath,
    /// The path exists, but does not support this method.
    #[error("method not allowed")]
    MethodNotAllowed,
    /// The request requires a manager.
    #[error("{0}")]
    NotManager(String),
    /// The request conflicts with the current state.
    #[error("{0}")]
    Conflict(String),
    /// The backup storage has no repository for a volume.
    #[error("{0}")]
    NoRepository(String),
    /// A limit on connections or streams was reached.
    #[error("{0}")]
    Busy(String),
    #[error("the request body did not arrive within {} s", .0.as_secs())]
    TooSlow(std::time::Duration),
    #[error("the request body exceeds the limit of {max_bytes} bytes")]
    TooLarge { max_bytes: u64 },
    /// The node is already in a cluster. The first sentence of the message is Docker's.
    #[error("This node is already part of a swarm. Run `shoal leave` or `docker swarm leave` to leave it.")]
    AlreadyInCluster,
    /// The node is not in a cluster. The first sentence of the message is Docker's.
    #[error(
        "This node is not a swarm manager. It is not in a cluster yet: run `shoal up` or `docker swarm init` to create \
         one, or run `shoal join-token` on a manager to see how to join one."
    )]
    NotInCluster,
    /// The node is waiting for its unlock key. The first sentence of the message is Docker's.
    #[error(
        "Swarm is encrypted and needs to be unlocked before it can be used. Run `shoal unlock` or \
         `docker swarm unlock`, or start another manager."
    )]
    Locked,
    /// The request uses a Docker feature that shoal lacks.
    #[error("shoal does not support {feature} yet: {instead}")]
    NotSupported { feature: String, instead: &'static str },
    /// The request uses a Docker feature that shoal replaces. The message describes the alternative.
    #[error("{0}")]
    UseInstead(&'static str),
    /// An operation on a standalone container, a local network or a local volume failed.
    #[error(transparent)]
    Standalone(#[from] standalone::Error),
    /// The service spec is invalid or uses an unsupported feature.
    #[error(transparent)]
    Spec(#[from] AcceptError),
    /// A new label would have no effect.
    #[error(transparent)]
    Label(#[from] shoal_api::labels::LabelError),
    /// The core rejected the command, or the change could not be written to disk.
    #[error(transparent)]
    Apply(#[from] ApplyError),
    /// The node cannot handle the request, for example because it is not in a cluster.
    #[error("{0}")]
    Unavailable(String),
    /// An operation failed on this node.
    #[error("{0}")]
    Internal(String),
}

impl ApiError {
    /// Creates a "not found" error with Docker's wording.
    pub(crate) fn not_found(kind: &str, name: &str) -> Self {
        Self::NotFound(format!("{kind} {} not found", abbreviate(name)))
    }

    /// Creates the error for a missing feature. `instead` says what the user can do.
    pub(crate) fn not_supported(feature: impl Into<String>, instead: &'static str) -> Self {
        Self::NotSupported { feature: feature.into(), instead }
    }

    /// Creates the error for a node that is locked or has not joined a cluster.
    pub(crate) fn not_member(cluster: &ClusterAccess) -> Self {
        if cluster.is_locked() { Self::Locked } else { Self::NotInCluster }
    }

    /// Creates an internal error whose message includes all causes of `error`.
    pub(crate) fn internal(error: &dyn std::error::Error) -> Self {
        Self::Internal(with_causes(error))
    }

    fn code(&self) -> Option<ErrorCode> {
        match self {
            Self::NoSuchPath => Some(ErrorCode::NoSuchEndpoint),
            Self::Immutable(_) => Some(ErrorCode::Immutable),
            Self::NoRepository(_) => Some(ErrorCode::NoRepository),
            Self::Apply(ApplyError::Refused(CommandError::OutOfSequence { .. })) => Some(ErrorCode::OutOfSequence),
            Self::Apply(ApplyError::Refused(CommandError::ObjectInUse { .. } | CommandError::SecretOfZone { .. })) => {
                Some(ErrorCode::InUse)
            }
            _ => None,
        }
    }

    fn status(&self) -> StatusCode {
        match self {
            Self::BadRequest(_) | Self::Immutable(_) => StatusCode::BAD_REQUEST,
            Self::Denied(_) => StatusCode::UNAUTHORIZED,
            Self::Forbidden(_) => StatusCode::FORBIDDEN,
            Self::NotFound(_) | Self::NoSuchPath => StatusCode::NOT_FOUND,
            Self::MethodNotAllowed => StatusCode::METHOD_NOT_ALLOWED,
            Self::Conflict(_) | Self::NoRepository(_) => StatusCode::CONFLICT,
            Self::TooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
            Self::TooSlow(_) => StatusCode::REQUEST_TIMEOUT,
            Self::Busy(_)
            | Self::AlreadyInCluster
            | Self::NotInCluster
            | Self::Locked
            | Self::NotManager(_)
            | Self::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::NotSupported { .. } | Self::UseInstead(_) => StatusCode::NOT_IMPLEMENTED,
            Self::Spec(error) if error.is_unsupported() => StatusCode::NOT_IMPLEMENTED,
            Self::Spec(error) if error.is_missing() => StatusCode::NOT_FOUND,
            Self::Spec(_) | Self::Label(_) => StatusCode::BAD_REQUEST,
            Self::Standalone(error) => match error {
                standalone::Error::Invalid(_) => StatusCode::BAD_REQUEST,
                standalone::Error::Forbidden(_) => StatusCode::FORBIDDEN,
                standalone::Error::NotFound(_) => StatusCode::NOT_FOUND,
                standalone::Error::Conflict(_) => StatusCode::CONFLICT,
                standalone::Error::Unsupported(_) => StatusCode::NOT_IMPLEMENTED,
                standalone::Error::Failed(_) => StatusCode::INTERNAL_SERVER_ERROR,
            },
            Self::Apply(error) => apply_status(error),
            Self::Internal(_) => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

fn apply_status(error: &ApplyError) -> StatusCode {
    match error {
        ApplyError::Refused(refusal) => match refusal {
            CommandError::NotManager
            | CommandError::Removed
            | CommandError::StateDamaged
            | CommandError::ClockInDoubt(_)
            | CommandError::Trust(TrustError::NoKeys | TrustError::NoRootKey)
            | CommandError::FormatBehind { .. }
            | CommandError::FormatNewer { .. } => StatusCode::SERVICE_UNAVAILABLE,
            CommandError::NameTaken(_)
            | CommandError::StillRunning(_)
            | CommandError::NoCanary(_)
            | CommandError::Version(_)
            | CommandError::TakesRoom { .. }
            | CommandError::TooManyServices(_)
            | CommandError::VolumeElsewhere { .. }
            | CommandError::VolumesApart { .. }
            | CommandError::SecondWriter { .. }
            | CommandError::VolumeInUse { .. }
            | CommandError::ObjectTaken { .. }
            | CommandError::TooManyObjects { .. }
            | CommandError::NoRoom { .. } => StatusCode::CONFLICT,
            CommandError::NoSuchService(_) | CommandError::NoSuchNode(_) | CommandError::NoSuchObject { .. } => {
                StatusCode::NOT_FOUND
            }
            // Swarm returns 500, and clients match on the end of the message.
            CommandError::OutOfSequence { .. } => StatusCode::INTERNAL_SERVER_ERROR,
            CommandError::Rename { .. }
            | CommandError::NotScheduled(_)
            | CommandError::ModeChange(_)
            | CommandError::NodeIsUp(_)
            | CommandError::NodeRemoved(_)
            | CommandError::RemovesItself
            | CommandError::ObjectInUse { .. }
            | CommandError::SecretOfZone { .. }
            | CommandError::TooManyLabels { .. }
            | CommandError::TooManyBytes { .. }
            | CommandError::NotKept { .. }
            | CommandError::Port(_)
            | CommandError::Https(_)
            | CommandError::Trust(_)
            | CommandError::Gone { .. }
            | CommandError::Spec(_)
            | CommandError::NodeSpec(_) => StatusCode::BAD_REQUEST,
        },
        ApplyError::Denied(_) => StatusCode::FORBIDDEN,
        ApplyError::Stopping => StatusCode::SERVICE_UNAVAILABLE,
        ApplyError::Store(_) => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// Formats an error followed by its causes.
pub(crate) fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        // Writing to a String cannot fail.
        let _ = write!(text, ": {error}");
        cause = error.source();
    }
    text
}

/// Shortens client input, so that it can be quoted in a response or a log line.
pub(crate) fn abbreviate(text: &str) -> String {
    const SHOWN_CHARS_MAX: usize = 200;
    match text.char_indices().nth(SHOWN_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let status = self.status();
        let message = self.to_string();
        if status.is_server_error() {
            tracing::debug!(%status, message, "request failed");
        }
        (status, Json(ErrorBody { message, code: self.code() })).into_response()
    }
}
