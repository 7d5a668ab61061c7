//! Tasks as their nodes report them.

use alloc::string::String;

use serde::{Deserialize, Serialize};

use crate::address::Addresses;
use crate::id::{RolloutDirection, ServiceId, TaskId};

/// One task as the node that runs it reports it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskReport {
    /// The id of the task.
    pub id: TaskId,
    /// The service.
    pub service: ServiceId,
    /// The number of its slot, from 1.
    pub slot: u32,
    /// The revision of the service's task spec that it runs.
    pub revision: u64,
    /// Its addresses; meaningful while it is not final.
    pub addresses: Addresses,
    /// How far it has come.
    pub state: TaskState,
    /// The direction of a rollout in which it has shown that its slot arrived: it has run for as long as that wants
    /// before the next slot may move. What it showed earlier does not count: it may have gone since and be on its way
    /// back.
    pub stable: Option<RolloutDirection>,
    /// The direction of a rollout in which it has run for the monitor time and the delay. Where one has, the next
    /// slots wait for the delay only; the rollout has ended when all have.
    pub proven: Option<RolloutDirection>,
    /// Whether its slot is pinned to this node though it has ended: only of services that are not rebalanced, and
    /// withdrawn once the slot is given to another node.
    pub held: bool,
    /// When it came into this state, in milliseconds since the Unix epoch by its node's clock.
    pub since_ms: u64,
    /// Why it failed, in words for operators; empty otherwise.
    pub error: String,
    /// The exit code, once it has exited.
    pub exit_code: Option<i32>,
}

/// A task that runs, as far as names are concerned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Running {
    /// The service.
    pub service: ServiceId,
    /// The slot.
    pub slot: u32,
    /// The task.
    pub id: TaskId,
    /// The addresses at which it answers.
    pub addresses: Addresses,
}

impl TaskReport {
    /// Returns `true` if its node goes on with its slot: it has not ended, or is followed by another there.
    pub fn pins_slot(&self) -> bool {
        !self.state.is_final() || self.held
    }
}

/// How far a task has come; it only moves forward, so states merge by `max`. Docker's words.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum TaskState {
    /// The node has accepted it and waits, for instance for a restart delay.
    Accepted,
    /// The image is fetched and unpacked.
    Preparing,
    /// The container is made and started.
    Starting,
    /// It runs.
    Running,
    /// It was asked to end and has not ended yet: it has left names and balancing.
    Stopping,
    /// It ended by itself with exit code 0.
    Complete,
    /// It ended with another exit code or a signal, or did not start.
    Failed,
    /// It was ended because the plan no longer wants it here.
    Shutdown,
}

impl TaskState {
    /// Returns `true` if nothing of it runs any more.
    pub fn is_final(self) -> bool {
        matches!(self, Self::Complete | Self::Failed | Self::Shutdown)
    }
}

/// A task whose slot is pinned to its node, if its service or node says so.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PinnedTask {
    /// The service.
    pub service: ServiceId,
    /// The slot.
    pub slot: u32,
    /// The state of the task.
    pub state: TaskState,
    /// When it came into this state, in milliseconds since the Unix epoch by its node's clock.
    pub since_ms: u64,
}

pub(super) fn running(task: &TaskReport) -> Option<Running> {
    let TaskReport { id, service, slot, addresses, state, .. } = *task;
    (state == TaskState::Running).then_some(Running { service, slot, id, addresses })
}

pub(super) fn pinned_task(task: &TaskReport) -> Option<PinnedTask> {
    let TaskReport { service, slot, state, since_ms, .. } = *task;
    task.pins_slot().then_some(PinnedTask { service, slot, state, since_ms })
}
