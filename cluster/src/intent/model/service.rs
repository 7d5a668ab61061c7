//! The service spec that operators write, and the service that wraps it.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use self::network::{Attachment, Endpoint, Outside};
use super::constraint::{Constraint, Spread};
use super::history::Kept;
use super::runs::Scheduled;
use super::update::{FailureAction, Rollout, UpdateConfig};
use super::verbatim::Verbatim;
use crate::id::{NodeId, ObjectId, ServiceId};
use crate::limits::{CONSTRAINTS_MAX, REPLICAS_MAX, VALUE_BYTES_MAX};
use crate::name::Name;
use crate::wire::extension::{Extensible, Field, extension_field};

pub mod anonymous;
pub mod changes;
pub mod clients;
pub mod container;
pub mod devices;
mod digest;
pub mod dotted;
pub mod driver;
pub mod file;
pub mod generic;
pub mod health;
pub mod host_access;
pub mod host_network;
pub mod https;
pub(crate) mod merge;
pub(crate) mod mobility;
pub mod mounts;
pub mod network;
pub(crate) mod port_ranges;
pub mod restrictions;
pub mod runtime;
pub(super) mod settings;
mod task;
pub mod volume_template;
pub mod writers;

pub use task::{ImageRef, RESTART_DELAY_MAX, Resources, RestartCondition, RestartPolicy, TaskSpec};

/// The service label that controls what happens on the minority side of a network partition.
pub const PARTITION_LABEL: &str = "shoal.partition";
/// The value of [`PARTITION_LABEL`] with which each side of a partition runs all tasks, even of jobs and writers.
const AVAILABLE: &str = "available";
/// The value of [`PARTITION_LABEL`] for services that run only on the side that has the majority of the members.
const FENCED: &str = "fenced";
/// The service label that sets how long a task keeps running after it was removed from load balancing.
pub const STOP_DELAY_LABEL: &str = "shoal.stop-delay";
/// The service label that controls whether running slots move when nodes join or return, or to make room for others.
pub const REBALANCE_LABEL: &str = "shoal.rebalance";
/// The value of [`REBALANCE_LABEL`] with which slots move even if their tasks use data or devices of their host.
const ON: &str = "on";
/// The value of [`REBALANCE_LABEL`] that pins slots to their nodes for as long as possible.
const OFF: &str = "off";

/// A service with the spec and the revision that are in force. After an automatic rollback, those are the restored
/// spec and its revision, and the [failed update](Self::failed_update) is the first entry of the history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// Never changes during the service's lifetime.
    pub id: ServiceId,
    /// Increases by one with each accepted write.
    pub version: u64,
    /// Docker's `Version.Index`, which an update must name. It is not stored but computed when the register is read.
    pub index: u64,
    /// The hash of the task spec ([`TaskSpec::revision`]). Tasks with a different revision are replaced. A counter
    /// would not work, because both sides of a partition could use the same number for different specs.
    pub revision: u64,
    /// The time of creation, in milliseconds since the Unix epoch on the author's clock.
    pub created_ms: u64,
    /// The time of the last write, in milliseconds since the Unix epoch on the author's clock.
    pub updated_ms: u64,
    /// The node on which it was last written.
    pub author: NodeId,
    /// The rollout of the last update, or `None` if the service has never had another revision.
    pub rollout: Option<Rollout>,
    /// The earlier revisions, newest first. Their number and total size are limited.
    pub history: Vec<Kept>,
    /// The time when each published port was added, in milliseconds since the Unix epoch on the author's clock. Ports
    /// that the service has had since its creation are not listed. With more than 64 ports, each entry also applies to
    /// the ports up to the next entry. Read it with [`Self::published_ms`].
    pub ports_ms: BTreeMap<Outside, u64>,
    /// The minimum revision of each secret and config without a pin that a new task must mount.
    pub contents: BTreeMap<ObjectId, u64>,
    /// The state of a job's schedule. While it is set, `revision` is the revision of the newest run.
    pub scheduled: Option<Scheduled>,
    /// The user who wrote the current version and each version in the history, as far as they are known.
    pub users: BTreeMap<u64, String>,
    /// The time at which each route in the `shoal.https` label was claimed, in the label's order. The label has no
    /// effect while this list is empty.
    pub https_ms: Vec<u64>,
    /// The writes that last changed each setting, from which concurrent versions are merged.
    pub changes: changes::Changes,
    /// The reservation before it was last raised. A task keeps it while no node has room for the new reservation.
    pub reserved_before: Option<Reserved>,
    /// The secrets that an operator has replaced since the base, and that keep their contents in an automatic
    /// rollback.
    pub kept_secrets: BTreeSet<ObjectId>,
    /// Set if an automatic rollback keeps [restrictions](ServiceSpec::keep_restrictions) that the base lacks. The
    /// writer decides about the networks, because other nodes may not know yet which of them are internal.
    pub keeps_restrictions: Option<restrictions::Attachments>,
    pub spec: ServiceSpec,
}

