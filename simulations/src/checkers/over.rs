//! Promise 4: no node starts a task in a slot that has completed or has no attempts left for that revision.
//!
//! During the fault phase a node may still do so, in a partition or before it learns the outcome. The finished slots
//! are therefore recorded from the nodes' reports each time the healed world is stable. After that, none of them may
//! start again, whichever nodes fail, are drained, return or join. A slot with a running task is never finished, even
//! if some node has given up on it.

use std::collections::{BTreeMap, BTreeSet};

use shoal_cluster::TaskOrder;
use shoal_cluster::intent::model::service::RestartCondition;
use shoal_cluster::reports::attempts::{Attempts, AttemptsKey};

use super::assertions::Assertion;
use super::exceptions::{self, Exception};
use crate::node::Node;
use crate::world::World;

/// The finished slots, each with its revision.
pub(crate) type Over = BTreeSet<AttemptsKey>;

/// Returns the slots that are finished now.
pub(crate) fn note(world: &World) -> Over {
    let running = world.nodes.iter().flat_map(|node| node.containers.running());
    let running: Over = running.map(|order| (order.service, order.slot, order.revision)).collect();

    let own = world.up().filter_map(|(index, core)| core.reports().of(&world.nodes[index].id));
    // The reports of nodes that are down also apply. All live nodes have the same copies of them.
    let relayed = world.up().take(1).flat_map(|(_, core)| core.reports().iter().map(|(_, report)| report));

    // If two sides of a partition disagree, the higher number of attempts wins.
    let mut known: BTreeMap<AttemptsKey, &Attempts> = BTreeMap::new();
    for (key, past) in own.chain(relayed).flat_map(|report| &report.attempts) {
        let most = known.entry(*key).or_insert(past);
        *most = past.max(*most);
    }

    let over = known.into_iter().filter(|(key, past)| past.is_over() && !running.contains(key));
    over.map(|(key, _)| key).collect()
}

/// Checks that a node does not start a task in a finished slot.
pub(super) fn starts(over: &mut Over, nodes: &[Node], order: &TaskOrder) -> Result<(), String> {
    Assertion::Over.reach_if(!over.is_empty());
    let key = (order.service, order.slot, order.revision);
    if over.contains(&key) && Exception::OverAfterIsolation.when(is_tried_again(nodes, order)) {
        over.remove(&key);
    }
    if over.contains(&key) {
        return Err(format!("starts slot {} of {}, which had finished", order.slot, order.service_name));
    }
    Ok(())
}

/// Returns `true` if a node has reset the count of a slot's exits, as it does when it is no longer cut off.
fn is_tried_again(nodes: &[Node], order: &TaskOrder) -> bool {
    let key = (order.service, order.slot, order.revision);
    let reports = nodes.iter().filter_map(|node| exceptions::readable_core(node)?.reports().of(&node.id));
    let latest = reports.filter_map(|report| report.attempts.get(&key)).max();
    order.spec.restart.condition != RestartCondition::None
        && latest.is_some_and(|past| !past.is_over() && past.in_a_row == 0)
}
