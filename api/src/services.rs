//! Types and texts for services and their secrets, which Docker's models do not have.

use serde::{Deserialize, Serialize};
pub use shoal_cluster::intent::model::deployment::STACK_LABEL;

/// The label on log lines that shoal itself inserts into a task's log stream.
pub const NOTE_LABEL: &str = "shoal.note";

/// The header of a log response that confirms the parameters `grep` and `task`. The client of 0.5.0 requires it.
pub const LOG_FILTERS_HEADER: &str = "shoal-log-filters";

/// The header of a request whose image name is looked up at its registry only if no node has the image.
pub const NO_RESOLVE_IMAGE_HEADER: &str = "shoal-no-resolve-image";

/// The request header of a client that writes the addresses of ports. Its ports without one are meant to be public.
pub const PORT_ADDRESSES_HEADER: &str = "shoal-port-addresses";

/// The maximum number of lines before and after a match in a log.
pub const LOG_CONTEXT_MAX: u32 = 100;

/// The container label that names an AppArmor profile. Swarm can only turn its default profile on or off.
pub const APPARMOR: &str = "shoal.apparmor";

/// The container label that selects the user namespace: `private` creates one, and `host` uses the host's.
pub const USERNS: &str = "shoal.userns";

/// The container label that makes tasks privileged if it is `on`.
pub const PRIVILEGED: &str = shoal_cluster::intent::model::service::host_access::PRIVILEGED_LABEL;

/// The container label that puts tasks in the host's PID namespace if it is `host`.
pub const PID: &str = shoal_cluster::intent::model::service::host_access::PID_LABEL;

/// The container label with a comma-separated list of devices, each as `HOST[:CONTAINER[:ACCESS]]` or a CDI name.
pub const DEVICES: &str = shoal_cluster::intent::model::service::devices::DEVICES_LABEL;

/// The words in a task's error that mean that its restart policy allows no further attempt.
pub const GIVEN_UP: &str = "given up after";

/// The label of an ended task that says how it ended, as a [`shoal_cluster::reports::task::End`].
pub const END_LABEL: &str = "shoal.task.end";

/// The label of a task that says why it was stopped, as a [`shoal_cluster::reports::stop::StopReason`].
pub const STOP_LABEL: &str = "shoal.task.stop";

/// The label of a pending task that has the [`PendingCode`] of its error.
pub const PENDING_LABEL: &str = "shoal.task.pending";

/// The error of a task whose node cannot be reached.
pub const NODE_DOWN: &str = "its node is down";

/// The label of a task that has its [`TaskCondition`].
pub const CONDITION_LABEL: &str = "shoal.task.condition";

/// A fact that decides whether a client keeps waiting for a task, and that Docker's task states cannot express.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TaskCondition {
    /// The task has not ended, but its node cannot report a change.
    NodeDown,
    /// The restart policy allows no further task in the slot.
    GivenUp,
    /// The task has failed its health check since its start, but keeps running because it has data.
    Overdue,
}

/// The kind of reason why a slot has no task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PendingCode {
    /// No node could run the task, even if other tasks made room.
    NoSuitableNode,
    /// A node could run the task, but other tasks have reserved its resources.
    InsufficientResources,
    Volume,
    /// The slot has a node, which does not start the task yet.
    WaitsOnNode,
    /// The task would be a second writer of a host path, or would miss its data. Only an operator can end the wait.
    DataConflict,
    /// The restart delay has not expired, or the policy allows no further task.
    RestartPolicy,
}

/// The result of comparing the contents of a secret with the contents that a client sent.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Compared {
    pub equal: bool,
}

/// One entry in the history of a service.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServiceVersion {
    /// The version number, which a rollback accepts as its target.
    pub version: u64,
    /// Time of the last write to this version.
    pub written_at: String,
    /// Name of the node that wrote this version, or its ID if the node is no longer known.
    pub author: String,
    /// The user who wrote this version. Absent if the version was written before format 15.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    pub image: String,
    /// Number of replicas. Absent for global services.
    pub replicas: Option<u32>,
    /// The rollout state. For an earlier version, this is the state at the time it was replaced.
    pub state: String,
    /// The differences from the next older version in the list, such as `replicas 2 -> 3`.
    #[serde(default)]
    pub changes: Vec<String>,
    /// The secrets and configs whose contents in this version are gone, which prevents a rollback to it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<String>,
    /// The spec in Docker's format. Only present if the request has the parameter `specs`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spec: Option<serde_json::Value>,
}
