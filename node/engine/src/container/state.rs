//! The state of a container. It is stored for a standalone container, and derived from the runtime for a task.

use serde::{Deserialize, Serialize};
use shoal_containers::Exit;

use super::health::{Health, HealthStatus};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct State {
    pub status: Status,
    pub pid: Option<i32>,
    pub exit_code: i32,
    /// The reason why the last start failed, or why the exit code is unknown.
    pub error: String,
    pub is_oom_killed: bool,
    /// Milliseconds since the Unix epoch, or 0.
    pub started_ms: u64,
    /// Milliseconds since the Unix epoch, or 0.
    pub finished_ms: u64,
    /// The number of automatic restarts since a user started the container.
    pub restart_count: u32,
    /// The last delay before an automatic restart.
    pub restart_delay_ms: u64,
    /// Whether a user has stopped the container, which suspends its restart policy.
    pub is_stopped_by_user: bool,
    /// Whether the removal that is in progress includes the anonymous volumes.
    pub removes_volumes: bool,
    pub health: Option<Health>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    #[default]
    Created,
    Running,
    Paused,
    /// The container has exited and waits for an automatic restart.
    Restarting,
    Exited,
    Removing,
}

impl Status {
    /// Returns the status as Docker's API spells it.
    pub fn word(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Restarting => "restarting",
            Self::Exited => "exited",
            Self::Removing => "removing",
        }
    }
}

impl State {
    /// Returns `true` if the container has a process, even a paused one.
    pub fn is_running(&self) -> bool {
        matches!(self.status, Status::Running | Status::Paused)
    }

    pub fn is_paused(&self) -> bool {
        self.status == Status::Paused
    }

    /// Returns `true` if the container runs or is about to restart. Docker's API calls this "running".
    pub fn is_active(&self) -> bool {
        self.is_running() || self.status == Status::Restarting
    }

    pub(crate) fn record_start(&mut self, pid: i32, started_ms: u64) {
        self.status = Status::Running;
        self.pid = Some(pid);
        self.started_ms = started_ms;
        self.exit_code = 0;
        self.error.clear();
        self.is_oom_killed = false;
        self.is_stopped_by_user = false;
        self.health = None;
    }

    pub fn record_exit(&mut self, exit: &Exit) {
        self.status = Status::Exited;
        self.pid = None;
        self.finished_ms = exit.finished_at_ms;
        self.exit_code = exit.code;
        self.error = exit.error.clone().unwrap_or_default();
        self.is_oom_killed |= exit.oom;
        if let Some(health) = &mut self.health {
            health.status = HealthStatus::Unhealthy;
        }
    }
}
