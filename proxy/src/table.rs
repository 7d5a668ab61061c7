//! The routing table, as the daemon passes it to the proxy.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::traffic::CanaryPeriod;

/// Everything that the proxy knows about the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Table {
    pub routes: Vec<Route>,
    /// The options of each service.
    pub options: BTreeMap<String, Options>,
    /// If this is set, the proxy does not terminate TLS but passes each connection on to one of these nodes.
    pub pass_on_to: Option<Vec<IpAddr>>,
    /// The address at which this node accepts connections that other nodes pass on.
    pub own_address: Option<IpAddr>,
    /// The addresses of the nodes that may pass connections on, and may therefore state a client's address.
    pub passing_nodes: BTreeSet<IpAddr>,
    /// The addresses of the nodes that are down, and of their tasks. Their connections are closed.
    pub unreachable: BTreeSet<IpAddr>,
    /// The addresses of the nodes whose health path fails, because they are drained or stopping.
    pub draining: BTreeSet<IpAddr>,
}

/// The options of all routes of one service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Options {
    pub logs_access: bool,
    pub compresses: bool,
    pub strips_prefix: bool,
    /// Whether each request gets a new connection to its task.
    pub closes_connections: bool,
    /// Whether a task that fails while the others succeed keeps its share of the requests.
    pub keeps_failing_tasks: bool,
    /// The networks that may name a client with the PROXY protocol.
    pub load_balancers: Vec<String>,
    /// The host to which requests for other hosts are redirected.
    pub main_host: Option<String>,
    /// The response headers. An empty value removes the header.
    pub headers: BTreeMap<String, String>,
    /// The bcrypt hash of each user, or `None` if no password is needed. An empty map admits nobody.
    pub users: Option<BTreeMap<String, String>>,
}

/// A host name and path prefix, and the tasks that serve it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// The host name in lower case. A wildcard such as `*.example.com` matches exactly one label.
    pub host: String,
    /// The path prefix without a trailing slash. It is empty for the whole host.
    pub path: String,
    /// The name under which requests are counted.
    pub service: String,
    pub tasks: Vec<Task>,
    /// The networks from which clients may connect, or `None` if all may.
    pub allowed: Option<Vec<String>>,
    /// The networks of the proxies whose `X-Forwarded-*` headers are kept.
    pub trusted_proxies: Vec<String>,
    /// Whether tasks on this node are preferred.
    pub prefers_local: bool,
    /// Whether all requests from one client address go to the same task.
    pub is_sticky: bool,
    /// The rollout whose canary is among the tasks.
    pub rollout: Option<CanaryPeriod>,
}

/// A task that is ready for requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    /// Tells the task from an earlier task with the same address.
    pub id: [u8; 16],
    /// The name for the log.
    pub name: String,
    pub address: SocketAddr,
    /// Whether the task expects HTTP/2 without TLS instead of HTTP/1.1.
    pub h2c: bool,
    /// Whether the task runs on this node.
    pub is_local: bool,
    /// The revision under which requests are counted.
    pub revision: Option<u64>,
    /// Whether the task is a canary. It is never ejected, because its verdict needs its errors.
    pub is_canary: bool,
}
