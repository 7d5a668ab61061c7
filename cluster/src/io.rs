//! What goes into the core and what comes out of it: plain values that can be compared, recorded and replayed.

mod command;
mod error;
mod trust;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use serde::{Deserialize, Serialize};

pub use command::{Command, NewObject, Receipt};
pub use error::CommandError;
pub use trust::{TrustCommand, TrustError};

use crate::address::Addresses;
use crate::id::{NodeId, ServiceId, TaskId};
use crate::intent::model::service::TaskSpec;
use crate::name::Name;
use crate::reports::condition::NodeCondition;
use crate::reports::task::TaskState;
use crate::reports::usage::Usage;

/// What happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// A message came from a peer whose identity the transport has proven; its bytes are hostile.
    Received {
        /// The peer.
        from: NodeId,
        /// Its bytes.
        message: Vec<u8>,
    },
    /// A connection to this peer has passed its hello.
    PeerConnected(NodeId),
    /// The last connection to this peer was closed or reset, or a redial was refused: evidence against it.
    PeerLost(NodeId),
    /// Something happened to a task of this node.
    Task(TaskEvent),
    /// The images that this node can run, complete: `reference@digest` for each name, `digest` for those without.
    Images(BTreeSet<String>),
    /// What this node's tasks use, complete. Each change is sent to all nodes: changes should be rare.
    Usage(BTreeMap<TaskId, Usage>),
    /// What is wrong with this node's host, complete. Each change is sent to all nodes, too.
    Conditions(Vec<NodeCondition>),
    /// A deadline passed (see [`crate::Cluster::poll_timeout`]); early or twice is harmless.
    Timeout,
}

/// What to do, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "plain values, moved once or twice; a box would show at every use")]
pub enum Action {
    /// Make this record durable before anything later leaves.
    Persist(Vec<u8>),
    /// Send these bytes to a peer, best effort: it may be lost, doubled or reordered.
    Send {
        /// The receiver.
        to: NodeId,
        /// The message, of at most [`crate::limits::MESSAGE_BYTES_MAX`] bytes.
        message: Vec<u8>,
    },
    /// Do something with a container of this node.
    Task(TaskCommand),
    /// Show this to operators.
    Notify(Event),
}

/// How long a replaced task runs on after DNS has stopped naming it: as long as clients may cache an answer (1 s), and
/// some time for the change to reach all nodes.
pub const DRAIN: Duration = Duration::from_millis(1_500);

/// An order of the agent to the executor. Idempotent: doing it twice is harmless.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "plain values, moved once or twice; a box would show at every use")]
pub enum TaskCommand {
    /// Fetch the image, create the container, connect it to its networks and start it; answer with [`TaskEvent`]s.
    Start(TaskOrder),
    /// Send the stop signal, and kill it after the grace period; answer with [`TaskEvent::Ended`].
    Stop(TaskId),
    /// The same after [`DRAIN`]: DNS no longer names it, but clients may have resolved it just before.
    Drain(TaskId),
    /// Remove what is left of an ended task, its logs included.
    Remove(TaskId),
}

/// All that is needed to run one task; kept with the container so that a restarted node knows its tasks again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskOrder {
    /// The task.
    pub id: TaskId,
    /// The service it belongs to.
    pub service: ServiceId,
    /// The service's name.
    pub service_name: Name,
    /// Which replica it is, from 1.
    pub slot: u32,
    /// Which revision of the service it runs.
    pub revision: u64,
    /// Its overlay addresses.
    pub addresses: Addresses,
    /// Whether it is of a fenced service, so that it must end soon after this node's daemon.
    #[serde(default)]
    pub fenced: bool,
    /// What to run.
    pub spec: TaskSpec,
}

/// Something that happened to a task of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskEvent {
    /// All containers that were found when the node started and whose end has not been reported, and the state of
    /// each: [`TaskState::Starting`] if its health check was never passed, [`TaskState::Stopping`] if it was asked to
    /// end, or [`TaskState::Running`]. The agent starts nothing before this event.
    Recovered(Vec<(TaskOrder, TaskState)>),
    /// The image is there and the container is being made.
    Starting(TaskId),
    /// The process runs and, if the task has a health check, is healthy.
    Running(TaskId),
    /// Its health check has failed too often: the executor ends it, which counts as a failure.
    Unhealthy(TaskId),
    /// No process of it runs any more.
    Ended {
        /// The task.
        id: TaskId,
        /// The exit code; absent if it never started or was ended by a signal.
        exit_code: Option<i32>,
        /// Why, in words for operators; empty after a plain exit.
        error: String,
    },
}

/// An event for operators: a log line and a counter each.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A node came up, or was seen for the first time.
    NodeUp(NodeId),
    /// A node missed probes.
    NodeSuspect(NodeId),
    /// A node was declared down.
    NodeDown(NodeId),
    /// A node left.
    NodeLeft(NodeId),
    /// Another node was removed; or it has left for good, if it did so itself.
    NodeRemoved {
        /// The node.
        node: NodeId,
        /// Who removed it.
        by: NodeId,
    },
    /// This node was removed by that one.
    Removed(NodeId),
    /// A node that was a manager is none any more.
    Revoked(NodeId),
    /// Writes of a node that is no manager any more came too late to count.
    WritesRevoked(NodeId),
    /// Every node shows a certificate by the new root, and those before it are trusted no longer.
    RootRotated,
    /// This node was suspected and has refuted with this incarnation.
    Refuted(u64),
    /// A peer's message was dropped, with the reason.
    MessageDropped {
        /// The sender.
        from: NodeId,
        /// Why it was dropped.
        reason: &'static str,
    },
    /// The clock of the author of a write is far ahead of this node's: one of the two is wrong. Reported once a minute
    /// at most.
    ClockAhead {
        /// The author.
        node: NodeId,
        /// By how much, in milliseconds.
        ahead_ms: u64,
    },
    /// This node's IPv4 block went to another node that claimed it too; it takes another.
    BlockLost {
        /// The node that holds it now.
        to: NodeId,
    },
    /// A task failed; the next start in its slot waits this long, in milliseconds.
    TaskFailed {
        /// The task.
        id: TaskId,
        /// The delay; absent if the task is not restarted.
        retry_ms: Option<u64>,
    },
    /// This node has caught up with the others, or given up waiting, and starts to act on the plan.
    Settled,
    /// Every member can read this format, and it is in force from now on: no node can go back to an earlier release.
    FormatRaised(u16),
}
