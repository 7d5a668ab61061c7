//! Serves the Docker Engine API and shoal's own `/shoal/` endpoints on a Unix socket.
//!
//! Handlers treat requests as untrusted and reach the rest of the node only through a [`NodeHandle`]. They build each
//! response from one snapshot of the views, and make changes by sending commands to the core. Docker features that
//! shoal lacks return an error that names the feature: `http::unsupported` lists the endpoints, and `swarm::spec`
//! checks the spec fields.

#![allow(unreachable_pub, reason = "`pub` marks the items that a module offers to the other modules")]

mod engine;
mod http;
mod lookup;
mod monitoring;
mod router;
pub mod shoal;
mod swarm;
#[cfg(test)]
mod tests;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use shoal_cluster::intent::trust::keyring::Wrapped;
use shoal_cluster::membership::member::Role;
use shoal_cluster::name::Name;
use shoal_cluster::signer::Signer;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{Command, CommandError, NodeId, TrustCommand, Views};
use shoal_engine::driver::commands::{self, Applied, ApplyError, CommandRequest};
use shoal_engine::driver::view_throttle::ViewRefresh;
use shoal_engine::events::Events;
use shoal_engine::executor::health::HealthStates;
use shoal_engine::https::Https;
use shoal_engine::images::sources::Sources;
use shoal_engine::monitoring::{MemberSources, Monitoring};
use shoal_engine::network::ports::Ports;
use shoal_engine::standalone::Standalone;
use shoal_engine::tasks::TaskRouter;
use shoal_engine::volumes::Volumes;
use shoal_images::ImageStore;
use shoal_mesh::transport::duplicates::DuplicateNodes;
use tokio::sync::{Notify, mpsc, watch};

use http::error::ApiError;

pub use engine::events::watch as watch_events;
pub use engine::exec::Instances as Execs;
pub use http::server::Server;
pub use http::socket::{ApiSocket, SocketError};
pub use monitoring::alerts::send as send_alerts;
pub use monitoring::dashboard::{DashboardConfig, parse_url as parse_dashboard_url};
pub use swarm::lock::Unlock;
pub use swarm::membership::{Endpoints, JoinRequest, MembershipState};
pub use swarm::spec::{accept_outline, validate_offline};

/// The parts of the node that the API uses. Cheap to clone.
#[derive(Clone)]
pub struct NodeHandle {
    pub views: watch::Receiver<Arc<Views>>,
    /// Brings the views up to date if their computation was postponed.
    pub view_refresh: ViewRefresh,
    /// Sends commands to the core.
    pub commands: mpsc::Sender<CommandRequest>,
    pub about: Arc<NodeInfo>,
    /// Health check results of this node's tasks.
    pub health: Arc<HealthStates>,
    pub volumes: Arc<Volumes>,
    pub images: Arc<ImageStore>,
    /// Notified whenever the API adds, tags or removes an image.
    pub images_changed: Arc<Notify>,
    /// Fetches images from other nodes and from registries.
    pub sources: Arc<dyn Sources>,
    /// The containers that belong to no service.
    pub standalone: Arc<Standalone>,
    /// Reaches tasks on any node.
    pub task_router: TaskRouter,
    /// The `docker exec` commands that clients created through this node.
    pub execs: Arc<Execs>,
    /// Recent events, for `docker events`.
    pub events: Arc<Events>,
    /// Whether the node is a cluster member, is locked, or waits to create or join a cluster.
    pub standing: MembershipState,
    /// Node identities that are in use on two machines.
    pub copies: Arc<DuplicateNodes>,
    /// The published ports of this node.
    pub ports: Arc<Ports>,
    pub https: Https,
    /// The audit log, and the sources of metrics and resource usage.
    pub monitoring: Arc<Monitoring>,
}

