//! Serves the Docker Engine API and shoal's own `/shoal/` endpoints on a Unix socket.
//!
//! Handlers treat requests as untrusted. Each handler extracts only the components of the [`ApiState`] that it needs.
//! It builds its response from one snapshot of the views, and makes changes by sending commands to the core. Docker
//! features that shoal lacks return an error that names the feature: `http::unsupported` lists the endpoints, and
//! `swarm::spec` checks the spec fields. The modules form layers, which `tests/architecture` lists.

#![allow(unreachable_pub, reason = "`pub` marks the items that a module offers to the other modules")]

mod access;
mod archived_tasks;
mod engine;
mod http;
mod images;
mod lookup;
mod monitoring;
mod networks;
mod router;
mod server;
mod shoal;
mod state;
mod swarm;
#[cfg(test)]
mod tests;

use std::path::Path;

use axum::Router;
use axum::body::Body;

use http::error::ApiError;

pub use http::socket::{ApiSocket, SocketError};
pub use monitoring::dashboard::{DashboardConfig, parse_url as parse_dashboard_url};
pub use server::Server;
pub use shoal_operations::cluster::{ClusterAccess, NodeInfo};
pub use shoal_operations::membership::{Endpoints, JoinRequest, MembershipState, Unlock};
pub use state::ApiState;
pub use swarm::spec::{accept_outline, validate_offline};
pub use swarm::trust::lifetime as certificate_lifetime;

/// Binds the API socket, replacing a stale socket file. Only root and the socket's group can connect.
///
/// # Errors
/// Returns [`SocketError::InUse`] if a node is listening there, and [`SocketError::Io`] if binding fails.
pub async fn bind(path: &Path) -> Result<ApiSocket, SocketError> {
    ApiSocket::bind(path).await
}

/// Responds to every request with status 503 and this message.
pub async fn refuse(socket: ApiSocket, message: String) {
    let refuse = move |body: Body| async move {
        http::body::drain(body).await;
        ApiError::Unavailable(message)
    };
    let router = Router::new().fallback(refuse);
    http::connections::serve(socket, router, http::connections::Limits::default(), std::future::pending()).await;
}
