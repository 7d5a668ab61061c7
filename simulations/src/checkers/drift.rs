//! Detects inputs of placement that change by themselves while a phase of the run tests another change.
//!
//! A service that cannot start avoids one node after another, and a restarted daemon forgets the exited tasks that
//! pinned slots to it. Both change the room that is left for other services.

use std::collections::{BTreeMap, BTreeSet};

use shoal_cluster::{Cluster, NodeId, ServiceId};

use crate::workload;
use crate::world::World;

type Slot = (ServiceId, u32);

/// The inputs at the start of a phase, and the changes that any node has seen since.
#[derive(Clone, Debug)]
pub(crate) struct Drift {
    avoided: Vec<(ServiceId, NodeId)>,
    /// The pinned slots that have no task which keeps running.
    idle_pins: BTreeMap<Slot, NodeId>,
    pub(super) avoids_other_nodes: bool,
    pub(super) has_lost_pin: bool,
    /// The slots whose task was stopped because the slot was no longer assigned to its node.
    pub(super) reassigned: BTreeSet<Slot>,
}

impl Drift {
    /// Records the inputs of a stable world.
    pub(crate) fn note(world: &World) -> Option<Self> {
        let (_, core) = world.up().next()?;
        let mut idle_pins = core.plan().inputs().pinned.clone();
        for order in world.nodes.iter().flat_map(|node| node.containers.running()) {
            if workload::flaw(order).is_none() {
                idle_pins.remove(&(order.service, order.slot));
            }
        }

        Some(Self {
            avoided: avoided(core).collect(),
            idle_pins,
            avoids_other_nodes: false,
            has_lost_pin: false,
            reassigned: BTreeSet::new(),
        })
    }

    /// Compares the inputs of a node with the recorded inputs, unless the node is still waiting for reports.
    pub(crate) fn observe(&mut self, core: &Cluster) {
        if core.membership().others_up().iter().any(|node| core.reports().of(node).is_none()) {
            return;
        }

        let pinned = &core.plan().inputs().pinned;
        self.avoids_other_nodes |= !avoided(core).eq(self.avoided.iter().copied());
        self.has_lost_pin |= self.idle_pins.iter().any(|(slot, node)| pinned.get(slot) != Some(node));
    }
}

/// Returns each service with each node that it avoids.
pub(crate) fn avoided(core: &Cluster) -> impl Iterator<Item = (ServiceId, NodeId)> {
    core.plan().inputs().services.iter().flat_map(|service| service.avoided.iter().map(|node| (service.id, *node)))
}
