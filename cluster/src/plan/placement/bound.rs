//! Places the slots that have their own volumes. Such a slot runs on the node that holds its volumes, or waits.
//!
//! Unlike a pinned slot, a bound slot never goes to another node. See
//! `docs/internals/placement.md#volumes-per-slot`.

use core::fmt;

use super::{Assignments, Inputs, PINNED, Placement, Room, ServiceInput};
use crate::id::{NodeId, ServiceId};

/// The restriction that a slot's own volumes put on its placement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Binding {
    /// The volumes do not exist yet. The slot is placed as usual, and creates them.
    New,
    /// The volumes are on this node.
    Node(NodeId),
    /// The volumes are on different nodes.
    Apart,
    /// Another service has yet to create one of the volumes.
    Awaited,
}

/// The reason why a slot cannot run where its volumes are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeObstacle {
    NodeDown,
    /// The node is paused, drained or leaving.
    NodeUnavailable,
    /// The node does not meet the constraints, or has an unsupported platform.
    NodeIneligible,
    ReplicasMax,
    NodeFull,
    Apart,
    Awaited,
}

impl ServiceInput {
    /// Returns the binding of a slot that has its own volumes. Of a job's slots, only those whose turn it is have one.
    pub fn binding(&self, slot: u32) -> Option<Binding> {
        let Some(job) = self.job.as_ref().filter(|_| !self.bindings.is_empty()) else {
            return self.bindings.get(&slot).copied();
        };

        let runner = job.runner(self.replicas, slot);
        self.bindings.get(&runner).copied().filter(|_| job.turn(self.replicas, runner) == Some(slot))
    }

    /// Returns the number under which placement knows a slot. For a job, that is the number of the slot's runner.
    pub(crate) fn placed_as(&self, slot: u32) -> u32 {
        self.job.as_ref().map_or(slot, |job| job.runner(self.replicas, slot))
    }
}

impl Placement {
    /// Puts bound slots on their nodes, before any other slot. A bound slot that its node cannot take stays pending.
    pub(super) fn hold_bound(&mut self) {
        let inputs = self.inputs.clone();
        for (service_index, input) in inputs.services.iter().enumerate() {
            let first = self.services[service_index].first as usize;
            let numbers = 1..=self.services[service_index].replicas;

            for (number, binding) in input.bindings.iter().filter(|(number, _)| numbers.contains(*number)) {
                let holder = match binding {
                    Binding::New => continue,
                    Binding::Node(id) => self.node_index(id).map(|node| (id, node)),
                    Binding::Apart | Binding::Awaited => None,
                };

                let index = first + *number as usize - 1;
                self.slots.position[index] = PINNED;
                let Some((id, node)) = holder else { continue };

                // A paused node keeps the slot only while the slot has a live task there.
                let is_accepted = if self.topology.nodes[node].open {
                    let one_task = Room::default().with(input.reserved);
                    one_task.fits(&self.rooms[node]) && self.can_hold(service_index, node)
                } else {
                    inputs.pinned.get(&(input.id, *number)) == Some(id)
                };
                if is_accepted {
                    self.hold(service_index, index, node);
                }
            }
        }
    }
}

impl VolumeObstacle {
    /// Explains why a slot has no node. Returns `None` if the slot has a node, or if its own volumes do not restrict
    /// it.
    pub fn of(inputs: &Inputs, assignments: &Assignments, slot: &(ServiceId, u32)) -> Option<Self> {
        let service = inputs.services.iter().find(|service| service.id == slot.0)?;
        let binding = service.binding(slot.1).filter(|_| assignments.get(slot).is_none())?;
        Self::new(inputs, service, binding, assignments.slots(&slot.0).map(|(_, node)| node))
    }

    /// `assigned` yields the node of each assigned slot of the service.
    pub(super) fn new(
        inputs: &Inputs,
        service: &ServiceInput,
        binding: Binding,
        assigned: impl Iterator<Item = NodeId>,
    ) -> Option<Self> {
        let id = match binding {
            Binding::New => return None,
            Binding::Apart => return Some(Self::Apart),
            Binding::Awaited => return Some(Self::Awaited),
            Binding::Node(id) => id,
        };
        let Some(node) = inputs.nodes.iter().find(|node| node.id == id) else { return Some(Self::NodeDown) };

        let limit = service.replicas_per_node_max as usize;
        Some(if !node.active {
            Self::NodeUnavailable
        } else if !service.may_run_on(node) {
            Self::NodeIneligible
        } else if limit > 0 && assigned.filter(|node| *node == id).count() >= limit {
            Self::ReplicasMax
        } else {
            Self::NodeFull
        })
    }

    /// Returns the obstacle as a phrase about the node, or `None` if the obstacle is not one node.
    pub fn of_node(self) -> Option<&'static str> {
        match self {
            Self::NodeDown => Some("is down"),
            Self::NodeUnavailable => Some("accepts no tasks"),
            Self::NodeIneligible => Some("does not meet the service's constraints or platforms"),
            Self::ReplicasMax => Some("has reached the service's limit of replicas per node"),
            Self::NodeFull => Some("has insufficient resources"),
            Self::Apart | Self::Awaited => None,
        }
    }
}

impl fmt::Display for VolumeObstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.of_node() {
            Some(phrase) => write!(f, "the node that holds its volume {phrase}"),
            None if *self == Self::Apart => f.write_str("its volumes are on two nodes"),
            None => f.write_str("another service has yet to create its volume"),
        }
    }
}
