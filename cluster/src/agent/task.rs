//! The agent's record of one local task.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use super::Slot;
use super::ports::PortCheck;
use super::servers::ServerSigns;
use crate::clock::{Instant, Now};
use crate::id::RolloutDirection;
use crate::intent::model::service::container::VolumeName;
use crate::intent::model::service::generic::Supplies;
use crate::intent::model::service::writers::Storage;
use crate::intent::model::service::{ImageRef, RestartPolicy};
use crate::io::TaskOrder;
use crate::limits::ERROR_BYTES_MAX;
use crate::reports::task::{End, TaskReport, TaskState};

const OVERDUE: &str = "task: unhealthy since its start, but keeps running because it has data; if it needs longer to \
                       start, set the health check's start_period";
const STOPPED_OVERDUE: &str =
    "task: stopped before it had become healthy; if it needs longer to start, set the health check's start_period";

#[derive(Clone, Debug)]
pub(super) struct Task {
    /// The part of the task's state that other nodes see.
    pub(super) report: TaskReport,
    pub(super) restart: RestartPolicy,
    pub(super) image: ImageRef,
    /// Whether the task only fetches its image and files. See [`super::preparation`].
    pub(super) is_preparation: bool,
    /// The named volumes of this node that the task mounts.
    pub(super) volumes: Vec<VolumeName>,
    pub(super) written: Vec<Storage>,
    /// Whether the task mounts an anonymous volume of its slot, changed or not.
    pub(super) has_anonymous_volume: bool,
    /// Whether the task stops by itself when the daemon is silent.
    pub(super) has_lease: bool,
    /// Why the agent has stopped the task, if users would not expect the stop.
    pub(super) stop_reason: Option<&'static str>,
    /// The generic resources that the task holds until it has finished.
    pub(super) resources: Supplies,
    /// Increases with each task since the daemon started.
    pub(super) number: u64,
    /// The rollout that an exit of this task would count against, if any.
    pub(super) trial: Option<Trial>,
    /// Whether the slot stays pinned to this node when the task exits.
    pub(super) pinned: bool,
    /// Since when the decision has been [`super::handover::Decision::StopSoon`].
    pub(super) spare_since: Option<Instant>,
    pub(super) signs: ServerSigns,
    pub(super) ports: PortCheck,
    /// Since when the task has been running. `None` while an update waits for its ports.
    pub(super) running_since: Option<Instant>,
    /// Whether the task is being stopped because it is unhealthy. Its exit is then a failure, whatever its exit code.
    unhealthy: bool,
    /// Whether the task has been [overdue](super::overdue), and has not become healthy since.
    was_overdue: bool,
    /// Since when an update has been waiting for this overdue task to become healthy.
    pub(super) spared_since: Option<Instant>,
}

/// Marks a task of a rollout's target revision that is still being monitored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Trial {
    pub(super) direction: RolloutDirection,
    /// How long the task is monitored.
    pub(super) monitor: Duration,
}

impl Task {
    /// Creates a task in the preparing state.
    pub(super) fn new(order: &TaskOrder, number: u64, wall_ms: u64) -> Self {
        let report = TaskReport {
            id: order.id,
            service: order.service,
            slot: order.slot,
            revision: order.revision,
            addresses: order.addresses,
            state: TaskState::Preparing,
            stable: None,
            proven: None,
            held: false,
            since_ms: wall_ms,
            error: String::new(),
            exit_code: None,
            origin: order.origin,
            reported_end: None,
            is_stand_in: false,
        };

        let restart = order.spec.restart;
        Self {
            report,
            restart,
            image: order.spec.image.clone(),
            is_preparation: false,
            volumes: order.spec.container.volumes().cloned().collect(),
            written: order.spec.written_storage(),
            has_anonymous_volume: false,
            has_lease: order.fenced,
            stop_reason: None,
            resources: order.resources.clone(),
            number,
            trial: None,
            pinned: false,
            spare_since: None,
            signs: ServerSigns::default(),
            ports: PortCheck::default(),
            running_since: None,
            unhealthy: false,
            was_overdue: false,
            spared_since: None,
        }
    }

