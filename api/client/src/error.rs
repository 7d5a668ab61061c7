//! The ways in which a request can fail.

use std::path::PathBuf;

use axum::BoxError;
use hyper::StatusCode;
use shoal_api::error::{ErrorBody, ErrorCode};

/// The reason why a request to a node failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("cannot reach a shoal node at {}: is it running? Start a node with `shoal up`", .0.display())]
    NotRunning(PathBuf),
    #[error("no permission to use {}: run the command as root or as a member of the socket's group", .0.display())]
    Permission(PathBuf),
    #[error("cannot encode the request")]
    InvalidRequest(#[source] BoxError),
    #[error("the connection to the node at {address} failed")]
    Connection { address: String, source: BoxError },
    /// The node responded with an HTTP error status.
    #[error("{message}")]
    Rejected { status: u16, code: Option<ErrorCode>, message: String },
    /// The node does not have the endpoint.
    #[error("the node runs an earlier release that lacks this command: see `shoal upgrade`")]
    NeedsNewerNode,
    /// The command needs endpoints that the previous release lacks. Nothing was changed.
    #[error(
        "node {0} runs an earlier release, which this command cannot use: upgrade it with `shoal upgrade`, or use the \
         client of its release"
    )]
    OldNode(String),
    /// The node would ignore the address of a published port.
    #[error("the node runs an earlier release that would open the port of {0} on all addresses: run `shoal upgrade`")]
    PortAddressIgnored(std::net::IpAddr),
    #[error("invalid response from the node at {address} (compare the versions with `shoal version`)")]
    InvalidResponse { address: String, source: BoxError },
    /// A streamed response ended early.
    #[error("lost the connection to the node")]
    Interrupted(#[source] BoxError),
    /// An operation failed after the node had started to report its progress.
    #[error("{0}")]
    Failed(String),
}

impl ClientError {
    /// Returns `true` if the node responded with this HTTP status.
    pub fn is_status(&self, wanted: u16) -> bool {
        matches!(self, Self::Rejected { status, .. } if *status == wanted)
    }

    /// Returns `true` if the node rejected the request for this reason.
    pub fn has_code(&self, wanted: ErrorCode) -> bool {
        matches!(self, Self::Rejected { code, .. } if *code == Some(wanted))
    }

    pub(crate) fn rejected(path: &str, status: StatusCode, body: &[u8]) -> Self {
        let body: ErrorBody = serde_json::from_slice(body)
            .unwrap_or_else(|_| ErrorBody { message: format!("the node responded with status {status}"), code: None });

        // A path with an empty name matches no endpoint of any release.
        let has_empty_name = path.split('/').skip(1).any(str::is_empty);
        if body.code == Some(ErrorCode::NoSuchEndpoint) && !has_empty_name {
            return Self::NeedsNewerNode;
        }
        Self::Rejected { status: status.as_u16(), code: body.code, message: body.message }
    }
}
