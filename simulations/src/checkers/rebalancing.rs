//! Checks that nodes become stable, and that rebalancing respects each service's update parallelism.

use std::collections::{BTreeMap, BTreeSet};

use shoal_cluster::plan::placement::{Amounts, Assignments, Phase};
use shoal_cluster::reports::stability::Stability;
use shoal_cluster::{Cluster, NodeId, ServiceId};

use super::assertions::Assertion;
use super::exceptions::{self, Exception};
use super::{kept, start_failures};
use crate::world::World;

/// Checks that every active node is stable and no recovery is in progress. Until then, rebalancing may still begin.
pub(super) fn check(world: &mut World) -> Result<(), String> {
    for (index, core) in world.up() {
        Assertion::RebalancingEnds.reach();
        if core.plan().is_recovering() {
            return Err(format!("the recovery has not ended on node {index}"));
        }

        let inputs = core.plan().inputs();
        if let Some(node) = inputs.nodes.iter().find(|node| node.active && !inputs.stability.contains_key(&node.id)) {
            return Err(format!("node {index} does not consider {} stable", node.hostname));
        }
    }
    Ok(())
}

/// Returns the nodes that ask for their share and wait for a service that may not begin another move. In a stable
/// world, that happens if its rollout is stuck, or if tasks that never finish starting use up its parallelism.
pub(super) fn held_up_nodes(core: &Cluster) -> BTreeSet<NodeId> {
    let plan = core.plan();
    let inputs = plan.inputs();
    let mut held_up = BTreeSet::new();

    for service in inputs.services.iter() {
        let Some(moves_max) = service.moves_max else { continue };
        let is_changing = |(slot, node): &(u32, NodeId)| {
            let mut tasks = inputs.locations.iter().filter(|at| at.slot == (service.id, *slot) && at.node == *node);
            tasks.all(|task| matches!(task.phase, Phase::Starting | Phase::Stopping))
        };
        if plan.assignments.slots(&service.id).filter(is_changing).count() < moves_max as usize {
            continue;
        }

        let eligible = inputs.nodes.iter().filter(|node| service.may_run_on(node)).map(|node| node.id);
        held_up.extend(eligible.filter(|id| inputs.stability.get(id) == Some(&Stability::WantsShare)));
    }
    held_up
}

/// Returns a node's current assignments, for a later call of [`respects_parallelism`].
pub(crate) fn assignments(world: &World, node: usize) -> Assignments {
    let core = exceptions::readable_core(&world.nodes[node]);
    core.map_or_default(|core| core.plan().assignments.clone())
}

/// Checks that no service has more slots on the move than its parallelism allows. It applies after a node has joined
/// or returned to a stable world. Services that reserve resources are skipped, because they may have to make room.
pub(crate) fn respects_parallelism(world: &World, node: usize, earlier: &Assignments) -> Result<(), String> {
    let Some(core) = exceptions::readable_core(&world.nodes[node]) else { return Ok(()) };

    let mut running: BTreeMap<(ServiceId, u32), BTreeSet<NodeId>> = BTreeMap::new();
    for machine in world.nodes.iter().filter(|machine| machine.is_up()) {
        for order in machine.containers.running() {
            running.entry((order.service, order.slot)).or_default().insert(machine.id);
        }
    }

    let inputs = core.plan().inputs();
    for input in inputs.services.iter().filter(|input| input.moves_max.is_some()) {
        let Some(service) = core.intent().service(&input.id) else { continue };
        let limit = service.spec.update.parallelism as usize;
        if limit == 0
            || Exception::RebalancingReservation.when(input.reserved != Amounts::default())
            || start_failures::is_affected(core, &input.id)
        {
            continue;
        }

        // A task on a node that is not eligible, or that is over its limit, moves as soon as it can.
        let is_eligible = |id: &NodeId| inputs.nodes.iter().any(|at| at.id == *id && at.active && input.may_run_on(at));
        let is_moving = |(slot, to): &(u32, NodeId)| {
            let may_stay = |id: &NodeId| is_eligible(id) && !kept::runs_over_limit(world, service, id, *slot);
            running.get(&(input.id, *slot)).is_some_and(|nodes| !nodes.contains(to) && nodes.iter().all(may_stay))
        };
        // In an unfinished update, slots return to the volumes of the previous revision without waiting.
        let is_free = |(slot, _): &(u32, NodeId)| !inputs.pinned.contains_key(&(input.id, *slot));
        let had_node =
            |(slot, _): &(u32, NodeId)| !Exception::RebalancingPending.when(earlier.get(&(input.id, *slot)).is_none());
        let moving =
            core.plan().assignments.slots(&input.id).filter(is_free).filter(is_moving).filter(had_node).count();
        Assertion::RebalancingParallelism.reach_if(moving > 0);
        if moving > limit {
            let name = &service.spec.name;
            return Err(format!("rebalancing: {moving} slots of {name} move at once, but its parallelism is {limit}"));
        }
    }

    Ok(())
}
