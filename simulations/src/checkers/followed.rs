//! Promise 2: a plan that was updated incrementally equals the plan that is computed from scratch.

use shoal_cluster::plan;

use super::assertions::Assertion;
use crate::node::SHOAL;
use crate::world::World;

/// Recomputes the plan of one node. Each call picks a different node.
pub(super) fn check(world: &mut World) -> Result<(), String> {
    let count = world.up().count().max(1);
    let Some((index, core)) = world.up().nth(world.trace.events() as usize % count) else { return Ok(()) };

    Assertion::Followed.reach();
    let recomputed = plan::plan(&SHOAL, core.intent(), core.membership(), core.reports());
    if recomputed == *core.plan() {
        Ok(())
    } else {
        Err(format!("the plan of node {index} differs from a recomputed plan"))
    }
}
