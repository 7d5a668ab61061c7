//! The observed state of tasks.

use alloc::string::String;

use serde::{Deserialize, Serialize};

use super::origin::Origin;
use super::stop::StopReason;
use crate::address::Addresses;
use crate::id::{RolloutDirection, ServiceId, TaskId};
use crate::wire::extension::{Extensible, Field, extension_field};

/// A task as reported by the node that runs it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskReport {
    pub id: TaskId,
    pub service: ServiceId,
    /// The slot number, starting at 1.
    pub slot: u32,
    /// The revision of the task spec.
    pub revision: u64,
    /// The task's addresses. They are valid only until its state is final.
    pub addresses: Addresses,
    pub state: TaskState,
    /// The rollout direction in which this task has run long enough for the next slot to be updated.
    ///
    /// Stability in another direction does not apply, because the slot may have been updated since and now be rolling
    /// back.
    pub stable: Option<RolloutDirection>,
    /// The rollout direction in which this task has run for the monitor period and the delay.
    ///
    /// Once one task has done so, later slots wait only for the delay. The rollout is complete when all tasks have.
    pub proven: Option<RolloutDirection>,
    /// Whether the slot stays pinned to this node although the task has exited.
    ///
    /// It is cleared when the slot has moved to another node.
    pub held: bool,
    /// The time of the last state change, in milliseconds since the Unix epoch on the node's clock.
    pub since_ms: u64,
    /// The error message for operators if the task has failed, is overdue or a stopped server, or was stopped
    /// unexpectedly.
    pub error: String,
    pub exit_code: Option<i32>,
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub origin: Option<Origin>,
    /// How the task ended. It is missing if the task ended before format 18, so read it with [`Self::end`].
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub reported_end: Option<End>,
    /// Whether the task replaces a task on a node that has only just gone silent, and gives way if that node returns.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub is_stand_in: bool,
    /// Why the task was asked to stop. It is missing before format 19, and for a task that an earlier daemon finished.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub stop_reason: Option<StopReason>,
}

impl Extensible for TaskReport {
    const EXTENSIONS: &'static [Field<Self>] = &[
        extension_field!(1, since 17, origin),
        extension_field!(2, since 18, reported_end),
        extension_field!(3, since 18, is_stand_in),
        extension_field!(4, since 19, stop_reason),
    ];
}

/// Docker's error message for a task that failed its health check.
pub const UNHEALTHY: &str = "task: unhealthy container";

/// The error of a task that was running when its machine stopped.
pub const INTERRUPTED: &str = "task: interrupted: its node lost power or rebooted, or its shim was killed";

/// How a task ended. Its [`TaskState`] says whether that was a success, a failure or a requested stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum End {
    /// The task's process has never run.
    NeverStarted,
    /// The process has exited or was killed, with any exit code.
    Exited,
    /// The process has exited with code 0, although it should have kept running.
    ServerStopped,
    /// The node has stopped the task because it did not work, for example after failed health checks.
    Unhealthy,
    /// The process has run, but its exit was not observed, for example because of a power cut.
    Interrupted,
}

impl End {
    /// Derives the end of a task that was reported or stored before format 18. No other code may guess an end.
    pub fn before_format_18(is_complete: bool, exit_code: Option<i32>, error: &str) -> Self {
        match exit_code {
            _ if is_complete && error.is_empty() => Self::Exited,
            _ if is_complete => Self::ServerStopped,
            _ if error.starts_with(UNHEALTHY) => Self::Unhealthy,
            _ if error.starts_with(INTERRUPTED) => Self::Interrupted,
            None => Self::NeverStarted,
            // Runtimes use these codes for a container that cannot start, but a process can exit with them too.
            Some(125..=127) if !error.starts_with("task: ") => Self::NeverStarted,
            Some(_) => Self::Exited,
        }
    }
}

/// The details of a running task that DNS needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Running {
    pub service: ServiceId,
    pub slot: u32,
    pub id: TaskId,
    pub revision: u64,
    pub addresses: Addresses,
}

impl TaskReport {
    /// Returns how the task ended, or `None` if it has not ended.
    pub fn end(&self) -> Option<End> {
        let derive = || End::before_format_18(self.state == TaskState::Complete, self.exit_code, &self.error);
        self.state.is_final().then(|| self.reported_end.unwrap_or_else(derive))
    }

