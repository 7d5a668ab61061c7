//! The agent's record of one local task.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use super::server_signs::ServerSigns;
use crate::clock::{Instant, Now};
use crate::id::{RolloutDirection, ServiceId};
use crate::intent::model::service::container::VolumeName;
use crate::intent::model::service::generic::Supplies;
use crate::intent::model::service::writers::Storage;
use crate::intent::model::service::{ImageRef, RestartPolicy, Service, TaskSpec};
use crate::io::TaskOrder;
use crate::limits::ERROR_BYTES_MAX;
use crate::reports::stop::StopReason;
use crate::reports::task::{End, TaskReport, TaskState};

const OVERDUE: &str = "task: unhealthy since its start, but keeps running because it has data; if it needs longer to \
                       start, set the health check's start_period";
const STOPPED_OVERDUE: &str =
    "task: stopped before it had become healthy; if it needs longer to start, set the health check's start_period";

/// One replica of one service.
pub(crate) type Slot = (ServiceId, u32);

#[derive(Clone, Debug)]
pub(crate) struct Task {
    /// The part of the task's state that other nodes see.
    pub(crate) report: TaskReport,
    pub(crate) restart: RestartPolicy,
    pub(crate) image: ImageRef,
    /// Whether the task only fetches its image and files. See `updates/preparation.rs`.
    pub(crate) is_preparation: bool,
    /// The named volumes of this node that the task mounts.
    pub(crate) volumes: Vec<VolumeName>,
    pub(crate) written: Vec<Storage>,
    /// Whether the task mounts an anonymous volume of its slot, changed or not.
    pub(crate) has_anonymous_volume: bool,
    /// Whether the task stops by itself when the daemon is silent.
    pub(crate) has_lease: bool,
    /// The generic resources that the task holds until it has finished.
    pub(crate) resources: Supplies,
    /// Increases with each task since the daemon started.
    pub(crate) number: u64,
    /// The rollout that an exit of this task would count against, if any.
    pub(crate) trial: Option<Trial>,
    /// Whether the slot stays pinned to this node when the task exits.
    pub(crate) pinned: bool,
    /// Since when the decision has been to stop the task soon.
    pub(crate) spare_since: Option<Instant>,
    pub(crate) signs: ServerSigns,
    pub(crate) ports: PortCheck,
    /// Since when the task has been running. `None` while an update waits for its ports.
    pub(crate) running_since: Option<Instant>,
    /// Whether the task is being stopped because it is unhealthy. Its exit is then a failure, whatever its exit code.
    unhealthy: bool,
    /// Whether the task has been overdue, and has not become healthy since.
    was_overdue: bool,
    /// Since when an update has been waiting for this overdue task to become healthy.
    pub(crate) spared_since: Option<Instant>,
}

/// Marks a task of a rollout's target revision that is still being monitored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Trial {
    pub(crate) direction: RolloutDirection,
    /// How long the task is monitored.
    pub(crate) monitor: Duration,
}

/// How long a task of an update has listened only at a loopback address.
#[derive(Clone, Debug, Default)]
pub(crate) struct PortCheck {
    pub(crate) on_loopback_since: Option<Instant>,
    /// The error of a task that has failed the check.
    pub(crate) error: Option<String>,
}

impl Task {
    /// Creates a task in the preparing state.
    pub(crate) fn new(order: &TaskOrder, number: u64, wall_ms: u64) -> Self {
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
            stop_reason: None,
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

    pub(crate) fn slot(&self) -> Slot {
        (self.report.service, self.report.slot)
    }

    /// Moves the task to a later state. Returns `false` if the state is not later or the task has finished.
    pub(super) fn advance(&mut self, now: Now, state: TaskState) -> bool {
        debug_assert!(state != TaskState::Stopping, "a stop needs a reason");
        self.enter(now, state)
    }

    /// Marks the task as stopping. Returns `false` if it was already stopping or finished.
    pub(super) fn stop(&mut self, now: Now, reason: StopReason) -> bool {
        // The first reason caused the stop, but an emergency also cuts a stop short that has already begun.
        if !self.report.state.is_final() && (self.report.stop_reason.is_none() || reason.emergency().is_some()) {
            self.report.stop_reason = Some(reason);
        }
        self.enter(now, TaskState::Stopping)
    }

    /// Returns the error of a task that has been stopped [in an emergency](StopReason::emergency).
    pub(crate) fn emergency(&self) -> Option<&'static str> {
        self.report.stop_reason?.emergency()
    }

    fn enter(&mut self, now: Now, state: TaskState) -> bool {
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

    /// Marks a starting task as overdue. Returns `false` if that changes nothing.
    pub(crate) fn mark_overdue(&mut self) -> bool {
        if self.report.state != TaskState::Starting || self.was_overdue {
            return false;
        }

        self.was_overdue = true;
        self.report.error = OVERDUE.into();
        true
    }

    /// Marks the task as unhealthy and stopping. Returns `false` if it was already stopping or finished.
    pub(crate) fn give_up(&mut self, now: Now) -> bool {
        self.unhealthy |= self.report.state < TaskState::Stopping;
        self.stop(now, StopReason::Unhealthy)
    }

    /// Moves the task to its final state. Returns `false` if it had already finished.
    pub(crate) fn end(&mut self, now: Now, has_started: bool, exit_code: Option<i32>, error: String) -> bool {
        let error = self.ports.error.take().unwrap_or(error);
        let asked = self.report.state == TaskState::Stopping && !self.unhealthy;
        let state = match exit_code {
            Some(_) | None if asked => TaskState::Shutdown,
            Some(0) if error.is_empty() && !self.unhealthy => TaskState::Complete,
            Some(_) | None => TaskState::Failed,
        };
        if !self.enter(now, state) {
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
        if let Some(error) = self.emergency()
            && state == TaskState::Shutdown
        {
            self.report.error = error.into();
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
    pub(crate) fn mark_stopped_server(&mut self) {
        self.report.reported_end = Some(End::ServerStopped);
        self.report.error = "task: exited with code 0, but a server must keep running in the foreground".into();
    }

    /// Returns `true` if the task, which exits at `now`, should have kept running.
    pub(crate) fn is_server(&self, now: Instant) -> bool {
        // The replaced task may have been a migration that hung, so this sign ends with the monitor period.
        let fails_update = self.signs.replaces_server.is_some_and(|monitor| self.ran(now) < monitor || !self.has_run());
        self.signs.has_clients || self.signs.has_stopped_before || self.signs.has_listened(now) || fails_update
    }

    /// Returns when the task will have run for `time`, or `None` if it is not running.
    pub(crate) fn due(&self, time: Duration) -> Option<Instant> {
        (self.report.state == TaskState::Running).then_some(self.running_since? + time)
    }

    /// Returns `true` if the task has ever been in the running state.
    pub(crate) fn has_run(&self) -> bool {
        self.running_since.is_some()
    }

    /// Returns how long the task has run.
    pub(crate) fn ran(&self, now: Instant) -> Duration {
        self.running_since.map_or_default(|since| now.since(since))
    }
}

/// Returns the task spec of a revision, if the service still has it.
pub(crate) fn task_spec(service: &Service, revision: u64) -> Option<&TaskSpec> {
    service.spec_of(revision).map(|spec| &spec.task)
}
