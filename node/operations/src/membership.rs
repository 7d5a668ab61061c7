//! A node's membership state, and the requests with which clients ask the daemon to change it.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use shoal_cluster::address::Pool;
use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::verbatim::Verbatim;
use shoal_cluster::name::Name;
use shoal_cluster::{NodeId, TrustCommand};
use shoal_mesh::identity::Token;
use shoal_mesh::identity::locked::UnlockKey;
use tokio::sync::{mpsc, oneshot};

/// A node's membership state, with the channel for requests that change it.
#[derive(Clone, Debug)]
pub enum MembershipState {
    /// The node waits for a request to create or join a cluster.
    Waits(mpsc::Sender<JoinRequest>),
    /// The node is a manager that waits for its unlock key.
    Locked(mpsc::Sender<Unlock>),
    /// The node is a member. A message asks it to leave permanently, and the reply arrives once it has left.
    Member(mpsc::Sender<oneshot::Sender<()>>),
}

/// A request to create or join a cluster.
#[derive(Debug)]
pub struct JoinRequest {
    /// The seed addresses and the join token, or `None` to create a cluster.
    pub join: Option<(Vec<String>, Token)>,
    /// Overrides the node name that the daemon was started with.
    pub name: Option<Name>,
    pub endpoints: Endpoints,
    /// The node's initial availability.
    pub availability: Availability,
    /// For a new cluster, overrides the address pool that the daemon was started with.
    pub pool: Option<Pool>,
    /// The settings of a new cluster.
    pub settings: Verbatim,
    /// Non-default settings for a new cluster's root certificate, certificate lifetime and autolock.
    pub trust: Vec<TrustCommand>,
    /// Receives the node's ID once the node is active, or an error message.
    pub answer: oneshot::Sender<Result<NodeId, String>>,
}

/// The addresses that a node was given when it created or joined its cluster.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Endpoints {
    /// An additional address on which a manager admits nodes.
    pub listen: Option<SocketAddr>,
    /// The address at which other nodes reach this node.
    pub advertise: Option<IpAddr>,
    /// The address at which other nodes reach this node's tunnel.
    pub data_path: Option<IpAddr>,
}

/// A request to a locked node.
#[derive(Debug)]
pub struct Unlock {
    /// The unlock key, or `None` to leave the cluster without unlocking.
    pub key: Option<UnlockKey>,
    /// Receives the result once the node has handled the request.
    pub answer: oneshot::Sender<Result<(), String>>,
}