/// The part of a service that operators write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceSpec {
    /// Unique in the cluster. It is also the service's DNS name.
    pub name: Name,
    pub labels: BTreeMap<String, String>,
    pub mode: Mode,
    /// The number of tasks, from 0 to [`REPLICAS_MAX`]. Global services ignore it.
    pub replicas: u32,
    /// The resources that each task reserves. They are not part of the revision, so a change restarts no task.
    pub reserved: Reserved,
    /// Which nodes may run the tasks, and how they are spread.
    pub placement: PlacementSpec,
    /// The attached networks. An empty list means the default network. Not part of the revision.
    pub networks: Vec<Attachment>,
    /// The endpoint mode and published ports. Not part of the revision.
    pub endpoint: Endpoint,
    pub update: UpdateConfig,
    pub rollback: UpdateConfig,
    pub task: TaskSpec,
    /// Fields exactly as the client wrote them, so that it can read them back unchanged.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub verbatim: Verbatim,
}

impl Extensible for ServiceSpec {
    const EXTENSIONS: &'static [Field<Self>] =
        &[extension_field!(1, within task), extension_field!(2, since 4, verbatim), port_ranges::FIELD, dotted::FIELD];
}

/// Determines how many tasks a service has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Mode {
    /// Runs [`ServiceSpec::replicas`] tasks.
    #[default]
    Replicated,
    /// Runs one task on every eligible node.
    Global,
    /// Runs tasks until [`ServiceSpec::replicas`] of them have exited with code 0.
    ReplicatedJob {
        /// The maximum number of tasks that run at the same time. At least 1.
        concurrent: u32,
    },
    /// Runs one task on every eligible node until it exits with code 0.
    GlobalJob,
}

impl Mode {
    /// Returns `true` if the service has one slot per node.
    pub fn is_global(self) -> bool {
        matches!(self, Self::Global | Self::GlobalJob)
    }

    /// Returns `true` if the tasks run to completion.
    pub fn is_job(self) -> bool {
        matches!(self, Self::ReplicatedJob { .. } | Self::GlobalJob)
    }
}

/// The resources that a task reserves on its node, whether it uses them or not. 0 means no reservation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reserved {
    /// Billionths of a CPU.
    pub nano_cpus: u64,
    pub memory_bytes: u64,
}

impl Reserved {
    /// Returns the minimum of each resource.
    pub(crate) fn least(self, other: Self) -> Self {
        Self { nano_cpus: self.nano_cpus.min(other.nano_cpus), memory_bytes: self.memory_bytes.min(other.memory_bytes) }
    }
}

impl Service {
    /// Returns the reservation of a task that keeps running although its slot is pending.
    pub(crate) fn stranded_reservation(&self) -> Reserved {
        self.reserved_before.map_or(self.spec.reserved, |before| before.least(self.spec.reserved))
    }
}

/// The rules for where a service's tasks may run. See `docs/internals/placement.md#the-target`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacementSpec {
    /// A node must meet all of these constraints.
    pub constraints: Vec<Constraint>,
    /// The labels over which the tasks are spread, most important first.
    pub spread: Vec<Spread>,
    /// The maximum number of tasks per node, or 0 for no limit.
    pub replicas_per_node_max: u32,
    /// The operating systems and architectures that the image supports, such as `linux` and `amd64`. An empty string
    /// or an empty list matches every node.
    pub platforms: Vec<(String, String)>,
}

