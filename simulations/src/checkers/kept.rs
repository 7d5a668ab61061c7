//! Checks that pinned slots stay on their node as long as that node is up and not drained, and that a failure or a
//! drain moves only the slots of the affected node.
//!
//! The checker records the slots in a stable world, and compares them with the plan after a node has failed, returned,
//! been drained or joined. If a service [holds up](rebalancing::held_up_nodes) the share of a node, rebalancing is not
//! over, and unpinned slots may move to that node. A rollout that ends in the meantime is a second change, after which
//! nodes even out services.

use std::collections::{BTreeMap, BTreeSet};

use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::service::{Mode, Reserved, Service};
use shoal_cluster::{Cluster, NodeId, ServiceId};

use super::assertions::Assertion;
use super::exceptions::Exception;
use super::{rebalancing, replicas, start_failures};
use crate::workload::ZONE;
use crate::world::World;

#[derive(Debug)]
pub(crate) struct Kept {
    /// The node of each slot that must stay.
    slots: BTreeMap<(ServiceId, u32), NodeId>,
    held_up_nodes: BTreeSet<NodeId>,
    /// The services whose rollout has not ended.
    rolling: BTreeSet<ServiceId>,
}

/// Records where the pinned slots run. The world must be stable.
pub(crate) fn note(world: &World) -> Kept {
    note_services(world, |service| service.spec.is_pinned())
}

/// Like [`note`], but also records the slots that must survive the failure or drain of another node. Slots that
/// reserve resources are left out if they may have to make room.
pub(crate) fn note_bystanders(world: &World) -> Kept {
    note_services(world, |service| {
        let is_replicated = service.spec.mode == Mode::Replicated;
        service.spec.is_pinned()
            || (is_replicated && !Exception::KeptReservation.when(service.spec.reserved != Reserved::default()))
    })
}

fn note_services(world: &World, must_stay: impl Fn(&Service) -> bool) -> Kept {
    let mut kept = BTreeMap::new();
    for (index, core) in world.up() {
        for order in world.nodes[index].containers.running() {
            let slot = (order.service, order.slot);
            let service = core.intent().service(&order.service);
            let here = core.plan().assignments.get(&slot) == Some(&world.nodes[index].id);
            // During an update, the volumes of the previous revision pin a slot instead of its task.
            let volumes = replicas::base_volumes_elsewhere(core, &order.service, order.slot, world.nodes[index].id);
            let follows_volumes = volumes.is_some() && service.is_some_and(|service| service.spec.is_pinned());
            if here
                && !Exception::KeptOldVolumes.when(follows_volumes)
                && !start_failures::is_affected(core, &order.service)
                && service.is_some_and(&must_stay)
            {
                kept.insert(slot, world.nodes[index].id);
            }
        }
    }

    let core = world.up().next().map(|(_, core)| core);
    Kept {
        slots: kept,
        held_up_nodes: core.map_or_default(rebalancing::held_up_nodes),
        rolling: core.map_or_default(rolling),
    }
}

fn rolling(core: &Cluster) -> BTreeSet<ServiceId> {
    core.intent().rolling().map(|service| service.id).collect()
}

/// Compares the recorded nodes with the current plan. Slots that ran on `gone`, the failed or drained node, may move.
pub(crate) fn check(world: &World, kept: &Kept, gone: Option<NodeId>) -> Result<(), String> {
    let Some((_, core)) = world.up().next() else { return Err("kept: no node is up".to_owned()) };
    let has_rollout_ended = !kept.rolling.is_subset(&rolling(core));

    for (slot, node) in kept.slots.iter().filter(|(_, node)| Some(**node) != gone) {
        let wanted = core.intent().nodes().get(node).map_or_default(|node| node.spec.availability);
        let Some(service) = core.intent().service(&slot.0).filter(|_| wanted != Availability::Drain) else { continue };
        let now = core.plan().assignments.get(slot);
        let is_rebalanced = |to: &NodeId| {
            kept.held_up_nodes.contains(to) || (has_rollout_ended && has_evened_out(core, service, *node, *to))
        };
        if !service.spec.is_pinned()
            && now != Some(node)
            && Exception::KeptRebalanced.when(now.is_some_and(is_rebalanced))
        {
            continue;
        }

        Assertion::Kept.reach();
        // A node that runs more tasks than its limit allows keeps them all, whichever of their slots are assigned.
        if now != Some(node)
            && !(now.is_none() && Exception::KeptOverLimit.when(runs_over_limit(world, service, node, slot.1)))
        {
            let name = &service.spec.name;
            return Err(format!(
                "kept: slot {} of {name} should stay on {node}, but is now assigned to {now:?}",
                slot.1
            ));
        }
    }

    Ok(())
}

/// Returns `true` if a slot's old node still has at least as many slots of the service as its new node. If the service
/// is spread over zones and the slot has changed its zone, the zones are compared instead.
fn has_evened_out(core: &Cluster, service: &Service, from: NodeId, to: NodeId) -> bool {
    let zone = |id: NodeId| core.intent().nodes().get(&id).and_then(|node| node.spec.labels.get(ZONE));
    let by_zone = !service.spec.placement.spread.is_empty() && zone(from) != zone(to);
    let count = |id: NodeId| {
        let slots = core.plan().assignments.slots(&service.id);
        slots.filter(|(_, at)| if by_zone { zone(*at) == zone(id) } else { *at == id }).count()
    };
    count(from) >= count(to)
}

/// Returns `true` if a node runs a slot, and more tasks of the service than its limit per node.
pub(super) fn runs_over_limit(world: &World, service: &Service, node: &NodeId, slot: u32) -> bool {
    let orders = world.nodes.iter().filter(|machine| machine.id == *node).flat_map(|at| at.containers.running());
    let slots: Vec<u32> = orders.filter(|order| order.service == service.id).map(|order| order.slot).collect();
    let limit = service.spec.placement.replicas_per_node_max as usize;
    limit > 0 && slots.len() > limit && slots.contains(&slot)
}
