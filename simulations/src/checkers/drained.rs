//! Checks that a drained node runs no tasks.

use shoal_cluster::intent::model::node::Availability;

use super::assertions::Assertion;
use super::replicas;
use crate::world::World;

/// Uses the node availabilities that the first live node knows.
pub(super) fn check(world: &mut World) -> Result<(), String> {
    let Some((_, core)) = world.up().next() else { return Err("no node is up".to_owned()) };

    for (index, node) in world.nodes.iter().enumerate() {
        let wanted = core.intent().nodes().get(&node.id).map(|wanted| wanted.spec.availability);
        Assertion::Drained.reach_if(wanted == Some(Availability::Drain));
        if wanted == Some(Availability::Drain)
            && let Some(order) =
                node.containers.running().find(|order| !replicas::may_stay_behind(core, node.id, order))
        {
            return Err(format!("node {index} is drained and runs {}.{}", order.service_name, order.slot));
        }
    }

    Ok(())
}