impl ServiceSpec {
    /// Returns the platforms to which placement is limited. Explicit platforms override the image's architecture.
    pub fn platforms(&self) -> Vec<(String, String)> {
        match &self.task.container.architecture {
            Some(architecture) if self.placement.platforms.is_empty() => [(String::new(), architecture.clone())].into(),
            _ => self.placement.platforms.clone(),
        }
    }

    /// Creates the spec of a replicated service with default settings.
    pub fn new(name: Name, replicas: u32, task: TaskSpec) -> Self {
        Self {
            name,
            labels: BTreeMap::new(),
            mode: Mode::Replicated,
            replicas,
            reserved: Reserved::default(),
            placement: PlacementSpec::default(),
            networks: Vec::new(),
            endpoint: Endpoint::default(),
            update: UpdateConfig::default(),
            rollback: UpdateConfig::default(),
            task,
            verbatim: Verbatim::new(),
        }
    }

    /// Returns `true` if two specs differ at most in how clients wrote them.
    pub fn has_settings_of(&self, other: &Self) -> bool {
        *self == Self { verbatim: self.verbatim.clone(), ..other.clone() }
    }

    /// Returns `true` if the service can have a slot with this number. Replicated services count from 1, and
    /// replicated jobs count from 0 as in Docker. The slot numbers of global services are derived from node ids.
    pub fn has_slot(&self, slot: u32) -> bool {
        match self.mode {
            Mode::Replicated => (1..=self.replicas).contains(&slot),
            Mode::ReplicatedJob { .. } => slot < self.replicas,
            Mode::Global | Mode::GlobalJob => slot > 0,
        }
    }

    /// Returns the number of tasks that should run at the same time. A replicated job has one *runner* for each
    /// concurrent task, and a runner works through several slots. Global services ignore this number.
    pub fn runners(&self) -> u32 {
        match self.mode {
            Mode::ReplicatedJob { concurrent } => concurrent.min(self.replicas),
            Mode::Replicated | Mode::Global | Mode::GlobalJob => self.replicas,
        }
    }

    /// Returns `true` if the service runs only on the majority side of a partition, so that no slot ever runs on both
    /// sides. See `docs/internals/membership.md#one-writer`.
    pub fn is_fenced(&self) -> bool {
        self.labels.get(PARTITION_LABEL).is_some_and(|value| value == FENCED)
    }

    /// Returns `true` if the operator has accepted that each side of a partition runs all tasks.
    pub fn runs_on_both_sides(&self) -> bool {
        self.labels.get(PARTITION_LABEL).is_some_and(|value| value == AVAILABLE)
    }

    /// Returns `true` if the service sets its own stop delay, usually for a proxy that polls the API for its tasks.
    pub fn has_stop_delay(&self) -> bool {
        self.labels.contains_key(STOP_DELAY_LABEL)
    }

    /// Returns `true` if a running slot stays on its node for as long as the node is up, accepts tasks and has room.
    /// Global services and jobs are never rebalanced anyway. See `docs/internals/placement.md#pinned-slots`.
    pub fn is_pinned(&self) -> bool {
        self.mode == Mode::Replicated && self.labels.get(REBALANCE_LABEL).is_some_and(|value| value == OFF)
    }

    /// Returns `true` if the operator has declared that the tasks can move without harm.
    pub fn allows_moves(&self) -> bool {
        self.labels.get(REBALANCE_LABEL).is_some_and(|value| value == ON)
    }

    /// Returns the maximum number of tasks per node, or 0 if there is no limit.
    pub(crate) fn replicas_per_node_max(&self) -> u32 {
        // Two tasks on one node cannot both bind the same host port.
        if self.endpoint.is_on_hosts() { 1 } else { self.placement.replicas_per_node_max }
    }

