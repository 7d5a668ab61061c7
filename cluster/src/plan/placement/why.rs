//! Explains to operators why a slot is on its node, or why it is pending.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;

use super::exclusive::Ledger;
use super::input::{NodeInput, ServiceInput};
use super::tier::{POSITIONS, walk};
use super::{Assignments, Binding, Inputs, NOWHERE, PINNED, Phase, Placement, VolumeObstacle};
use crate::id::{NodeId, ServiceId};
use crate::intent::model::service::devices::DeviceName;

/// The reason for a slot's placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Why {
    /// The node is the slot's first choice, given the spread over nodes and labels.
    Home,
    /// The nodes that the slot prefers are full or have reached their quota.
    Displaced {
        /// The nodes that rejected the slot, starting with its first choice.
        refused: Vec<NodeId>,
    },
    /// All nodes that the slot prefers rejected it, so it went to another node that had room.
    LastRoom,
    /// The slot already has a task on the node, and no reason to move.
    Kept,
    /// The slot's first choice has its quota of the service or is full, because of tasks that already run there.
    Spread,
    /// The slot's node is paused and keeps its running tasks.
    Paused,
    /// The slot stays on its node because its service is not rebalanced or has a volume there.
    Pinned,
    /// The slot runs where the generic resources or shared host-mode ports that it needs are free.
    Exclusive,
    /// The slot has its own volumes, and runs on the node that holds them.
    WithVolume,
    /// The slot has its own volumes, and cannot run where they are.
    WaitsForVolume(VolumeObstacle),
    /// The service is global and runs one task on every eligible node.
    Global,
    /// The slot belongs to a job and has completed.
    Done,
    /// The slot belongs to a job and waits for another slot to complete.
    NotYet {
        /// The slot that runs first.
        before: u32,
    },
    /// No node can run the slot.
    Pending(Obstacles),
}

/// The number of nodes that cannot run a slot, by reason. Each node is counted once, under its first reason.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Obstacles {
    /// The total number of nodes that are up.
    pub nodes: usize,
    /// Nodes that are paused or drained.
    pub unavailable: usize,
    /// Nodes that do not meet a constraint, for each constraint as it was written.
    pub constraints: Vec<(String, usize)>,
    /// Nodes whose operating system or architecture the image does not support.
    pub platform: usize,
    /// Nodes that do not announce a shared device, for each device.
    pub devices: BTreeMap<DeviceName, usize>,
    /// Nodes whose total capacity is less than the task reserves.
    pub too_small: usize,
    /// Nodes that have reported that they cannot start the service's tasks.
    pub avoided: usize,
    /// Nodes that have reached the service's limit of replicas per node.
    pub replicas_max: usize,
    /// Nodes that have reached the limit of tasks per node.
    pub crowded: usize,
    /// Nodes on which another service uses one of the service's host-mode ports.
    pub ports: usize,
    /// Nodes whose CPU or memory is reserved by other tasks, or that have too few free generic resources.
    pub full: usize,
}

