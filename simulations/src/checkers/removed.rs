//! Promise 3: a removed object does not reappear on a node that has stored its removal.
//!
//! A node that was away may still have the object and push it to nodes that never had it. Tombstones prevent the
//! object from coming back, which is why they are kept until all members know them. The checker watches the entries
//! that nodes write to disk.

use std::collections::{BTreeMap, BTreeSet};

use shoal_cluster::Cluster;
use shoal_cluster::crdt::Version;
use shoal_cluster::intent::Entry;
use shoal_cluster::intent::key::Key;
use shoal_cluster::record::Record;

use super::assertions::Assertion;
use super::exceptions::{self, Exception};
use crate::world::World;

#[derive(Clone, Debug)]
struct Removal {
    at_us: u64,
    tombstone: Version,
    /// The nodes that have stored the tombstone, even if they have collected it since.
    stored_by: BTreeSet<usize>,
}

/// All removals of each object.
#[derive(Clone, Debug, Default)]
pub(crate) struct Removed(BTreeMap<Key, Vec<Removal>>);

/// Returns the intent entries in a batch of records.
pub(crate) fn entries(records: &[Vec<u8>]) -> Vec<Entry> {
    let entry = |record: &Vec<u8>| match Record::decode(record) {
        Ok(Record::Entry(entry)) => Some(entry),
        Ok(_) | Err(_) => None,
    };
    records.iter().filter_map(entry).collect()
}

/// Checks that a node has not stored an entry that it knew to be removed.
pub(crate) fn stored(world: &mut World, node: usize, entries: Vec<Entry>) {
    if entries.is_empty() {
        return;
    }
    let Some(core) = exceptions::readable_core(&world.nodes[node]) else { return };

    // With a horizon of seconds, setting a wall clock can expire the tombstones.
    let horizon_us = match world.options.horizon_s {
        Some(_) if world.ledger.has_set_clock => 0,
        Some(horizon_s) => horizon_s * 1_000_000,
        None => u64::MAX,
    };

    if let Err(what) = world.watch.removed.stored(world.at_us, horizon_us, node, core, entries) {
        world.ledger.violations.push(format!("removed: node {node} {what}"));
    }
}

impl Removed {
    /// Records new tombstones, and checks the other entries against the node's tombstones younger than `horizon_us`.
    fn stored(
        &mut self,
        at_us: u64,
        horizon_us: u64,
        node: usize,
        core: &Cluster,
        entries: Vec<Entry>,
    ) -> Result<(), String> {
        let mut found = Ok(());
        for Entry { key, version } in entries {
            if version.value.is_none() {
                let removals = self.0.entry(key).or_default();
                match removals.iter_mut().find(|removal| removal.tombstone.dot == version.dot) {
                    Some(removal) => {
                        removal.stored_by.insert(node);
                    }
                    None => removals.push(Removal { at_us, tombstone: version, stored_by: BTreeSet::from([node]) }),
                }
                continue;
            }

            let held = core.intent().versions(&key).iter().any(|held| held.dot == version.dot);
            let removes = |removal: &&Removal| {
                let young = at_us - removal.at_us < horizon_us;
                let counts = core.intent().is_accepted(&key, &removal.tombstone);
                // With an earlier stamp, the author has seen only a revoked successor, so the two versions conflict.
                let tombstone = &removal.tombstone;
                let has_seen = tombstone.context.covers(&version.dot) && tombstone.stamp > version.stamp;
                Assertion::Removed.reach_if(held && young && counts && removal.stored_by.contains(&node));
                held && has_seen
                    && removal.stored_by.contains(&node)
                    && !Exception::RemovedOldTombstone.when(!young || !counts)
            };
            if let Some(removal) = self.0.get(&key).into_iter().flatten().find(removes) {
                let ago_ms = (at_us - removal.at_us) / 1_000;
                found = Err(format!("restores {}, although it knew of its removal {ago_ms} ms ago", key.name));
            }
        }

        found
    }

    /// Forgets which tombstones a node had, because the node has lost its disk.
    pub(crate) fn lost(&mut self, node: usize) {
        for removal in self.0.values_mut().flatten() {
            removal.stored_by.remove(&node);
        }
    }
}