    /// Validates the spec, including that it is small enough to be stored in one entry.
    pub fn check(&self) -> Result<(), SpecError> {
        if self.replicas > REPLICAS_MAX {
            return Err(SpecError::Replicas { replicas: self.replicas });
        }
        for (label, values) in [(PARTITION_LABEL, [AVAILABLE, FENCED]), (REBALANCE_LABEL, [ON, OFF])] {
            if let Some(value) = self.labels.get(label).filter(|value| !values.contains(&value.as_str())) {
                return Err(SpecError::Label { label, values, value: value.clone() });
            }
        }

        self.task.check()?;
        self.task.container.check_volume_templates(self.mode)?;
        if self.mode == (Mode::ReplicatedJob { concurrent: 0 }) {
            return Err(SpecError::ZeroConcurrency);
        }
        if self.mode.is_job() && self.task.restart.condition == RestartCondition::Any {
            return Err(SpecError::JobAlwaysRestarts);
        }

        let placement = &self.placement;
        for count in [placement.constraints.len(), placement.spread.len(), placement.platforms.len()] {
            if count > CONSTRAINTS_MAX {
                return Err(SpecError::TooManyConstraints { count });
            }
        }

        if !self.update.is_bounded() || !self.rollback.is_bounded() {
            return Err(SpecError::Update);
        }
        if self.rollback.failure_action == FailureAction::Rollback {
            return Err(SpecError::RollbackOfRollback);
        }

        network::check(&self.networks, &self.endpoint)?;
        host_network::check(self)?;
        generic::check(&self.task.container.generic_resources)?;

        let bytes = self.weight();
        if bytes > VALUE_BYTES_MAX / 2 {
            return Err(SpecError::TooLarge { bytes });
        }

        Ok(())
    }

    /// Returns an upper bound on the size of the spec's text, in bytes.
    fn weight(&self) -> usize {
        let labels = self.labels.iter().chain(&self.verbatim).map(|(key, value)| key.len() + value.len() + 16);
        let constraints = self.placement.constraints.iter().map(|constraint| constraint.to_string().len());
        let platforms = self.placement.platforms.iter().map(|(os, architecture)| os.len() + architecture.len() + 4);

        labels.sum::<usize>()
            + constraints.sum::<usize>()
            + self.placement.spread.iter().map(|spread| spread.attribute().to_string().len()).sum::<usize>()
            + platforms.sum::<usize>()
            + network::weight(&self.networks, &self.endpoint)
            + self.task.container.generic_resources.keys().map(|kind| kind.len() + 16).sum::<usize>()
            + self.task.weight()
    }
}

/// A service spec is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SpecError {
    #[error("too many replicas ({replicas}): a service may have at most {REPLICAS_MAX}")]
    Replicas { replicas: u32 },
    /// One of shoal's own labels has an unknown value.
    #[error("invalid value {value:?} for label {label}: it may be {:?} (the default) or {:?}", values[0], values[1])]
    Label {
        label: &'static str,
        /// The allowed values, starting with the default.
        values: [&'static str; 2],
        value: String,
    },
    #[error(
        "too many constraints, preferences or platforms ({count}): a service may have at most {CONSTRAINTS_MAX} of each"
    )]
    TooManyConstraints { count: usize },
    #[error(
        "invalid update or rollback config: the delay and the monitor time may be at most 30 days, and the failure \
         ratio must be between 0 and 1"
    )]
    Update,
    #[error("the failure action of a rollback must be pause or continue")]
    RollbackOfRollback,
    #[error("the maximum number of concurrent tasks of a job must be at least 1")]
    ZeroConcurrency,
    /// A job would be restarted even after it has succeeded.
    #[error("the restart condition of a job must be on-failure or none")]
    JobAlwaysRestarts,
    #[error("the service has no image")]
    NoImage,
    /// A container, network or health check option is invalid.
    #[error("invalid {what}: {reason}")]
    Option {
        /// The name of the option.
        what: &'static str,
        reason: String,
    },
    /// The spec does not fit into one entry.
    #[error(
        "the service spec has {bytes} bytes, but the limit is {}: shorten its arguments, environment or labels",
        VALUE_BYTES_MAX / 2
)]
    TooLarge { bytes: usize },
}