impl Placement {
    /// Explains the placement of a slot. Returns `None` if the slot does not exist.
    pub fn why(&self, service: &ServiceId, slot: u32) -> Option<Why> {
        let service_index = self.service_index(service)?;
        let placed = &self.services[service_index];
        let input = &self.inputs.services[service_index];
        if input.job.as_ref().is_some_and(|job| job.done.contains(slot)) {
            return Some(Why::Done);
        }
        if placed.global {
            return Some(Why::Global);
        }

        // Placement knows a job's runners, not its slots.
        let slot = match &input.job {
            None => slot,
            Some(job) if slot >= job.slots => return None,
            Some(job) => {
                let runner = job.runner(input.replicas, slot);
                let turn = job.turn(input.replicas, runner).filter(|turn| *turn != slot);
                match turn {
                    Some(before) => return Some(Why::NotYet { before }),
                    None => runner,
                }
            }
        };

        if !(1..=input.replicas).contains(&slot) {
            return None;
        }
        if slot > placed.replicas {
            return Some(Why::Pending(self.obstacles(service)?));
        }

        let index = placed.first as usize + slot as usize - 1;
        let binding = input.bindings.get(&slot).copied().unwrap_or(Binding::New);
        let node = self.slot_nodes()[index];
        if node == NOWHERE
            && let Some(obstacle) = VolumeObstacle::new(&self.inputs, input, binding, self.assigned(service_index))
        {
            return Some(Why::WaitsForVolume(obstacle));
        }

        let position = self.slots.position[index];
        Some(match position {
            PINNED if binding != Binding::New => Why::WithVolume,
            PINNED if node == NOWHERE => Why::Pending(self.obstacles(service)?),
            PINNED if node != self.slots.node[index] => Why::Exclusive,
            PINNED if self.slots.is_pinned_active(index) && !input.exclusive.is_empty() => Why::Exclusive,
            PINNED if self.slots.is_pinned_active(index) => Why::Pinned,
            PINNED => Why::Paused,
            _ if node == NOWHERE => Why::Pending(self.obstacles(service)?),
            _ if node != self.slots.node[index] && self.has_task(&(*service, slot), node) => Why::Kept,
            _ if node != self.slots.node[index] => Why::Spread,
            0 => Why::Home,
            POSITIONS => Why::LastRoom,
            _ => {
                let tried =
                    (0..position).map(|earlier| walk(&self.topology, placed, &self.slots, index as u32, earlier));
                let mut refused: Vec<NodeId> = Vec::new();
                for node in tried.map(|node| self.topology.nodes[usize::from(node)].id) {
                    if !refused.contains(&node) {
                        refused.push(node);
                    }
                }
                Why::Displaced { refused }
            }
        })
    }

    /// Returns `true` if a slot is pending because other slots fill a node on which it could run.
    pub fn lacks_room(&self) -> bool {
        let is_pending = |slot: usize| self.slot_nodes()[slot] == NOWHERE && !self.slots.is_pinned(slot);
        let pending = self.services.iter().filter(|service| service.range().any(is_pending));
        pending.filter_map(|service| self.obstacles(&service.id)).any(|nodes| nodes.full + nodes.crowded > 0)
    }

    fn has_task(&self, slot: &(ServiceId, u32), node: u16) -> bool {
        let locations = &self.inputs.locations;
        let later = &locations[locations.partition_point(|location| location.slot < *slot)..];
        let mut own = later.iter().take_while(|location| location.slot == *slot);
        let id = self.topology.nodes[usize::from(node)].id;
        own.any(|location| location.node == id && location.phase != Phase::Finished)
    }

    fn obstacles(&self, service: &ServiceId) -> Option<Obstacles> {
        let index = self.service_index(service)?;
        Some(Obstacles::new(
            &self.inputs.nodes,
            &self.inputs.services[index],
            self.assigned(index),
            &self.crowded(),
            &self.ledger,
        ))
    }

    /// Returns the node of each assigned slot of the service with this index.
    fn assigned(&self, service_index: usize) -> impl Iterator<Item = NodeId> {
        let placed = self.slot_nodes()[self.services[service_index].range()].iter();
        placed.filter_map(|node| self.topology.nodes.get(usize::from(*node)).map(|node| node.id))
    }
}

impl Obstacles {
    /// Counts the reasons why nodes cannot run another slot of a service. Returns `None` if the service does not
    /// exist. The cost is linear in the number of nodes and of the service's slots.
    pub fn of(inputs: &Inputs, assignments: &Assignments, service: &ServiceId) -> Option<Self> {
        let input = inputs.services.iter().find(|input| input.id == *service)?;
        let assigned = assignments.slots(service).map(|(_, node)| node);
        let ledger = if input.exclusive.ports.is_empty() { Ledger::default() } else { Ledger::of(inputs, assignments) };
        Some(Self::new(&inputs.nodes, input, assigned, assignments.crowded(), &ledger))
    }

    /// `assigned` yields the node of each assigned slot, and `crowded` holds the nodes that are at their task limit.
    fn new(
        nodes: &[Arc<NodeInput>],
        service: &ServiceInput,
        assigned: impl Iterator<Item = NodeId>,
        crowded: &BTreeSet<NodeId>,
        ledger: &Ledger,
    ) -> Self {
        let mut siblings: BTreeMap<NodeId, u32> = BTreeMap::new();
        for node in assigned {
            *siblings.entry(node).or_default() += 1;
        }

        let mut obstacles = Self { nodes: nodes.len(), ..Self::default() };
        for node in nodes {
            let siblings = siblings.get(&node.id).copied().unwrap_or_default();
            if obstacles.count_ineligible(service, node) {
                continue;
            }
            if service.replicas_per_node_max > 0 && siblings >= service.replicas_per_node_max {
                obstacles.replicas_max += 1;
            } else if !ledger.has_ports(&service.exclusive, node) {
                obstacles.ports += 1;
            } else if crowded.contains(&node.id) {
                obstacles.crowded += 1;
            } else {
                obstacles.full += 1;
            }
        }

        obstacles
    }

