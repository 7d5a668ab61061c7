//! The API: the Docker Engine API on a Unix socket, and what Docker has no word for below `/shoal/`.
//!
//! Input: requests of local clients, whose bytes are hostile, and the node through a [`NodeHandle`]. Output: answers
//! made from one snapshot of the views, and commands for the core. What Docker's engine has and shoal does not is
//! listed in [`unsupported`], and fields of specs that it does not have in [`spec`]: both are refused by their names.
//! Knows nothing of transport, of the disk only how much is taken, and of
//! containers only whether one could be made as a spec says.

mod engine;
mod http;
mod lookup;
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
use shoal_images::ImageStore;
use tokio::sync::{Notify, mpsc, watch};

use crate::driver::commands::{self, Applied, ApplyError, CommandRequest};
use crate::driver::view_throttle::ViewRefresh;
use crate::executor::health::HealthStates;
use crate::images::sources::Sources;
use crate::network::ports::Ports;
use crate::tasks::TaskRouter;
use crate::transport::duplicates::DuplicateNodes;
use crate::volumes::Volumes;
use http::error::ApiError;

pub use engine::events::{Events, watch as watch_events};
pub use engine::exec::Instances as Execs;
pub use http::server::Server;
pub use http::socket::{ApiSocket, SocketError};
pub use swarm::lock::Unlock;
pub use swarm::membership::{Endpoints, Enter, Standing};
pub use swarm::spec::{accept_outline, check_alone, of_models};

/// All that the API needs of the node. Cheap to clone.
#[derive(Clone)]
pub struct NodeHandle {
    /// The present views.
    pub views: watch::Receiver<Arc<Views>>,
    /// Has them computed if they are late.
    pub view_refresh: ViewRefresh,
    /// Where commands for the core go.
    pub commands: mpsc::Sender<CommandRequest>,
    /// What does not change while the node runs.
    pub about: Arc<NodeInfo>,
    /// What is known of the health of this node's tasks.
    pub health: Arc<HealthStates>,
    /// This node's volumes.
    pub volumes: Arc<Volumes>,
    /// This node's images.
    pub images: Arc<ImageStore>,
    /// Told each time the API has changed which images there are.
    pub images_changed: Arc<Notify>,
    /// Where images come from that are not here.
    pub sources: Arc<dyn Sources>,
    /// The tasks of all nodes.
    pub task_router: TaskRouter,
    /// Commands that clients asked for in containers.
    pub execs: Arc<Execs>,
    /// What happened lately.
    pub events: Arc<Events>,
    /// Whether it is in a shoal.
    pub standing: Standing,
    /// Which nodes run on two machines.
    pub copies: Arc<DuplicateNodes>,
    /// The published ports of this node.
    pub ports: Arc<Ports>,
}

/// What the API says of its node.
pub struct NodeInfo {
    /// Which node this is.
    pub id: NodeId,
    /// Its name.
    pub name: Name,
    /// Fingerprint of the shoal's first root.
    pub shoal: [u8; 32],
    /// The certificate of that root, in DER.
    pub first_root: Vec<u8>,
    /// Where its data is.
    pub data_dir: PathBuf,
    /// Where others reach it for gossip and admission, as `host:port`.
    pub advertised: String,
    /// Where it answers DNS queries, each as `address:port`.
    pub dns: Vec<String>,
    /// When its shoal was founded, in milliseconds since the Unix epoch.
    pub founded_ms: u64,
    /// When it was started, in milliseconds since the Unix epoch.
    pub started_ms: u64,
    /// The tokens that admit others before format 5, if this node has them.
    pub tokens: Tokens,
    /// Opens configs, and what managers share.
    pub vault: Arc<dyn Signer>,
    /// Tells which members were read slowly of late.
    pub throttled: Box<dyn Fn() -> Vec<NodeId> + Send + Sync>,
    /// Reads the counters of what it has sent and received.
    pub traffic: Box<dyn Fn() -> shoal_api::status::TrafficTotals + Send + Sync>,
}

/// Join tokens; absent where this node does not hold them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tokens {
    /// Admits managers.
    pub manager: Option<String>,
    /// Admits workers.
    pub worker: Option<String>,
}

impl NodeHandle {
    /// Returns the present views.
    fn views(&self) -> Arc<Views> {
        Arc::clone(&self.views.borrow())
    }

    /// Returns `true` if this node was removed from its shoal.
    fn is_removed(&self) -> bool {
        self.views.borrow().removed.contains_key(&self.about.id)
    }

    /// Returns `true` if this node is in no shoal yet, or cannot tell since it is locked.
    fn waits(&self) -> bool {
        !matches!(self.standing, Standing::Member(_))
    }

    /// Returns `true` if this node waits for the key that unlocks it.
    fn is_locked(&self) -> bool {
        matches!(self.standing, Standing::Locked(_))
    }

    /// Returns what this node may do now.
    pub fn role(&self) -> Role {
        let own = self.views.borrow().member(&self.about.id).map(|own| own.meta.role);
        own.filter(|_| !self.waits()).unwrap_or(Role::Worker)
    }

    /// Returns what managers share, if this node has its key.
    fn unwrap(&self, views: &Views, wrapped: &Wrapped) -> Option<Plain> {
        views.encrypted.unwrap(wrapped, &self.about.id, &*self.about.vault)
    }

    /// Changes who is trusted.
    pub async fn trust(&self, command: TrustCommand) -> Result<Applied, ApplyError> {
        self.apply(Command::Trust(command)).await
    }

    /// Refuses on a worker.
    fn check_manager(&self) -> Result<(), ApiError> {
        match self.role() {
            Role::Manager => Ok(()),
            Role::Worker => Err(ApplyError::from(CommandError::NotManager).into()),
        }
    }

    /// Has the core carry out a command, and returns once that is durable here, and on another node if one is up and
    /// confirms it soon.
    async fn apply(&self, command: Command) -> Result<Applied, ApplyError> {
        commands::apply(&self.commands, command).await
    }
}

impl fmt::Debug for NodeHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeHandle").field("about", &self.about).finish_non_exhaustive()
    }
}

impl fmt::Debug for NodeInfo {
    /// Leaves out the tokens: they are secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeInfo").field("id", &self.id).field("name", &self.name).finish_non_exhaustive()
    }
}

/// Binds the API's socket, in place of one that a dead node left behind. Only root and the socket's group may use it.
///
/// # Errors
/// [`SocketError::InUse`] if a node listens there, [`SocketError::Io`] if it cannot be made.
pub async fn bind(path: &Path) -> Result<ApiSocket, SocketError> {
    ApiSocket::bind(path).await
}

/// Refuses all requests with this message.
pub async fn refuse(socket: ApiSocket, message: String) {
    let refuse = move |body: Body| async move {
        http::body::drain(body).await;
        ApiError::Unavailable(message)
    };
    let router = Router::new().fallback(refuse);
    http::connections::serve(socket, router, http::connections::Limits::default(), std::future::pending()).await;
}
