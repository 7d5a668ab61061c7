//! Promise 3: no acknowledged write is lost.
//!
//! A node that has lost its log may write a key before it has received its own earlier write again. The two writes are
//! then concurrent. The newer write may lose, but it must be listed as a conflict.

use shoal_cluster::Cluster;
use shoal_cluster::intent::Entry;
use shoal_cluster::intent::key::Key;

use crate::workload::{self, Wanted};
use crate::world::World;

/// Compares the ledger with the state of the first live node. Another checker verifies that all nodes agree.
pub(super) fn check(world: &mut World) -> Result<(), String> {
    let Some((_, core)) = world.up().next() else { return Err("no node is up".to_owned()) };

    for (key, history) in &world.ledger.histories {
        let held = workload::held(core, key);
        let last = history.acknowledged.unwrap_or(None);
        let concurrent = world.counts.contains_key("disks lost") && keeps(core, key, last);
        let is_overruled = world.ledger.revoked_keys.contains(key) || world.ledger.rewritten.contains(key);
        if held != last && !is_overruled && !history.unanswered.contains(&held) && !concurrent {
            return Err(format!("{} holds write {held:?}, but the last acknowledged write is {last:?}", key.name));
        }
    }

    Ok(())
}

/// Returns `true` if the write is among the versions that the node stores under the key.
fn keeps(core: &Cluster, key: &Key, write: Wanted) -> bool {
    core.intent().versions(key).iter().any(|version| {
        let entry = Entry { key: key.clone(), version: version.clone() };
        workload::number(&entry) == write
    })
}
