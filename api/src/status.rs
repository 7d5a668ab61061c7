//! JSON bodies of the `/shoal/` endpoints, which have no equivalent in Docker.
//!
//! New fields may be added, but existing fields keep their names and meanings. Digests and fingerprints are
//! hexadecimal. "This node" always means the node that handles the request.

use std::net::SocketAddr;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use shoal_cluster::plan::placement::{Assignments, Inputs, Load};

use crate::problems::Problem;

/// The response to `GET /shoal/status`: the state of this node, and whether the cluster has converged.
///
/// `shoal upgrade` reads it from nodes of any release, so a new field needs a default.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Fingerprint of the cluster's CA, which identifies the cluster.
    pub shoal: String,
    /// Whether this node has settled and every member that is up last reported the same intent and plan digests.
    pub agreed: bool,
    /// The current problems, starting with the most urgent kind. Only releases before 0.5.0 omit this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problems: Option<Vec<Problem>>,
    /// Hints about settings that have no effect. They are no problems, because nothing fails.
    #[serde(default)]
    pub notes: Vec<String>,
    /// The problems and notes as text, for clients that do not know `problems`.
    #[serde(default)]
    pub warnings: Vec<String>,
    pub node: NodeStatus,
    /// Digest of this node's intent.
    pub intent: String,
    /// Digest of this node's plan.
    pub plan: String,
    /// All known members, including this node, sorted by name.
    pub members: Vec<MemberStatus>,
    /// Number of services.
    pub services: u64,
    /// Number of slots that should have a working task now. Slots that have done their work do not count.
    pub tasks_wanted: u64,
    /// Number of those slots that have a working task.
    pub tasks_running: u64,
    /// The names of the running services that have no health check, published port or route, so that nothing shows
    /// whether they work.
    #[serde(default)]
    pub unchecked: Vec<String>,
    /// The mounts that tie a service to a node and the change that frees it, by the name of the service. A single
    /// replica with only named volumes is not listed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ties: BTreeMap<String, String>,
    pub reserved: Reserved,
    #[serde(default)]
    pub upgrade: UpgradeStatus,
    /// The paths from this node to the members that are up. With `?paths=all`, a manager adds the other nodes' paths.
    #[serde(default)]
    pub paths: Vec<PathStatus>,
    #[serde(default)]
    pub relay: RelayStatus,
}

/// The path of the tunnel between two nodes. Only the names are present if no path works.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PathStatus {
    pub from: String,
    pub to: String,
    /// The destination of the packets, if the path is direct.
    pub address: Option<SocketAddr>,
    /// Name of the node that relays the packets, if the path is not direct.
    pub relay: Option<String>,
    pub round_trip_us: Option<u64>,
    /// Size of the largest task packet that travels without fragmentation.
    pub mtu: Option<u16>,
}

/// The traffic that this node has relayed between other nodes since the daemon started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelayStatus {
    pub forwarded_bytes: u64,
    /// Bytes that exceeded the limit.
    pub dropped_bytes: u64,
    /// The value of `--relay-limit`.
    pub limit_mbit: u32,
}

/// The progress of a cluster upgrade, in terms of the data formats that the nodes support.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeStatus {
    /// The active format, which nodes use for writing.
    pub in_force: u16,
    /// The newest format that all nodes can read. It is below the active format if a node is too old for that.
    pub possible: u16,
    /// The newest format that at least one node can read.
    pub newest: u16,
    /// Whether an operator prevents the active format from advancing.
    pub held: bool,
    /// The nodes that cannot read the newest format, sorted by name.
    pub behind: Vec<NodeBehind>,
    /// Services written by a newer release than this node runs. This node does not change their tasks.
    pub frozen: Vec<String>,
    /// Before format 19, the services that their host paths will then tie to a node, as in `db (/srv/db)`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub will_wait: Vec<String>,
}

/// A node whose release cannot read the newest format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeBehind {
    pub name: String,
    /// Version of the node's shoal binary.
    pub version: String,
    /// The newest format that the node can read.
    pub format: u16,
    pub up: bool,
}

/// The response header with which a node warns that its state may be out of date.
pub const WARNING_HEADER: &str = "shoal-warning";

/// The response to `POST /shoal/failover/now`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakenOver {
    /// The names of the nodes that count as off.
    pub nodes: Vec<String>,
    /// The fenced services, which still need a majority.
    pub fenced: Vec<String>,
}

