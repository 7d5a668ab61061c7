//! Runs OCI containers on one Linux host. This crate knows nothing about clusters.
//!
//! A [`ContainerSpec`] names the unpacked image layers and the command to run. The daemon passes it to [`Runtime`],
//! which starts one small, single-threaded *shim* process per container ([`shim_main`]). The shim calls
//! `libcontainer`, owns the mounts, writes the log, and records the container's [`Exit`]. Shims keep running when the
//! daemon stops, and the next [`Runtime::open`] adopts them. See `docs/internals/engine.md#the-shim`.

mod apparmor;
mod bundle;
mod capabilities;
mod cgroup;
mod classic_mounts;
mod console;
mod copy_up;
mod dev_mounts;
mod device_filter;
mod device_rule;
mod etc;
mod features;
mod files;
mod hooks;
mod identity;
mod init;
pub mod log;
pub mod memory;
mod mount_namespace;
mod network;
mod oci;
mod oci_runtime;
mod protocol;
mod reaper;
mod rebind;
mod report;
pub mod reserve;
mod rootfs;
mod runtime;
mod seccomp;
mod shim;
mod spec;
mod stats;
mod user;
mod user_namespace;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

pub use bundle::remove_tree;
pub use etc::long_id;
pub use features::HostFeatures;
pub use files::{ContainerFiles, PathStat, write_changes, write_layer};
pub use network::{is_interface_sysctl, set_interface_sysctls};
pub use runtime::{
    Exec, ExecEnd, ExecExit, ExecOutput, ExecTerminal, LogStream, Pause, Runtime, ShimCommand, stop_spawner,
};
pub use shim::shim_main;
pub use spec::{
    AppArmor, ContainerSpec, Device, DeviceFile, ExecSpec, FileSystem, Hook, HookStage, Lease, Limits, LogLimits,
    LogStorage, Mount, MountSource, Namespace, Namespaces, Privileges, Throttle, ThrottleKind, Tuning, Ulimit,
    WindowSize,
};
pub use stats::{BlockStats, ContainerProcess, NetworkStats, Stats};

/// The result of a container that has exited.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// The exit status. As in Docker, it is 128 + N after signal N, and 125, 126 or 127 if the command never ran.
    pub code: i32,
    /// The signal that killed the process, if any.
    pub signal: Option<i32>,
    /// Whether the OOM killer killed a process in this container.
    pub oom: bool,
    /// Whether the cause of that kill was a full host, and not the container's limit. It is not sent to other nodes.
    #[serde(with = "spec::named", default)]
    pub was_host_full: bool,
    /// The reason why the command never ran, or why its exit status is unknown.
    pub error: Option<String>,
    /// Milliseconds since the Unix epoch, by the host's clock.
    pub finished_at_ms: u64,
    /// Milliseconds since the Unix epoch, or 0 if the container was never started.
    pub started_at_ms: u64,
}

/// A container whose namespaces exist but whose command has not started yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Created {
    /// The host PID of the first process. `/proc/<pid>/ns/net` is the container's network namespace, with `lo` up.
    pub pid: i32,
}

/// The lifecycle state of a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ContainerState {
    /// The container has been created and waits for `start`.
    Created {
        /// See [`Created::pid`].
        pid: i32,
    },
    /// The container has been started, and its cgroup still has processes.
    Running {
        /// See [`Created::pid`].
        pid: i32,
    },
    /// The first process and the shim have exited, and the mounts and the cgroup have been removed.
    Exited(Exit),
}

/// One entry in the result of [`Runtime::list`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerStatus {
    pub id: String,
    /// The labels from the container's spec.
    pub labels: BTreeMap<String, String>,
    pub state: ContainerState,
    /// Milliseconds since the Unix epoch, or 0 if the container was never started.
    pub started_at_ms: u64,
    /// Whether the exit no longer needs to be reported. See [`Runtime::acknowledge_exit`].
    pub exit_acknowledged: bool,
}

/// The category of error that prevented a container from starting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureKind {
    /// The executable or its interpreter is missing from the image.
    CommandNotFound,
    /// The executable exists but cannot be executed, for example because of its permissions or format.
    CommandNotExecutable,
    /// The user or group is not in the image.
    User,
    /// The working directory cannot be entered.
    WorkingDirectory,
    /// The layers cannot be mounted, or files in `/etc` cannot be written.
    Rootfs,
    /// The kernel rejected a namespace, a limit or a mount.
    Host,
    /// The source of a mount, a volume's directory or a device is missing or cannot be used.
    Mount,
}

/// An error from `create`, `start` or `exec`.
///
/// A failed `create` leaves nothing behind. After a failed `start`, the container has exited and its [`Exit::error`]
/// contains the same message.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The [`ContainerSpec`] is invalid. Nothing was created.
    #[error("invalid container: {0}")]
    Invalid(String),
    /// Another container has this ID. That container is unchanged.
    #[error("container {0} already exists; remove it first")]
    Exists(String),
    #[error("no container {0}")]
    Missing(String),
    #[error("container {0} cannot be started: it is already running or has exited")]
    NotCreated(String),
    /// `exec` was called on a container that is not running.
    #[error("container {0} is not running")]
    NotRunning(String),
    /// The container could not run. The message is meant for the operator.
    #[error("{message}")]
    Failed { kind: FailureKind, message: String },
    /// The shim exited or stopped responding without giving a reason.
    #[error("the container's shim {0}")]
    Shim(String),
    /// A file or process operation in the daemon failed.
    #[error("cannot {doing}: {source}")]
    Io {
        /// The operation that failed, as a verb phrase.
        doing: String,
        #[source]
        source: io::Error,
    },
}

impl StartError {
    /// Returns the exit code that Docker reports for such a failure: 127, 126 or 125.
    #[must_use]
    pub fn exit_code(&self) -> i32 {
        match self {
            Self::Failed { kind, .. } => kind.exit_code(),
            Self::Invalid(_)
            | Self::Exists(_)
            | Self::Missing(_)
            | Self::NotCreated(_)
            | Self::NotRunning(_)
            | Self::Shim(_)
            | Self::Io { .. } => 125,
        }
    }
}

impl FailureKind {
    /// Returns the exit code that Docker reports for such a failure.
    #[must_use]
    pub fn exit_code(self) -> i32 {
        match self {
            Self::CommandNotFound => 127,
            Self::CommandNotExecutable | Self::WorkingDirectory => 126,
            Self::User | Self::Rootfs | Self::Host | Self::Mount => 125,
        }
    }
}

/// An error from any other operation of [`Runtime`].
#[derive(Debug, thiserror::Error)]
pub enum RuntimeError {
    /// Another process has locked this state directory. Nothing was changed.
    #[error("the state directory {0} is in use by another process; stop it or choose another data directory")]
    InUse(PathBuf),
    #[error("no container {0}")]
    Missing(String),
    /// The container has been killed, but has not exited yet. See [`Runtime::stuck`].
    #[error("container {0} was killed, but has not exited: check the disks and shares that it uses")]
    Stuck(String),
    /// The shim rejected the request or did not respond. The container is unchanged.
    #[error("the shim of container {id} {reason}")]
    Shim {
        id: String,
        /// A phrase that completes the message, such as "has no terminal".
        reason: String,
    },
    /// A file or process operation in the daemon failed.
    #[error("cannot {doing}: {source}")]
    Io {
        /// The operation that failed, as a verb phrase.
        doing: String,
        #[source]
        source: io::Error,
    },
}
