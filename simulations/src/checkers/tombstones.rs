//! Promise 8: all nodes collect a tombstone once every member knows it and it is older than the horizon.

use std::collections::BTreeSet;

use shoal_cluster::Cluster;
use shoal_cluster::crdt::Actor;

use super::assertions::Assertion;
use super::exceptions::Exception;
use crate::world::World;

/// Returns the nodes that still keep tombstones.
pub(crate) fn kept(world: &World) -> Vec<usize> {
    let keeping = world.up().filter(|(_, core)| core.intent().tombstone_count() > 0);
    let overdue = keeping.filter(|(_, core)| !Exception::TombstonesNeeded.when(needs_all(world, core)));
    let nodes: Vec<usize> = overdue.map(|(index, _)| index).collect();
    Assertion::Tombstones.reach_if(!nodes.is_empty());
    nodes
}

/// Returns `true` if each of a node's tombstones covers a lost write, or is beside a revoked write.
fn needs_all(world: &World, core: &Cluster) -> bool {
    let mut needed = BTreeSet::new();
    for entry in core.intent().entries() {
        let is_removed = core.intent().versions(&entry.key).iter().all(|version| version.value.is_none());
        let has_revoked = core.intent().revoked_entries().any(|revoked| revoked.key == entry.key);
        if is_removed
            && (has_revoked || entry.version.context.iter().any(|(actor, upto)| is_lost(world, core, actor, upto)))
        {
            needed.insert(entry.key);
        }
    }
    needed.len() == core.intent().tombstone_count()
}

/// Returns `true` if a node cannot learn that it has all surviving writes of an actor up to a counter. Only a manager
/// or the author can confirm that. Another worker could withhold a write, so its knowledge does not count.
fn is_lost(world: &World, core: &Cluster, actor: Actor, upto: u64) -> bool {
    let mut trusted: BTreeSet<_> = core.intent().role_log().managers().collect();
    trusted.extend([actor.node, core.membership().own().id]);

    let mut sources = world.up().filter(|(_, other)| trusted.contains(&other.membership().own().id));
    sources.all(|(_, other)| other.intent().vector().counter(&actor) < upto)
}
