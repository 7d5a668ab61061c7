//! The task spec, which describes a service's containers and their restart policy.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::SpecError;
use super::container::ContainerOptions;
use super::health::HealthCheck;
use crate::hash;
use crate::wire::extension::{self, Extensible, Field, extension_field};

/// The template for every task of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskSpec {
    pub image: ImageRef,
    /// Replaces the image's entrypoint, unless empty.
    pub command: Vec<String>,
    /// Replaces the image's command, unless empty. The image's command is also ignored if `command` is set.
    pub args: Vec<String>,
    /// Variables that are added to the image's environment, as `NAME=value`. A bare `NAME` removes the variable.
    pub env: Vec<String>,
    /// The container's labels.
    pub labels: BTreeMap<String, String>,
    /// The working directory. Defaults to the image's.
    pub workdir: Option<String>,
    /// The user, as `name|uid[:group|gid]`. Defaults to the image's.
    pub user: Option<String>,
    /// The host name. Defaults to the first 12 characters of the task id, as in Docker.
    pub hostname: Option<String>,
    /// Whether the root file system is read-only.
    pub read_only: bool,
    /// The name of the signal that stops the task. Defaults to the image's stop signal, or SIGTERM.
    pub stop_signal: Option<String>,
    /// The time between the stop signal and SIGKILL. The default is 10 s, as in Docker.
    pub stop_grace_ms: u64,
    #[serde(default)]
    pub container: ContainerOptions,
    /// The health check. Defaults to the image's.
    #[serde(default)]
    pub health: Option<HealthCheck>,
    pub limits: Resources,
    pub restart: RestartPolicy,
    /// Incremented by `service update --force` to create a new revision without any other change.
    pub force_update: u64,
}

impl Extensible for TaskSpec {
    const EXTENSIONS: &'static [Field<Self>] = &[
        extension_field!(1, since 2, container.volume_options),
        extension_field!(3, since 6, container.volume_templates),
        extension_field!(4, since 6, container.volume_drivers),
        extension_field!(5, since 6, container.propagation),
        extension_field!(6, since 7, container.subpaths),
        extension_field!(7, since 7, container.oom_score_adj),
        extension_field!(8, since 7, container.seccomp_profile),
        extension_field!(9, since 7, container.apparmor),
        extension_field!(10, since 7, container.log_driver),
        extension_field!(11, since 7, container.templated_files),
        extension_field!(16, since 7, container.host_network),
        extension_field!(17, since 7, container.generic_resources),
        extension_field!(18, since 16, container.pins),
        extension_field!(19, since 16, container.architecture),
        extension_field!(20, since 18, container.tmpfs_owners),
    ];
}

/// A reference to an image, by name and, once resolved, by digest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRef {
    /// The name as the operator wrote it, such as `web:latest`.
    pub reference: String,
    /// The `sha256:…` digest of the manifest, once known. All nodes then run the same image even if the tag moves.
    #[serde(with = "super::digest")]
    pub digest: Option<String>,
}

/// Limits on CPU, memory and processes. `None` means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resources {
    /// Billionths of a CPU.
    pub nano_cpus: Option<u64>,
    pub memory_bytes: Option<u64>,
    /// The maximum number of processes and threads.
    pub pids_max: Option<u64>,
}

/// Determines when a task that has exited is replaced by a new task in the same slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartPolicy {
    pub condition: RestartCondition,
    /// The delay before the first restart. It doubles with each consecutive failure, up to [`RESTART_DELAY_MAX`].
    pub delay_ms: u64,
    /// The number of restarts after which the slot is given up. `None` means no limit.
    pub attempts_max: Option<u64>,
    /// The time window in which restarts are counted for `attempts_max`. `None` counts consecutive restarts.
    #[serde(default)]
    pub window_ms: Option<u64>,
}

/// The longest restart delay for a slot whose tasks keep failing.
pub const RESTART_DELAY_MAX: Duration = Duration::from_mins(1);

/// The highest `attempts_max` that is allowed together with a window.
const ATTEMPTS_IN_WINDOW_MAX: u64 = 1_000;

/// Determines which exits lead to a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestartCondition {
    /// Never.
    None,
    /// After a failure: a non-zero exit, a signal, or a start that failed.
    OnFailure,
    /// After every exit.
    Any,
}

impl Default for RestartPolicy {
    /// Restarts after every exit, without limit, starting with a delay of one second.
    fn default() -> Self {
        Self { condition: RestartCondition::Any, delay_ms: 1_000, attempts_max: None, window_ms: None }
    }
}

impl RestartPolicy {
    /// Returns the restart delay after `in_a_row` consecutive exits. A configured delay that is longer than
    /// [`RESTART_DELAY_MAX`] is used unchanged.
    pub fn delay(&self, in_a_row: u64) -> Duration {
        let first = Duration::from_millis(self.delay_ms);
        let factor = u32::try_from(in_a_row.saturating_sub(1)).ok().and_then(|shift| 1_u32.checked_shl(shift));
        first.saturating_mul(factor.unwrap_or(u32::MAX)).min(RESTART_DELAY_MAX.max(first))
    }
}

impl TaskSpec {
    /// Creates a spec that runs `image` with the image's own settings.
    pub fn new(image: ImageRef) -> Self {
        Self {
            image,
            command: Vec::new(),
            args: Vec::new(),
            env: Vec::new(),
            labels: BTreeMap::new(),
            workdir: None,
            user: None,
            hostname: None,
            read_only: false,
            stop_signal: None,
            stop_grace_ms: 10_000,
            container: ContainerOptions::default(),
            health: None,
            limits: Resources::default(),
            restart: RestartPolicy::default(),
            force_update: 0,
        }
    }

    /// Returns the revision of this spec, which is a hash of its encoding without the pins that replace no tasks.
    pub fn revision(&self) -> u64 {
        if self.container.pins.iter().any(|pin| !pin.replaces_tasks) {
            let mut hashed = self.clone();
            hashed.container.pins.retain(|pin| pin.replaces_tasks);
            return hashed.revision();
        }

        hash::rank64("revision", &[&extension::encode(self)])
    }

    pub(super) fn check(&self) -> Result<(), SpecError> {
        if self.image.reference.is_empty() {
            return Err(SpecError::NoImage);
        }

        let has_too_many_attempts = self.restart.attempts_max.is_some_and(|attempts| attempts > ATTEMPTS_IN_WINDOW_MAX);
        if self.restart.window_ms.is_some() && has_too_many_attempts {
            let reason = format!("a policy with a window allows at most {ATTEMPTS_IN_WINDOW_MAX} attempts");
            return Err(SpecError::Option { what: "restart policy", reason });
        }

        self.container.check()?;
        self.health.as_ref().map_or(Ok(()), HealthCheck::check)
    }

    /// Returns an upper bound on the size of the spec's text, in bytes.
    pub(super) fn weight(&self) -> usize {
        let list = |list: &[String]| list.iter().map(|item| item.len() + 8).sum::<usize>();
        let options = [&self.workdir, &self.user, &self.hostname, &self.stop_signal, &self.image.digest];

        self.labels.iter().map(|(key, value)| key.len() + value.len() + 16).sum::<usize>()
            + list(&self.command)
            + list(&self.args)
            + list(&self.env)
            + self.image.reference.len()
            + options.iter().filter_map(|option| option.as_ref()).map(String::len).sum::<usize>()
            + self.container.weight()
            + self.health.as_ref().map_or(0, HealthCheck::weight)
    }
}
