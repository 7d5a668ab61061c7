//! Promise 8: all nodes collect a tombstone once every member knows it and it is older than the horizon.

use crate::world::World;

/// Returns the nodes that still keep tombstones.
pub(crate) fn kept(world: &World) -> Vec<usize> {
    world.up().filter(|(_, core)| core.intent().tombstone_count() > 0).map(|(index, _)| index).collect()
}