/// The body of `/shoal/failover/delay`: how long a node must be down before its tasks are replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverDelay {
    pub seconds: u64,
}

/// The request body of `POST /shoal/upgrade`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldFormat {
    /// Whether to prevent the active format from advancing.
    pub hold: bool,
}

/// Resources reserved by services, as a percentage of the capacity of the nodes that accept tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reserved {
    pub cpu_percent: u64,
    pub memory_percent: u64,
}

impl Reserved {
    pub fn of(inputs: &Inputs, assignments: &Assignments) -> Self {
        let Load { cpu_percent, memory_percent } = Load::of(inputs, assignments);
        Self { cpu_percent, memory_percent }
    }

    /// Returns a warning if reservations are high enough to impair placement.
    pub fn warning(self) -> Option<String> {
        let Self { cpu_percent, memory_percent } = self;
        let max = Load::PERCENT_MAX;
        (cpu_percent.max(memory_percent) > max).then(|| {
            format!(
                "warning: {cpu_percent}% of cpu and {memory_percent}% of memory are reserved; above {max}%, a node \
                 failure moves many tasks and can leave some pending: add nodes or lower the reservations"
            )
        })
    }
}

/// The state of the node that handles the request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    pub id: String,
    pub name: String,
    /// `manager` or `worker`.
    pub role: String,
    /// Version of the node's shoal binary.
    pub version: String,
    /// Whether the node has caught up with the cluster, or timed out waiting, and now applies the plan.
    pub settled: bool,
    /// Start time of the daemon, in milliseconds since the Unix epoch.
    pub started_ms: u64,
    /// Resident memory in bytes. Absent if the operating system does not report it.
    pub rss_bytes: Option<u64>,
    /// Traffic since the daemon started.
    pub traffic: TrafficTotals,
    pub data_dir: String,
    /// The address at which other nodes reach this node, as `host:port`.
    pub advertised: String,
    /// DNS listen addresses in addition to the overlay address, each as `address:port`.
    pub dns: Vec<String>,
}

/// Byte counters for gossip, admission and image transfer, including TLS overhead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficTotals {
    /// Bytes written to sockets.
    pub sent_bytes: u64,
    /// Bytes read from sockets.
    pub received_bytes: u64,
}

/// A cluster member as seen by this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberStatus {
    pub id: String,
    pub name: String,
    /// `alive`, `suspect`, `down` or `left`.
    pub state: String,
    /// The member's SWIM incarnation number.
    pub incarnation: u64,
    /// `manager` or `worker`.
    pub role: String,
    /// The member's gossip address, as `address:port`.
    pub gossip: String,
    /// The member's IPv4 overlay block in CIDR notation, if it has been assigned.
    pub block_v4: Option<String>,
    /// The member's IPv6 overlay block in CIDR notation.
    pub block_v6: Option<String>,
    /// The digests that the member last reported. Absent for this node and for members that have not reported yet.
    pub said: Option<DigestReport>,
    /// How this node sends packets to the member: `channel` or `quic`. Absent if there is no tunnel.
    #[serde(default)]
    pub tunnel: Option<String>,
}

/// The digests that a member last reported.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DigestReport {
    /// Digest of the member's intent.
    pub intent: String,
    /// Digest of the member's plan.
    pub plan: String,
    /// Whether both digests equal this node's digests.
    pub agrees: bool,
    /// Number of intent writes that this node has and the member lacked at the time of the report.
    pub behind: u64,
    /// Age of the report.
    pub age_ms: u64,
}

/// The result of an accepted change. It extends Docker's response bodies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Stored {
    /// Warnings for the operator. The Docker CLI prints them.
    pub warnings: Option<Vec<String>>,
    /// Number of nodes known to have the change on disk, including this node.
    pub stored_on: usize,
}

impl Stored {
    /// Appends the warning, if there is one.
    pub fn and(mut self, warning: Option<String>) -> Self {
        if let Some(warning) = warning {
            self.warnings.get_or_insert_default().push(warning);
        }
        self
    }
}

/// The response to `POST /swarm/leave`. Docker sends no body.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Left {
    pub warnings: Vec<String>,
}

/// The response to `POST /services/create`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Created {
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(flatten)]
    pub stored: Stored,
}

/// An object with concurrent writes. It appears in `GET /shoal/conflicts` and in the `Conflict` field of an inspected
/// service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conflict {
    /// The object type, such as `service`, `node` or `port`. A type unknown to this node is shown as its number.
    pub kind: String,
    pub name: String,
    /// The concurrent writes, with the effective write first. The next write to the object resolves the conflict.
    pub versions: Vec<ConcurrentWrite>,
    /// Whether these writes are revoked, because their author had been demoted or removed without knowing it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub set_aside: bool,
}

