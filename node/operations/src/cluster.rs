//! Reads the state of the cluster, changes it with commands, and reaches the tasks of all nodes.

pub mod preview;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use shoal_cluster::intent::model::deployment::Deployment;
use shoal_cluster::intent::trust::keyring::Wrapped;
use shoal_cluster::membership::member::Role;
use shoal_cluster::name::Name;
use shoal_cluster::reports::standing::Standing;
use shoal_cluster::signer::Signer;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{Command, CommandError, NodeId, TrustCommand, Views};
use shoal_engine::driver::commands::{self, Applied, ApplyError, CommandRequest, CopyRequest};
use shoal_engine::tasks::TaskRouter;
use shoal_mesh::identity::{Secret, Token, fingerprint};
use tokio::sync::{mpsc, watch};

use crate::access::Permissions;
use crate::cluster::preview::StateCopy;
use crate::membership::MembershipState;

tokio::task_local! {
    /// The user whose request the current task handles.
    static USER: String;
    /// The deployment to which that request belongs.
    static DEPLOYMENT: Deployment;
}

/// This node's access to its cluster. Cheap to clone.
#[derive(Clone)]
pub struct ClusterAccess {
    pub views: watch::Receiver<Arc<Views>>,
    /// Sends commands to the core.
    pub commands: mpsc::Sender<CommandRequest>,
    /// Asks the core for a copy of its state.
    pub copy_requests: mpsc::Sender<CopyRequest>,
    /// The copy that receives all commands instead of the core. See [`Self::open_preview`].
    pub preview: Option<Arc<StateCopy>>,
    pub about: Arc<NodeInfo>,
    /// Whether the node is a cluster member, is locked, or waits to create or join a cluster.
    pub membership: MembershipState,
    /// Reaches tasks and volumes on any node.
    pub task_router: TaskRouter,
}

/// Facts about the node that do not change while it runs, and accessors for its counters.
pub struct NodeInfo {
    pub id: NodeId,
    pub name: Name,
    /// Warnings about misspelt variables in the daemon's environment.
    pub misspelt_variables: Vec<String>,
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
    /// Decrypts configs and the keys that managers share.
    pub vault: Arc<dyn Signer>,
    pub stalled_disks: shoal_engine::driver::stalls::StalledDisks,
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

impl ClusterAccess {
    /// Returns warnings about variables and labels that have no effect. Only a manager shows the labels.
    pub fn ignored_settings(&self) -> Vec<String> {
        let mut warnings = self.about.misspelt_variables.clone();
        if self.role() == Role::Manager {
            warnings.extend(shoal_api::labels::of_cluster(&self.views()));
        }
        warnings
    }

    /// Returns a snapshot of the current views.
    pub fn views(&self) -> Arc<Views> {
        Arc::clone(&self.views.borrow())
    }

    /// Returns a warning if this node's state may be out of date.
    pub fn staleness(&self) -> Option<String> {
        let views = self.views();
        let is_starting = !views.settled && views.listed().nth(1).is_some();
        commands::out_of_date(if is_starting { Standing::Unsynced } else { views.standing })
    }

    /// Returns `true` if this node was removed from its cluster.
    pub fn is_removed(&self) -> bool {
        self.views.borrow().removed.contains_key(&self.about.id)
    }

    /// Returns `true` if this node has not joined a cluster yet or is locked.
    pub fn is_waiting(&self) -> bool {
        !matches!(self.membership, MembershipState::Member(_))
    }

    /// Returns `true` if this node is waiting for its unlock key.
    pub fn is_locked(&self) -> bool {
        matches!(self.membership, MembershipState::Locked(_))
    }

    /// Returns this node's current role. A node that is not an active member counts as a worker.
    pub fn role(&self) -> Role {
        if self.is_waiting() {
            return Role::Worker;
        }
        self.views.borrow().member(&self.about.id).map_or(Role::Worker, |own| own.meta.role)
    }

    /// Decrypts a value that managers share, if this node has the key.
    pub fn unwrap(&self, views: &Views, wrapped: &Wrapped) -> Option<Plain> {
        views.encrypted.unwrap(wrapped, &self.about.id, &*self.about.vault)
    }

    /// Applies a change to roles, certificates or tokens.
    pub async fn trust(&self, command: TrustCommand) -> Result<Applied, ApplyError> {
        self.apply(Command::Trust(command)).await
    }

    /// Returns an error if this node is a worker.
    pub fn check_manager(&self) -> Result<(), ApplyError> {
        match self.role() {
            Role::Manager => Ok(()),
            Role::Worker => Err(CommandError::NotManager.into()),
        }
    }

    /// Sends a command to the core and waits until the change is on this node's disk. If another node is up, this also
    /// waits briefly for that node to confirm its copy.
    pub async fn apply(&self, command: Command) -> Result<Applied, ApplyError> {
        let command = match DEPLOYMENT.try_with(Deployment::clone) {
            Ok(deployment) => Command::InDeployment { deployment, command: Box::new(command) },
            Err(_) => command,
        };
        Permissions::current().check_command(&self.views(), &command)?;

        let command = match current_user() {
            Some(user) => Command::ByUser { user, command: Box::new(command) },
            None => command,
        };
        match &self.preview {
            Some(copy) => copy.apply(command).await,
            None => commands::apply(&self.commands, command).await,
        }
    }

    /// Returns the current root certificate in DER format.
    pub fn root_certificate<'a>(&'a self, views: &'a Views) -> &'a [u8] {
        views.trust.root().map_or(&self.about.first_root, |root| &root.certificate)
    }

    /// Returns the join tokens that this node has. A worker has none, and only administrators get them.
    pub fn tokens(&self) -> Tokens {
        if self.role() == Role::Worker || !Permissions::current().is_admin() {
            return Tokens::default();
        }

        let views = self.views();
        Tokens { manager: self.join_token(&views, true), worker: self.join_token(&views, false) }
    }

    fn join_token(&self, views: &Views, is_for_managers: bool) -> Option<String> {
        let secret = views.trust.token(is_for_managers)?.secret.as_ref()?;
        Some(self.token(self.unwrap(views, secret)?.0.try_into().ok()?))
    }

    /// Formats the join token for a secret.
    pub fn token(&self, secret: [u8; 16]) -> String {
        let fingerprint = fingerprint(&self.root_certificate(&self.views()).into());
        Token { fingerprint, secret: Secret::from(secret) }.to_string()
    }
}

impl fmt::Debug for NodeInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeInfo").field("id", &self.id).field("name", &self.name).finish_non_exhaustive()
    }
}

/// Returns the user whose request is being handled, if that request is recorded.
pub fn current_user() -> Option<String> {
    USER.try_with(String::clone).ok()
}

/// Runs `work`, and attributes the commands that it applies to `user`.
pub async fn as_user<F: Future>(user: String, work: F) -> F::Output {
    USER.scope(user, work).await
}

/// Runs `work`, and records the commands that it applies as a part of `deployment`.
pub async fn in_deployment<F: Future>(deployment: Deployment, work: F) -> F::Output {
    DEPLOYMENT.scope(deployment, work).await
}
