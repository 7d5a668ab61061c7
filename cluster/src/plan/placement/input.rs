//! The services and nodes from which placement is computed.

use alloc::borrow::Cow;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::{Binding, Exclusive, Room};
use crate::id::{NodeId, ServiceId};
use crate::intent::model::constraint::{Attribute, Constraint, Spread};
use crate::intent::model::job::SlotSet;
use crate::intent::model::service::ServiceSpec;
use crate::intent::model::service::devices::DeviceName;
use crate::limits::TASKS_PER_NODE_MAX;
use crate::mutation::{self, Mutation};
use crate::reports::stability::Stability;

/// An amount of CPU and memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Amounts {
    /// Billionths of a CPU.
    pub nano_cpus: u64,
    pub memory_bytes: u64,
}

impl Amounts {
    /// Returns `true` if these amounts fit into `room`.
    pub fn fits(&self, room: &Self) -> bool {
        self.nano_cpus <= room.nano_cpus && self.memory_bytes <= room.memory_bytes
    }

    pub(crate) fn plus(self, other: Self) -> Self {
        Self {
            nano_cpus: self.nano_cpus.saturating_add(other.nano_cpus),
            memory_bytes: self.memory_bytes.saturating_add(other.memory_bytes),
        }
    }

    /// Subtracts `other`, saturating at zero.
    pub(crate) fn minus(self, other: Self) -> Self {
        Self {
            nano_cpus: self.nano_cpus.saturating_sub(other.nano_cpus),
            memory_bytes: self.memory_bytes.saturating_sub(other.memory_bytes),
        }
    }

    /// Returns the minimum of each resource.
    pub(super) fn least(self, other: Self) -> Self {
        Self { nano_cpus: self.nano_cpus.min(other.nano_cpus), memory_bytes: self.memory_bytes.min(other.memory_bytes) }
    }

    /// Combines both resources into one number, in thousandths of a CPU. 4 GiB of memory equal one CPU.
    pub(super) fn size(&self) -> u64 {
        (self.nano_cpus / 1_000_000).saturating_add(self.memory_bytes.div_ceil(4 << 20))
    }
}

/// The properties of a service that affect its placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceInput {
    pub id: ServiceId,
    /// The number of slots, or of runners for a job. Global services ignore it.
    pub replicas: u32,
    /// Whether the service runs one task on every eligible node.
    pub global: bool,
    /// The progress of the job, if the service is a job.
    pub job: Option<Job>,
    /// The resources that each task reserves.
    pub reserved: Amounts,
    /// The resources that a running task of a pending slot holds, if the reservation was raised since.
    pub stranded: Option<Amounts>,
    pub constraints: Vec<Constraint>,
    /// The supported operating systems and architectures. An empty list matches every node.
    pub platforms: Vec<(String, String)>,
    /// The CDI devices that a node must announce. Any number of tasks can share them.
    pub devices: BTreeSet<DeviceName>,
    /// The labels over which the tasks are spread, most important first.
    pub spread: Vec<Spread>,
    /// The maximum number of tasks per node, or 0 for no limit.
    pub replicas_per_node_max: u32,
    /// Whether running slots stay on their nodes. The pinned slots themselves are listed in [`Inputs::pinned`].
    pub pinned: bool,
    /// The number of slots that rebalancing may move at the same time. `None` if placement ignores the service's
    /// [`Inputs::locations`].
    pub moves_max: Option<u32>,
    /// Whether no move for balance may begin, because the tasks need their hosts or have volumes of their image.
    pub not_rebalanced: bool,
    /// The nodes that cannot start the service's tasks and therefore get no slots. Running tasks may continue there.
    pub avoided: BTreeSet<NodeId>,
    /// The bindings of the slots that have their own volumes, by slot number. In a job, they are by runner.
    pub bindings: BTreeMap<u32, Binding>,
    /// The generic resources and shared host-mode ports that each task needs.
    pub exclusive: Exclusive,
}

impl ServiceInput {
    /// Creates a service with `replicas` slots and no requirements.
    pub fn plain(id: ServiceId, replicas: u32) -> Self {
        Self {
            id,
            replicas,
            global: false,
            job: None,
            reserved: Amounts::default(),
            stranded: None,
            constraints: Vec::new(),
            platforms: Vec::new(),
            devices: BTreeSet::new(),
            spread: Vec::new(),
            replicas_per_node_max: 0,
            pinned: false,
            moves_max: None,
            not_rebalanced: false,
            avoided: BTreeSet::new(),
            bindings: BTreeMap::new(),
            exclusive: Exclusive::default(),
        }
    }