/// One of several concurrent writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConcurrentWrite {
    /// ID of the node that made the write.
    pub author: String,
    /// Name of that node, if it is still known.
    pub author_name: Option<String>,
    /// Time of the write on the author's hybrid clock, in milliseconds since the Unix epoch.
    pub written_ms: u64,
    /// The written spec in Docker's format. Absent if the write removed the object or this node cannot decode it.
    pub spec: Option<Value>,
    /// Whether the write removed the object.
    pub removed: bool,
    /// For a port conflict, the service that claims the port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
}

/// The response to `GET /shoal/join`: the address and tokens needed to join the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Join {
    /// The address at which this node admits new nodes, as `host:port`. Any other running manager also works.
    pub seed: String,
    /// The join token for managers, if this node has it.
    pub manager: Option<String>,
    /// The join token for workers, if this node has it.
    pub worker: Option<String>,
    /// Advice for machines that cannot reach `seed` because it is a private address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

/// The request body of `POST /shoal/join`, which creates or rotates a join token.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NewToken {
    /// Whether the token is for managers instead of workers.
    pub manager: bool,
    /// Whether to revoke all existing tokens for the role.
    pub rotate: bool,
    /// Validity period of the token.
    pub valid_ms: Option<u64>,
    /// Maximum number of nodes that can join with the token.
    pub uses: Option<u32>,
}

impl Join {
    /// Returns the command that joins the cluster with this token.
    pub fn command(&self, token: &str) -> String {
        format!("shoal up --seed {} --token {token}", self.seed)
    }
}

/// The response to `GET /shoal/plan`: task placement after a list of hypothetical changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanAnswer {
    /// Digest of the resulting assignments.
    pub digest: String,
    /// All nodes, including the nodes that would join.
    pub nodes: Vec<NodePlan>,
    /// Number of slots that would move.
    pub moved: u64,
    /// The slots that would move, up to 10,000.
    pub moves: Vec<Moved>,
    /// The services that would lose or move a working task, starting with the worst outcome.
    #[serde(default)]
    pub impacts: Vec<crate::forecast::Impact>,
    /// Number of slots that would have no node.
    pub pending: u64,
    /// The resulting node of each slot, sorted by service and slot, up to 100,000.
    pub assignments: Vec<Assigned>,
    /// The resulting reservations.
    pub reserved: Reserved,
    /// Whether the real result can differ, because it depends on the order in which the moving tasks start.
    #[serde(default)]
    pub approximate: bool,
}

/// A slot and the node that would run it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assigned {
    /// `SERVICE.SLOT`.
    pub slot: String,
    /// Name of the node.
    pub node: String,
}

/// The load of one node before and after the changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodePlan {
    pub name: String,
    /// Number of slots before the changes.
    pub tasks: u64,
    /// Number of slots after the changes.
    pub then: u64,
}

/// A slot that would move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moved {
    /// `SERVICE.SLOT`.
    pub slot: String,
    /// The current node. Absent if the slot is pending.
    pub from: Option<String>,
    /// The new node. Absent if the slot would be pending.
    pub to: Option<String>,
    /// The reason for the new placement.
    pub why: String,
}

/// The response to `GET /shoal/why`: the reason for the placement of a slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WhyAnswer {
    /// Name of the service.
    pub service: String,
    pub slot: u32,
    /// The slot's node. Absent if the slot is pending.
    pub node: Option<String>,
    /// The reason why the slot is on that node or is pending.
    pub why: String,
    /// The nodes that the slot prefers but could not use, starting with its first choice.
    pub refused: Vec<String>,
    /// Why the slot's previous task was stopped. Absent if that task ended by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stopped: Option<String>,
    /// The last health probe of the slot's task, if it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<FailedProbe>,
    /// How to add a health check, if the service runs but nothing shows whether it works.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unchecked: Option<String>,
}

/// A failed run of a health check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedProbe {
    /// ID of the task.
    pub task: String,
    /// The task's health status: `starting`, `healthy` or `unhealthy`.
    pub status: String,
    /// The exit code, or -1 if the check timed out or could not start.
    pub exit_code: i32,
    /// The last lines of the output. Control characters are escaped, and long lines are shortened.
    pub output: Vec<String>,
}