/// Facts about the node that do not change while it runs, and accessors for its counters.
pub struct NodeInfo {
    pub id: NodeId,
    pub name: Name,
    /// Fingerprint of the cluster's first root certificate.
    pub shoal: [u8; 32],
    /// The cluster's first root certificate in DER format.
    pub first_root: Vec<u8>,
    pub data_dir: PathBuf,
    /// The address for gossip and admission, as `host:port`.
    pub advertised: String,
    /// DNS listen addresses, each as `address:port`.
    pub dns: Vec<String>,
    /// Creation time of the cluster, in milliseconds since the Unix epoch.
    pub founded_ms: u64,
    /// Start time of the daemon, in milliseconds since the Unix epoch.
    pub started_ms: u64,
    /// The join tokens used before format 5, if this node has them.
    pub tokens: Tokens,
    /// Decrypts configs and the keys that managers share.
    pub vault: Arc<dyn Signer>,
    /// Returns the members that were rate limited recently.
    pub throttled: Box<dyn Fn() -> Vec<NodeId> + Send + Sync>,
    /// Returns the node's traffic counters.
    pub traffic: Box<dyn Fn() -> shoal_api::status::TrafficTotals + Send + Sync>,
    /// Returns the members that this node has a tunnel to, and how each tunnel carries packets.
    pub tunnels: Box<dyn Fn() -> std::collections::BTreeMap<NodeId, &'static str> + Send + Sync>,
}

/// Join tokens. A token is `None` if this node does not have it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tokens {
    pub manager: Option<String>,
    pub worker: Option<String>,
}

impl NodeHandle {
    /// Returns a snapshot of the current views.
    fn views(&self) -> Arc<Views> {
        Arc::clone(&self.views.borrow())
    }

    /// Returns `true` if this node was removed from its cluster.
    fn is_removed(&self) -> bool {
        self.views.borrow().removed.contains_key(&self.about.id)
    }

    /// Returns `true` if this node has not joined a cluster yet or is locked.
    fn is_waiting(&self) -> bool {
        !matches!(self.standing, MembershipState::Member(_))
    }

    /// Returns `true` if this node is waiting for its unlock key.
    fn is_locked(&self) -> bool {
        matches!(self.standing, MembershipState::Locked(_))
    }

    /// Returns this node's current role. A node that is not an active member counts as a worker.
    pub fn role(&self) -> Role {
        let own = self.views.borrow().member(&self.about.id).map(|own| own.meta.role);
        own.filter(|_| !self.is_waiting()).unwrap_or(Role::Worker)
    }

    /// Decrypts a value that managers share, if this node has the key.
    fn unwrap(&self, views: &Views, wrapped: &Wrapped) -> Option<Plain> {
        views.encrypted.unwrap(wrapped, &self.about.id, &*self.about.vault)
    }

    /// Applies a change to roles, certificates or tokens.
    pub async fn trust(&self, command: TrustCommand) -> Result<Applied, ApplyError> {
        self.apply(Command::Trust(command)).await
    }

    /// Returns an error if this node is a worker.
    fn check_manager(&self) -> Result<(), ApiError> {
        match self.role() {
            Role::Manager => Ok(()),
            Role::Worker => Err(ApplyError::from(CommandError::NotManager).into()),
        }
    }

    /// Sends a command to the core and waits until the change is on this node's disk. If another node is up, this also
    /// waits briefly for that node to confirm its copy.
    async fn apply(&self, command: Command) -> Result<Applied, ApplyError> {
        let command = match monitoring::audit::current_user() {
            Some(user) => Command::ByUser { user, command: Box::new(command) },
            None => command,
        };
        commands::apply(&self.commands, command).await
    }

    /// Returns the sources that only a running member has.
    fn member_sources(&self) -> Result<&MemberSources, ApiError> {
        self.monitoring.member.as_ref().ok_or(if self.is_locked() { ApiError::Locked } else { ApiError::NotInCluster })
    }
}

impl fmt::Debug for NodeHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeHandle").field("about", &self.about).finish_non_exhaustive()
    }
}

impl fmt::Debug for NodeInfo {
    /// Omits the tokens because they are secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeInfo").field("id", &self.id).field("name", &self.name).finish_non_exhaustive()
    }
}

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
