//! Tasks of services that are not rebalanced stay on their node, whoever joins or returns, as long as that node is up
//! and not drained.
//!
//! Input: the containers of a quiet world before a loss, a return, a drain or a join. Output: whether any of their
//! slots is assigned to another node after it.

use std::collections::BTreeMap;

use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::{NodeId, ServiceId};

use crate::world::World;

/// The node on which each of these slots runs.
#[derive(Debug)]
pub(crate) struct Kept(BTreeMap<(ServiceId, u32), NodeId>);

/// Records where these slots run, in a quiet world.
pub(crate) fn note(world: &World) -> Kept {
    let mut kept = BTreeMap::new();
    for (index, core) in world.up() {
        for order in world.nodes[index].containers.running() {
            let (slot, service) = ((order.service, order.slot), core.intent().service(&order.service));
            let here = core.plan().assignments.get(&slot) == Some(&world.nodes[index].id);
            if here && service.is_some_and(|service| service.spec.is_pinned()) {
                kept.insert(slot, world.nodes[index].id);
            }
        }
    }
    Kept(kept)
}

/// Compares that with the present plan of the first node that is up; all have the same one. Slots that ran on `gone`,
/// which was lost or drained meanwhile, may be anywhere.
pub(crate) fn check(world: &World, kept: &Kept, gone: Option<NodeId>) -> Result<(), String> {
    let Some((_, core)) = world.up().next() else { return Err("kept: no node is up".to_owned()) };
    for (slot, node) in kept.0.iter().filter(|(_, node)| Some(**node) != gone) {
        let wanted = core.intent().nodes().get(node).map(|node| node.spec.availability).unwrap_or_default();
        let Some(service) = core.intent().service(&slot.0).filter(|_| wanted != Availability::Drain) else { continue };
        let now = core.plan().assignments.get(slot);
        if now != Some(node) {
            let name = &service.spec.name;
            return Err(format!("kept: slot {} of {name} stayed on {node}, and is now to run on {now:?}", slot.1));
        }
    }
    Ok(())
}
