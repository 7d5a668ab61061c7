//! Checks that a removed node stops its tasks, if no fault prevents it from learning of its removal.

use super::assertions::Assertion;
use super::exceptions::Exception;
use crate::options::Fault;
use crate::world::World;

/// The time limit for stopping the tasks. A container may take ten seconds to exit.
const ENDED_US: u64 = 14_000_000;

/// Checks a node that was removed at `since_us`.
pub(crate) fn check(world: &World, node: usize, since_us: u64) -> Result<(), String> {
    let is_calm = world.options.faults.iter().all(|fault| *fault == Fault::Removal) && !world.healed;
    let is_late = world.at_us - since_us > ENDED_US;
    if !is_late || Exception::OutsidersFault.when(!is_calm) {
        return Ok(());
    }

    Assertion::Outsiders.reach();
    match world.nodes[node].containers.running().next() {
        Some(order) => Err(format!("was removed and still runs {}.{}", order.service_name, order.slot)),
        None => Ok(()),
    }
}
