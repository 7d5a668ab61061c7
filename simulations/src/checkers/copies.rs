//! Promise 3: if a node reports that a write is replicated, the write is on another node's disk.
//!
//! The check runs just before the author's disk is lost.

use shoal_cluster::crdt::{Context, Dot};
use shoal_cluster::intent::Entry;
use shoal_cluster::record::Record;

use super::assertions::Assertion;
use super::exceptions::{self, Exception};
use crate::world::World;

/// Searches the other disks for every write that `node` believes to be replicated.
pub(crate) fn check(world: &World, node: usize) -> Result<(), String> {
    let Some(core) = exceptions::readable_core(&world.nodes[node]) else { return Ok(()) };
    let actor = core.intent().actor();

    // An overwritten write needs no copy. A node that had the copy may have lost its own disk since.
    let own = core.intent().entries().map(|entry| entry.version.dot).filter(|dot| dot.actor == actor);
    let mut missing: Vec<Dot> = own.filter(|dot| core.copies(dot.counter) > 0).collect();
    let others = || world.nodes.iter().enumerate().filter(|(other, _)| *other != node).map(|(_, other)| other);
    if Exception::CopiesLostDisk.when(others().any(|other| other.lost_us > world.nodes[node].started_us)) {
        return Ok(());
    }

    Assertion::Copies.reach_if(!missing.is_empty());
    for record in others().flat_map(|other| other.disk.records()) {
        if missing.is_empty() {
            return Ok(());
        }
        match Record::decode(record) {
            Ok(Record::Entry(Entry { version, .. })) => {
                missing.retain(|dot| *dot != version.dot && !version.context.covers(dot));
            }
            // A node that has collected a tombstone still knows of the removal.
            Ok(Record::Collected(counters)) => {
                let collected: Context = counters.into_iter().collect();
                missing.retain(|dot| !collected.covers(dot));
            }
            Ok(_) | Err(_) => {}
        }
    }

    match missing.first().map(|dot| dot.counter) {
        Some(write) => Err(format!("counts {} copies of its write {write}, but no copy exists", core.copies(write))),
        None => Ok(()),
    }
}