    /// Returns `true` if a node meets the constraints, and has a supported platform and the shared devices. Capacity
    /// is not checked.
    pub fn may_run_on(&self, node: &NodeInput) -> bool {
        let meets = |constraint| node.meets(constraint) || mutation::on(Mutation::ConstraintsIgnored);
        self.constraints.iter().all(meets) && node.runs(&self.platforms) && self.missing_device(node).is_none()
    }

    /// Returns a shared device that the node does not announce.
    pub fn missing_device(&self, node: &NodeInput) -> Option<&DeviceName> {
        self.devices.iter().find(|device| !device.is_announced(&node.engine_labels))
    }

    /// Returns `true` if a node belongs to the service's pool, which means that it could get a slot if it were empty.
    pub(super) fn may_be_placed_on(&self, node: &NodeInput) -> bool {
        node.active && self.may_run_on(node) && self.reserved.fits(&node.capacity) && !self.avoided.contains(&node.id)
    }
}

/// The progress of a job.
///
/// Placement assigns nodes to a job's *runners*, one for each concurrent task, and not to its slots. With `n` runners,
/// each runner works through every `n`-th slot in order, independently of the others. Completing a slot therefore
/// moves nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Job {
    /// The number of slots of a replicated job, which are numbered from 0.
    pub slots: u32,
    /// The completed slots.
    pub done: SlotSet,
}

impl Job {
    /// Returns the runner of a slot. Runners are numbered from 1.
    pub fn runner(&self, runners: u32, slot: u32) -> u32 {
        slot % runners.max(1) + 1
    }

    /// Returns the next slot of a runner, or `None` if the runner has completed all its slots.
    pub fn turn(&self, runners: u32, runner: u32) -> Option<u32> {
        (runner.saturating_sub(1)..self.slots).step_by(runners.max(1) as usize).find(|slot| !self.done.contains(*slot))
    }
}

/// The properties of a node that affect placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeInput {
    pub id: NodeId,
    pub hostname: String,
    pub manager: bool,
    /// The operating system, such as `linux`.
    pub os: String,
    /// The architecture, such as `amd64`.
    pub architecture: String,
    /// The labels that operators have set on the node.
    pub labels: BTreeMap<String, String>,
    /// The labels with which the daemon was started.
    pub engine_labels: BTreeMap<String, String>,
    pub capacity: Amounts,
    /// Whether the node accepts new tasks. An inactive node keeps only its slots in [`Inputs::pinned`].
    pub active: bool,
}

impl NodeInput {
    /// Returns the value of an attribute. A missing label gives an empty string.
    pub fn attribute(&self, attribute: &Attribute) -> Cow<'_, str> {
        Cow::Borrowed(match attribute {
            Attribute::Id => return Cow::Owned(self.id.to_string()),
            Attribute::Hostname => &self.hostname,
            Attribute::Role if self.manager => "manager",
            Attribute::Role => "worker",
            Attribute::Os => &self.os,
            Attribute::Architecture => &self.architecture,
            Attribute::NodeLabel(name) => self.labels.get(name).map_or("", String::as_str),
            Attribute::EngineLabel(name) => self.engine_labels.get(name).map_or("", String::as_str),
        })
    }

    /// Returns `true` if the node meets a constraint.
    pub fn meets(&self, constraint: &Constraint) -> bool {
        let actual = self.attribute(&constraint.attribute);
        let wanted = constraint.value.as_str();

        let same = match constraint.attribute {
            Attribute::Architecture => same_architecture(&actual, wanted),
            Attribute::Id
            | Attribute::Hostname
            | Attribute::Role
            | Attribute::Os
            | Attribute::NodeLabel(_)
            | Attribute::EngineLabel(_) => actual.eq_ignore_ascii_case(wanted),
        };
        same == constraint.equal
    }

    /// Like [`ServiceInput::may_run_on`], but for any spec of a service.
    pub fn suits(&self, spec: &ServiceSpec) -> bool {
        spec.placement.constraints.iter().all(|constraint| self.meets(constraint))
            && self.runs(&spec.platforms())
            && spec.task.shared_devices().iter().all(|device| device.is_announced(&self.engine_labels))
    }

    /// Returns `true` if the node can run an image for these platforms.
    pub fn runs(&self, platforms: &[(String, String)]) -> bool {
        let matches = |(os, architecture): &(String, String)| {
            (os.is_empty() || os.eq_ignore_ascii_case(&self.os))
                && (architecture.is_empty() || same_architecture(architecture, &self.architecture))
        };
        platforms.is_empty() || platforms.iter().any(matches)
    }
}

