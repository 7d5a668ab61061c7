//! The options of a container, with the field names of Docker's API.
//!
//! These types define a disk format as well as the request of `docker create` and the output of `docker inspect`.
//! Fields may be added, but not renamed or removed. A list is an `Option` because clients get back the `null` or `[]`
//! that they have sent.

mod host;
mod mount;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use self::host::{
    CgroupnsMode, DeviceMapping, HostConfig, Isolation, LogConfig, PortBinding, PortMap, RestartCondition,
    RestartPolicy, ThrottleDevice, Ulimit,
};
pub use self::mount::{BindOptions, DriverConfig, Mount, MountType, Propagation, TmpfsOptions, VolumeOptions};

/// A set in Docker's format, such as `{"80/tcp": {}}`.
pub type Set = BTreeMap<String, Empty>;

/// The value of each entry in a [`Set`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Empty {}

/// The options that do not depend on the host. An image provides defaults for most of them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerConfig {
    pub image: String,
    pub labels: BTreeMap<String, String>,
    pub hostname: String,
    pub domainname: String,

    pub entrypoint: Option<Vec<String>>,
    pub cmd: Option<Vec<String>>,
    /// Variables as `NAME=value`. A name without a value removes the image's variable.
    pub env: Option<Vec<String>>,
    pub user: String,
    pub working_dir: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shell: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub args_escaped: Option<bool>,
    pub on_build: Option<Vec<String>>,

    pub tty: bool,
    pub open_stdin: bool,
    pub stdin_once: bool,
    pub attach_stdin: bool,
    pub attach_stdout: bool,
    pub attach_stderr: bool,

    /// The paths that get anonymous volumes.
    #[serde(skip_serializing_if = "Set::is_empty")]
    pub volumes: Set,
    #[serde(skip_serializing_if = "Set::is_empty")]
    pub exposed_ports: Set,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_disabled: Option<bool>,

    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthcheck: Option<HealthConfig>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub stop_signal: String,
    /// Seconds between the stop signal and SIGKILL.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_timeout: Option<i64>,
}

/// A health check. Times are in nanoseconds, and 0 is the same as `None`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HealthConfig {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub test: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interval: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retries: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_period: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_interval: Option<i64>,
}

impl ContainerConfig {
    /// Returns the entrypoint, followed by the command.
    pub fn command(&self) -> Vec<String> {
        self.entrypoint.iter().chain(&self.cmd).flatten().cloned().collect()
    }
}

/// Returns the host name of a container that has not been given one.
pub(crate) fn default_hostname(id: &str, host: &HostConfig) -> String {
    if host.network_mode == "host" || host.uts_mode == "host" {
        shoal_sys::host::hostname()
    } else {
        format!("{id:.12}")
    }
}
