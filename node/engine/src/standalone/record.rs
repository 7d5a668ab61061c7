//! The configuration and state of a standalone container, as they are stored in `container.json`.

use std::collections::BTreeMap;

use bollard::models::{ContainerConfig, HostConfig};
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use shoal_cluster::TaskOrder;
use shoal_containers::Exit;

use super::mounts::MountPoint;
use super::{Error, given};
use crate::container::health::{Health, HealthStatus};
use crate::container::logs::{JSON_FILE, LogOptions};
use crate::container::signal::parse_signal;

/// The name of the record in a container's directory. The container exists once this file does.
pub(super) const FILE: &str = "container.json";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Record {
    /// The name without a leading slash.
    pub name: String,
    /// Milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The digest of the image's configuration.
    pub image_id: String,
    /// The client's configuration, merged with the image's.
    pub config: ContainerConfig,
    pub host: HostConfig,
    pub mounts: Vec<MountPoint>,
    /// Names the secrets and configs of a container that was created with `shoal run --like`.
    pub like: Option<TaskOrder>,
    pub state: State,
}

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

impl Record {
    /// Returns the entrypoint, followed by the command.
    pub fn command(&self) -> Vec<String> {
        self.config.entrypoint.iter().chain(&self.config.cmd).flatten().cloned().collect()
    }

    pub fn has_tty(&self) -> bool {
        self.config.tty == Some(true)
    }

    pub fn labels(&self) -> BTreeMap<String, String> {
        self.config.labels.clone().into_iter().flatten().collect()
    }

    pub fn log_options(&self) -> Result<LogOptions, Error> {
        let log = self.host.log_config.clone().unwrap_or_default();
        let options = log.config.into_iter().flatten().collect();
        LogOptions::of_driver(given(&log.typ).unwrap_or(JSON_FILE), options).map_err(Error::Invalid)
    }

    pub(super) fn is_auto_removed(&self) -> bool {
        self.host.auto_remove == Some(true)
    }

    pub(super) fn stop_signal(&self) -> i32 {
        given(&self.config.stop_signal).and_then(parse_signal).unwrap_or(Signal::SIGTERM as i32)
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

    pub(super) fn record_start(&mut self, pid: i32, started_ms: u64) {
        self.status = Status::Running;
        self.pid = Some(pid);
        self.started_ms = started_ms;
        self.exit_code = 0;
        self.error.clear();
        self.is_oom_killed = false;
        self.is_stopped_by_user = false;
        self.health = None;
    }

    pub(super) fn record_exit(&mut self, exit: &Exit) {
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