fn same_architecture(one: &str, other: &str) -> bool {
    let canonical = |text: &str| match text.to_ascii_lowercase().as_str() {
        "x86_64" | "x86-64" => String::from("amd64"),
        "aarch64" => String::from("arm64"),
        other => String::from(other),
    };
    canonical(one) == canonical(other)
}

/// A node that has a task in a slot. The slot stays there unless it has a reason to move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location {
    pub slot: (ServiceId, u32),
    pub node: NodeId,
    pub phase: Phase,
}

/// The state of the task at a [`Location`]. If a slot has several locations, the earliest phase in this list wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    Running,
    Starting,
    /// The task has exited by itself, and the node keeps the slot for the next task.
    Exited,
    /// The task is stopping or was stopped.
    Stopping,
    /// The node has restarted since it reported the task.
    Unknown,
    /// The slot has completed or has no attempts left. Such a location does not keep the slot on its node.
    Finished,
}

/// All inputs of placement. Services and nodes may be in any order, but their ids must be unique.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inputs {
    /// All services. The list is shared between inputs, because most changes affect only nodes.
    pub services: Arc<Vec<ServiceInput>>,
    /// The nodes that are up. Each node is shared between inputs, because most changes affect only a few nodes.
    pub nodes: Vec<Arc<NodeInput>>,
    /// The slots that should stay on their nodes: slots on paused nodes, running slots of pinned services, and slots
    /// whose previous revision mounts a volume there. An active node must still be eligible and have room.
    pub pinned: BTreeMap<(ServiceId, u32), NodeId>,
    /// The nodes whose tasks would pin these slots if the slots were not pinned to another node.
    pub overridden: BTreeMap<(ServiceId, u32), NodeId>,
    /// The slots of pinned services that start no further task, and therefore get no new pin.
    pub finished: BTreeSet<(ServiceId, u32)>,
    /// The maximum number of tasks per node, including pinned slots. 0 means [`TASKS_PER_NODE_MAX`].
    pub tasks_per_node_max: u32,
    /// The tasks of the services that have [`ServiceInput::moves_max`], sorted by slot and then by age, oldest first.
    pub locations: Arc<Vec<Location>>,
    /// The nodes to which rebalancing may move slots.
    pub stability: BTreeMap<NodeId, Stability>,
    /// Whether a member that has not left is missing from [`Inputs::nodes`].
    pub has_down_members: bool,
    /// Whether rebalancing ignores [`ServiceInput::moves_max`]. Forecasts use this to skip to the final result.
    pub moves_at_once: bool,
}

impl Inputs {
    /// Creates inputs without pinned slots.
    pub fn new(services: Vec<ServiceInput>, nodes: Vec<NodeInput>) -> Self {
        let nodes = nodes.into_iter().map(Arc::new).collect();
        Self { services: Arc::new(services), nodes, ..Self::default() }
    }

    /// Returns `true` if all members are up, active and stable.
    pub fn is_complete(&self) -> bool {
        !self.has_down_members && self.nodes.iter().all(|node| node.active && self.stability.contains_key(&node.id))
    }

    /// Returns the free capacity of an empty node.
    pub(crate) fn room(&self, capacity: Amounts) -> Room {
        let limit = TASKS_PER_NODE_MAX as u32;
        let tasks = if self.tasks_per_node_max == 0 { limit } else { self.tasks_per_node_max.min(limit) };
        Room { amounts: capacity, tasks }
    }

    /// Sorts the nodes and the services by id.
    pub(crate) fn sort(&mut self) {
        self.nodes.sort_by_key(|node| node.id);
        if !self.services.is_sorted_by_key(|service| service.id) {
            Arc::make_mut(&mut self.services).sort_by_cached_key(|service| service.id);
        }
    }
}