    /// Returns `true` if the task's process may have started, so that it may have written data.
    pub fn may_have_run(&self) -> bool {
        self.state >= TaskState::Starting && self.end() != Some(End::NeverStarted)
    }

    /// Returns `true` if the task has never been healthy and has failed its health check too often, but keeps running
    /// because it has data. No other task has an error while it starts.
    pub fn is_overdue(&self) -> bool {
        self.state == TaskState::Starting && !self.error.is_empty()
    }

    /// Returns `true` if the task has exited with code 0, although it should have kept running.
    pub fn is_stopped_server(&self) -> bool {
        self.end() == Some(End::ServerStopped)
    }

    /// Returns the task's state, but [`TaskState::Failed`] for a stopped server.
    pub fn outcome(&self) -> TaskState {
        if self.is_stopped_server() { TaskState::Failed } else { self.state }
    }

    /// Returns `true` if the node keeps the slot, because the task has not exited or its successor has yet to start.
    pub fn pins_slot(&self) -> bool {
        self.occupies_slot() || self.held
    }

    /// Returns `true` if the task has not exited, unless it is stopping with an error. A node gives up a slot in that
    /// way when it has lost the task's generic resources.
    pub(crate) fn occupies_slot(&self) -> bool {
        self.state < TaskState::Stopping || (self.state == TaskState::Stopping && self.error.is_empty())
    }
}

/// The state of a task, in Docker's terms. It only moves forward, so states are merged with `max`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum TaskState {
    /// The node has accepted the task and is waiting, for example for a restart delay.
    Accepted,
    /// The image is being pulled and unpacked.
    Preparing,
    /// The container is being created and started.
    Starting,
    Running,
    /// The task was asked to stop and has not exited yet. DNS and load balancing no longer include it.
    Stopping,
    /// The task exited by itself with code 0.
    Complete,
    /// The task failed to start, exited with another code, or was killed by a signal.
    Failed,
    /// The task was stopped because the plan no longer wants it on this node.
    Shutdown,
}

impl TaskState {
    /// Returns `true` if these tasks of a service are finished: none is active, and one has exited with code 0.
    pub fn have_completed(states: &[Self]) -> bool {
        states.contains(&Self::Complete) && states.iter().all(|state| state.is_final())
    }

    /// Returns `true` if no process of the task is running any longer.
    pub fn is_final(self) -> bool {
        matches!(self, Self::Complete | Self::Failed | Self::Shutdown)
    }
}

/// A task that pins its slot to its node, if the service or the node calls for pinning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PinnedTask {
    pub service: ServiceId,
    pub slot: u32,
    pub state: TaskState,
    /// The time of the last state change, in milliseconds since the Unix epoch on the node's clock.
    pub since_ms: u64,
    /// See [`TaskReport::is_stand_in`].
    pub is_stand_in: bool,
}

pub(super) fn running(task: &TaskReport) -> Option<Running> {
    let TaskReport { id, service, slot, revision, addresses, state, .. } = *task;
    (state == TaskState::Running).then_some(Running { service, slot, id, revision, addresses })
}

pub(super) fn pinned_task(task: &TaskReport) -> Option<PinnedTask> {
    let TaskReport { service, slot, state, since_ms, is_stand_in, .. } = *task;
    task.pins_slot().then_some(PinnedTask { service, slot, state, since_ms, is_stand_in })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ends_of_earlier_releases_are_derived() {
        for (is_complete, exit_code, error, end) in [
            (true, Some(0), "", End::Exited),
            (true, Some(0), "task: exited with code 0, but a server must keep running", End::ServerStopped),
            (false, Some(127), "task: non-zero exit (127)", End::Exited),
            (false, Some(127), "exec: no such file or directory", End::NeverStarted),
            (false, None, "no such image", End::NeverStarted),
            (false, Some(127), UNHEALTHY, End::Unhealthy),
            (false, None, INTERRUPTED, End::Interrupted),
        ] {
            assert_eq!(End::before_format_18(is_complete, exit_code, error), end, "{error}");
        }
    }
}
