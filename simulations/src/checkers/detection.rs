//! Checks that all nodes detect a failed node.

use super::assertions::Assertion;
use crate::world::World;

/// Returns the nodes that still consider node `gone` to be up.
pub(crate) fn unnoticed(world: &World, gone: usize) -> Vec<usize> {
    Assertion::Detection.reach();
    let id = world.nodes[gone].id;
    let daemons = world.nodes.iter().enumerate().filter_map(|(index, node)| Some((index, node.daemon.as_ref()?)));
    daemons.filter(|(_, daemon)| daemon.holds_up(&id)).map(|(index, _)| index).collect()
}