    pub(super) fn slot(&self) -> Slot {
        (self.report.service, self.report.slot)
    }

    /// Moves the task to a later state. Returns `false` if the state is not later or the task has finished.
    pub(super) fn advance(&mut self, now: Now, state: TaskState) -> bool {
        if state <= self.report.state || self.report.state.is_final() {
            return false;
        }

        // A stopping task with an error would give up its slot.
        if self.report.error == OVERDUE {
            self.report.error.clear();
        }

        self.report.state = state;
        self.report.since_ms = now.wall_ms;
        if state == TaskState::Running {
            self.running_since = Some(now.mono);
            self.was_overdue = false;
        }
        true
    }

    /// Marks a starting task as [overdue](super::overdue). Returns `false` if that changes nothing.
    pub(super) fn mark_overdue(&mut self) -> bool {
        if self.report.state != TaskState::Starting || self.was_overdue {
            return false;
        }

        self.was_overdue = true;
        self.report.error = OVERDUE.into();
        true
    }

    /// Marks the task as unhealthy and stopping. Returns `false` if it was already stopping or finished.
    pub(super) fn give_up(&mut self, now: Now) -> bool {
        self.unhealthy |= self.report.state < TaskState::Stopping;
        self.advance(now, TaskState::Stopping)
    }

    /// Moves the task to its final state. Returns `false` if it had already finished.
    pub(super) fn end(&mut self, now: Now, has_started: bool, exit_code: Option<i32>, error: String) -> bool {
        let error = self.ports.error.take().unwrap_or(error);
        let asked = self.report.state == TaskState::Stopping && !self.unhealthy;
        let state = match exit_code {
            Some(_) | None if asked => TaskState::Shutdown,
            Some(0) if error.is_empty() && !self.unhealthy => TaskState::Complete,
            Some(_) | None => TaskState::Failed,
        };
        if !self.advance(now, state) {
            return false;
        }

        self.report.held = self.pinned;
        self.report.exit_code = exit_code;
        self.report.reported_end = Some(match exit_code {
            _ if self.unhealthy => End::Unhealthy,
            _ if !has_started => End::NeverStarted,
            Some(_) => End::Exited,
            None => End::Interrupted,
        });
        self.report.error = match exit_code {
            Some(code) if error.is_empty() && state == TaskState::Failed => format!("task: non-zero exit ({code})"),
            Some(_) | None => error,
        };
        if self.report.error.is_empty() && state == TaskState::Failed {
            self.report.error = "task: ended by a signal, or never started".into();
        }
        if self.was_overdue && state == TaskState::Shutdown {
            // After a rollback, only this task shows why the update has failed.
            self.report.reported_end = Some(End::Unhealthy);
            self.report.error = STOPPED_OVERDUE.into();
        }
        if let Some(reason) = self.stop_reason
            && state == TaskState::Shutdown
        {
            self.report.error = reason.into();
        }

        self.signs.set_listening(now.mono, false);
        if state == TaskState::Complete && self.is_server(now.mono) {
            self.mark_stopped_server();
        }

        let end = self.report.error.floor_char_boundary(ERROR_BYTES_MAX);
        self.report.error.truncate(end);
        true
    }

    /// Records that this complete task should have kept running. See [`TaskReport::is_stopped_server`].
    pub(super) fn mark_stopped_server(&mut self) {
        self.report.reported_end = Some(End::ServerStopped);
        self.report.error = "task: exited with code 0, but a server must keep running in the foreground".into();
    }

    /// Returns when the task will have run for `time`, or `None` if it is not running.
    pub(super) fn due(&self, time: Duration) -> Option<Instant> {
        (self.report.state == TaskState::Running).then_some(self.running_since? + time)
    }

    /// Returns `true` if the task has ever been in the running state.
    pub(super) fn has_run(&self) -> bool {
        self.running_since.is_some()
    }

    /// Returns how long the task has run.
    pub(super) fn ran(&self, now: Instant) -> Duration {
        self.running_since.map_or_default(|since| now.since(since))
    }
}
