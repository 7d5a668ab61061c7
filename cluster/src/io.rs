//! The inputs and outputs of the core. They are plain values that can be compared, recorded and replayed.

mod backups;
mod certificates;
mod command;
mod error;
mod monitoring;
mod trust;
mod versions;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;
use core::time::Duration;

use serde::{Deserialize, Serialize};

pub use backups::BackupCommand;
pub use certificates::CertificateCommand;
pub use command::{Command, NewObject, Receipt};
pub use error::CommandError;
pub use monitoring::{MonitoringCommand, NewReceiver};
pub use trust::{TrustCommand, TrustError};
pub use versions::VersionError;

use crate::address::Addresses;
use crate::id::{NodeId, ServiceId, TaskId};
use crate::intent::model::service::TaskSpec;
use crate::intent::model::service::container::VolumeName;
use crate::knowledge::ClockCheck;
use crate::name::Name;
use crate::reports::condition::NodeCondition;
use crate::reports::containers::ContainerRequest;
use crate::reports::host_paths::{PathFinding, PathKey};
use crate::reports::listening::Listeners;
use crate::reports::origin::Origin;
use crate::reports::plugins::PluginStates;
use crate::reports::symptoms::Symptoms;
use crate::reports::task::{End, TaskState};
use crate::reports::usage::Usage;

/// An event that the caller passes to the core.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// A message has arrived. The transport has authenticated the peer, but the bytes are untrusted.
    Received { from: NodeId, message: Vec<u8> },
    /// A connection to this peer has completed its handshake.
    PeerConnected(NodeId),
    /// The last connection to this peer was closed or reset, or a redial was refused. The peer may have failed.
    PeerLost(NodeId),
    /// All peers whose tunnel and kernel have both stopped answering. See [`crate::membership::host_check`].
    SilentHosts(BTreeSet<NodeId>),
    /// Whether the network link with this node's advertised address is down.
    LinkDown(bool),
    /// The result of comparing this node's wall clock with other nodes.
    ClockCheck(ClockCheck),
    /// The state of a task on this node has changed.
    Task(TaskEvent),
    /// All images on this node: `reference@digest` for each name, and only `digest` for an image without a name.
    Images(BTreeSet<String>),
    /// The resource usage of all tasks on this node. Each change is sent to all nodes, so changes should be rare.
    Usage(BTreeMap<TaskId, Usage>),
    /// All current problems with this node's host. Each change is sent to all nodes.
    Conditions(Vec<NodeCondition>),
    /// All failures that only this node can observe. Each change is sent to all nodes.
    Symptoms(Symptoms),
    /// The ports on which the tasks of this node listen. Each change is sent to all nodes.
    Listening(BTreeMap<TaskId, Listeners>),
    /// The global addresses of this node's host. Each change is sent to all nodes.
    HostAddresses(Vec<IpAddr>),
    /// All volume plugins on this node's host. Each change is sent to all nodes.
    Plugins(PluginStates),
    /// All anonymous volumes of slots on this node whose contents differ from their image, even if no task uses them.
    /// The first such input must precede [`TaskEvent::Recovered`], and a change must precede [`TaskEvent::Ended`].
    ChangedVolumes(BTreeSet<VolumeName>),
    /// What this node has at each path in [`HomeChoices::checks`](crate::plan::host_paths::HomeChoices::checks).
    HostPaths(BTreeMap<PathKey, PathFinding>),
    /// All standalone containers of this node that are on cluster networks. Each change is sent to all nodes.
    Containers(Vec<ContainerRequest>),
    /// The deadline from [`crate::Cluster::poll_timeout`] has passed. An early or repeated timeout is harmless.
    Timeout,
}

/// An action for the caller to carry out, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(
    clippy::large_enum_variant,
    reason = "the values are moved only once or twice, and a box would clutter every use"
)]
pub enum Action {
    /// Write this record to disk before any later action takes effect.
    Persist(Vec<u8>),
    /// Send a message to a peer. It may be lost, duplicated or reordered.
    Send {
        to: NodeId,
        /// At most [`crate::limits::MESSAGE_BYTES_MAX`] bytes.
        message: Vec<u8>,
    },
    /// Start, stop or remove a container on this node.
    Task(TaskCommand),
    /// Report this event to operators.
    Notify(Event),
}

/// How long a replaced task keeps running after it was removed from DNS, unless its service sets another delay.
///
/// This covers the TTL of DNS responses (1 s) and the time that the change needs to reach all nodes.
pub const DRAIN: Duration = Duration::from_millis(1_500);

/// A command from the agent to the executor. All commands are idempotent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskCommand {
    /// Pull the image, create the container, connect it to its networks and start it. Report progress with
    /// [`TaskEvent`]s.
    Start(TaskOrder),
    /// Only fetch the image and wait for the secrets and configs. Respond with [`TaskEvent::Prepared`] or
    /// [`TaskEvent::StartFailed`]. The task is never started.
    Prepare(TaskOrder),
    /// Send the stop signal and kill the task after the grace period. Respond with [`TaskEvent::Ended`].
    Stop(TaskId),
    /// Like `Stop`, but wait for the stop delay first (by default [`DRAIN`]), because clients may still use the task.
    Drain(TaskId),
    /// Remove everything that is left of an exited task, including its logs.
    Remove(TaskId),
}

