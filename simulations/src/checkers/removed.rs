//! Promise 3, for removals: what a node has made durable as removed does not come back there.
//!
//! Input: the entries that nodes make durable. A node that was away may still have what was removed, and push it to
//! others that never had it. Tombstones prevent that, which is why they are kept until all members know them.

use std::collections::{BTreeMap, BTreeSet};

use shoal_cluster::Cluster;
use shoal_cluster::crdt::Version;
use shoal_cluster::intent::Entry;
use shoal_cluster::intent::key::Key;
use shoal_cluster::record::Record;

use crate::world::World;

/// One removal.
#[derive(Debug)]
struct Removal {
    at_us: u64,
    tombstone: Version,
    /// The nodes that have it on their disks, or had before they forgot it.
    heard: BTreeSet<usize>,
}

/// All removals of each object.
#[derive(Debug, Default)]
pub(crate) struct Removed(BTreeMap<Key, Vec<Removal>>);

/// Returns the entries among records that are about to be made durable.
pub(crate) fn entries(records: &[Vec<u8>]) -> Vec<Entry> {
    let entry = |record: &Vec<u8>| match Record::decode(record) {
        Ok(Record::Entry(entry)) => Some(entry),
        Ok(_) | Err(_) => None,
    };
    records.iter().filter_map(entry).collect()
}

/// Checks entries that a node has made durable: none may be one that it knew to be removed.
pub(crate) fn stored(world: &mut World, node: usize, entries: Vec<Entry>) {
    let Some(core) = world.nodes[node].core().filter(|_| !entries.is_empty()) else { return };
    // Where tombstones last for seconds, a clock that is set makes them old.
    let horizon_us = match world.options.horizon_s {
        Some(_) if world.counts.contains_key("wall clocks set") => 0,
        Some(horizon_s) => horizon_s * 1_000_000,
        None => u64::MAX,
    };
    if let Err(what) = world.watch.removed.stored((world.at_us, horizon_us), (node, core), entries) {
        world.ledger.violations.push(format!("removed: node {node} {what}"));
    }
}

impl Removed {
    /// Checks that none of the entries that a node has made durable was removed by a tombstone that it had and that is
    /// younger than `horizon_us`.
    fn stored(
        &mut self,
        (at_us, horizon_us): (u64, u64),
        (node, core): (usize, &Cluster),
        entries: Vec<Entry>,
    ) -> Result<(), String> {
        let mut found = Ok(());
        for Entry { key, version } in entries {
            if version.value.is_none() {
                let removals = self.0.entry(key).or_default();
                match removals.iter_mut().find(|removal| removal.tombstone.dot == version.dot) {
                    Some(removal) => {
                        removal.heard.insert(node);
                    }
                    None => removals.push(Removal { at_us, tombstone: version, heard: BTreeSet::from([node]) }),
                }
                continue;
            }
            let held = core.intent().versions(&key).iter().any(|held| held.dot == version.dot);
            let removes = |removal: &&Removal| {
                let young = at_us - removal.at_us < horizon_us;
                let counts = core.intent().counts(&key, &removal.tombstone);
                young && counts && removal.heard.contains(&node) && removal.tombstone.context.covers(&version.dot)
            };
            if let Some(removal) = self.0.get(&key).into_iter().flatten().find(removes).filter(|_| held) {
                let ago_ms = (at_us - removal.at_us) / 1_000;
                found =
                    Err(format!("takes {} back, of which it had heard that it was removed {ago_ms} ms ago", key.name));
            }
        }
        found
    }

    /// Forgets what a node knew: it has lost its disk.
    pub(crate) fn lost(&mut self, node: usize) {
        for removal in self.0.values_mut().flatten() {
            removal.heard.remove(&node);
        }
    }
}