    /// Counts a node that could not run the service even if it were empty. Returns `false` if the node is eligible.
    fn count_ineligible(&mut self, service: &ServiceInput, node: &NodeInput) -> bool {
        if !node.active {
            self.unavailable += 1;
        } else if let Some(constraint) = service.constraints.iter().find(|constraint| !node.meets(constraint)) {
            let text = constraint.to_string();
            match self.constraints.iter_mut().find(|(known, _)| *known == text) {
                Some((_, count)) => *count += 1,
                None => self.constraints.push((text, 1)),
            }
        } else if !node.runs(&service.platforms) {
            self.platform += 1;
        } else if let Some(device) = service.missing_device(node) {
            *self.devices.entry(device.clone()).or_default() += 1;
        } else if !service.reserved.fits(&node.capacity) {
            self.too_small += 1;
        } else if service.avoided.contains(&node.id) {
            self.avoided += 1;
        } else {
            return false;
        }
        true
    }
}

impl fmt::Display for Obstacles {
    /// Formats the reasons as Swarm does: `no suitable node (…; …)`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.nodes == 0 {
            return f.write_str("no suitable node (no node is up)");
        }

        f.write_str("no suitable node (")?;
        let mut separator = "";
        let mut write_reason = |f: &mut fmt::Formatter<'_>, what: fmt::Arguments<'_>, nodes: usize| {
            if nodes == 0 {
                return Ok(());
            }
            let result = write!(f, "{separator}{what} on {nodes} node{}", if nodes == 1 { "" } else { "s" });
            separator = "; ";
            result
        };

        write_reason(f, format_args!("not available"), self.unavailable)?;
        for (constraint, nodes) in &self.constraints {
            write_reason(f, format_args!("scheduling constraint {constraint} not satisfied"), *nodes)?;
        }
        write_reason(f, format_args!("unsupported platform"), self.platform)?;
        for (device, nodes) in &self.devices {
            write_reason(f, format_args!("no device {device}"), *nodes)?;
        }
        write_reason(f, format_args!("more reserved than the node has"), self.too_small)?;
        write_reason(f, format_args!("its tasks cannot start"), self.avoided)?;
        write_reason(f, format_args!("max replicas per node limit exceeded"), self.replicas_max)?;
        write_reason(f, format_args!("host-mode port already in use"), self.ports)?;
        write_reason(f, format_args!("no address for another task"), self.crowded)?;
        write_reason(f, format_args!("insufficient resources"), self.full)?;
        f.write_str(")")
    }
}

impl fmt::Display for Why {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Home => f.write_str("it is here to spread the service's tasks evenly"),
            Self::Displaced { refused } => {
                write!(f, "{} preferred node(s) are full or have reached their quota", refused.len())
            }
            Self::LastRoom => f.write_str("all its preferred nodes are full or have reached their quota"),
            Self::Kept => f.write_str("it was started on this node and has had no reason to move"),
            Self::Spread => f.write_str("this node has room and few other tasks of the service"),
            Self::Paused => f.write_str("its node is paused and keeps its running tasks"),
            Self::Pinned => {
                f.write_str("it stays on this node because its service is not rebalanced or has a volume here")
            }
            Self::Exclusive => f.write_str("this node has the generic resources or the host-mode ports that it needs"),
            Self::WithVolume => f.write_str("its volume is on this node"),
            Self::WaitsForVolume(obstacle) => obstacle.fmt(f),
            Self::Global => f.write_str("the service is global and runs one task on every eligible node"),
            Self::Done => f.write_str("it has completed"),
            Self::NotYet { before } => {
                write!(f, "it waits for slot {before} because the job is at its concurrency limit")
            }
            Self::Pending(obstacles) => obstacles.fmt(f),
        }
    }
}