/// Everything that is needed to run a task. It is stored with the container, so that a restarted node can recover the
/// task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskOrder {
    pub id: TaskId,
    pub service: ServiceId,
    pub service_name: Name,
    /// The replica number, starting at 1.
    pub slot: u32,
    /// The revision of the task spec.
    pub revision: u64,
    /// The task's overlay addresses.
    pub addresses: Addresses,
    /// Whether the task must stop soon after this node's daemon does, because it is fenced or writes to a share.
    #[serde(default)]
    pub fenced: bool,
    /// The generic resources that the task was given.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub resources: crate::intent::model::service::generic::Supplies,
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub origin: Option<Origin>,
    pub spec: TaskSpec,
}

/// A change in the state of a task on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskEvent {
    /// The tasks that had finished before this daemon started, oldest first. They are only listed in the history of
    /// their slots, and do not count as attempts. This event precedes [`Self::Recovered`].
    History(Vec<(TaskOrder, TaskOutcome)>),
    /// The tasks in the following [`Self::Recovered`] that exited while the daemon was down. Each of them gets an
    /// [`Self::Ended`] as soon as its network link and mounts are released.
    AlreadyExited(Vec<TaskId>),
    /// The executor is about to stop all tasks, because the node shuts down. The tasks leave load balancing, and their
    /// exits count neither as failures nor as completions.
    ShuttingDown,
    /// The containers that were found at startup and whose exit has not been reported yet. The agent starts no task
    /// before this event.
    ///
    /// The state is [`TaskState::Starting`] if the health check has never passed, [`TaskState::Stopping`] if the task
    /// was asked to stop, and [`TaskState::Running`] otherwise.
    Recovered(Vec<(TaskOrder, TaskState)>),
    /// A [`TaskCommand::Prepare`] has succeeded. No other event about the task follows.
    Prepared(TaskId),
    /// The image is available and the container is being created.
    Starting(TaskId),
    /// The task mounts an anonymous volume of its slot, which only the executor can know for an image's `VOLUME`.
    HasAnonymousVolume(TaskId),
    /// A task is about to start with a home's path on another file system than the recorded one, or without a record.
    FoundFileSystem { home: VolumeName, id: u64 },
    /// The process is running, and it is healthy if the task has a health check.
    Running(TaskId),
    /// The health check has failed too often. The executor stops the task, which is treated as a failure.
    Unhealthy(TaskId),
    /// Like [`Self::Unhealthy`], but the task has data and has never been healthy, so the executor keeps it running.
    /// [`Self::Running`] follows if the check passes later.
    Overdue(TaskId),
    /// The task has failed before its process started. No other event about the task follows.
    StartFailed {
        id: TaskId,
        /// Docker's code for the failure, 125 to 127, if the container runtime reported it.
        exit_code: Option<i32>,
        /// An error message for operators.
        error: String,
    },
    /// All processes of the task have exited.
    Ended {
        id: TaskId,
        /// `None` if the task never started or was killed by a signal.
        exit_code: Option<i32>,
        /// An error message for operators. It is empty after a normal exit.
        error: String,
    },
}

/// How and when a task finished. It is stored with the container, so that a restarted node can list the task again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskOutcome {
    /// A final state.
    pub state: TaskState,
    /// The time of the exit, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    pub exit_code: Option<i32>,
    pub error: String,
    /// `None` if the outcome was stored before format 18.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub end: Option<End>,
}

/// An event for operators. Each event has a log line and a counter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A node came up or was seen for the first time.
    NodeUp(NodeId),
    /// A node has missed probes.
    NodeSuspect(NodeId),
    NodeDown(NodeId),
    NodeLeft(NodeId),
    /// Another node was removed. If `by` is that node itself, it has left permanently.
    NodeRemoved {
        node: NodeId,
        by: NodeId,
    },
    /// This node was removed by the given node.
    Removed(NodeId),
    /// A node is no longer a manager.
    Revoked(NodeId),
    /// Writes by this former manager were discarded, because its revocation did not include them.
    WritesRevoked(NodeId),
    /// All nodes have certificates from the new root, and the earlier roots are no longer trusted.
    RootRotated,
    /// This node was suspected and has refuted the suspicion with this incarnation.
    Refuted(u64),
    MessageDropped {
        from: NodeId,
        reason: &'static str,
    },
    /// The clock of a write's author is far ahead of this node's clock, so one of them is wrong. This is reported at
    /// most once a minute.
    ClockAhead {
        node: NodeId,
        ahead_ms: u64,
    },
    /// Another node has claimed the same IPv4 block and won it. This node claims a different block.
    BlockLost {
        /// The node that now holds the block.
        to: NodeId,
    },
    TaskFailed {
        id: TaskId,
        /// The delay before the next task starts in the slot, or `None` if the task is not restarted.
        retry_ms: Option<u64>,
    },
    /// This node has started a run of a scheduled job, after this many ticks that did not start in time.
    RunStarted {
        service: ServiceId,
        missed: u32,
    },
    /// This node has skipped ticks of a scheduled job, because the previous run has not ended.
    TicksSkipped {
        service: ServiceId,
        count: u32,
    },
    /// This node has caught up with the cluster or has stopped waiting, and now acts on the plan.
    Settled,
    /// This format is now active, because all members support it. No node can be downgraded to an earlier release.
    FormatRaised(u16),
}
