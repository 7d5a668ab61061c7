//! Promise 3: nothing acknowledged is lost.
//!
//! A node that has lost its log may write a key before it has learnt again what it wrote there. Such a write is
//! concurrent: it may lose, but then it must be among the conflicts.

use shoal_cluster::Cluster;
use shoal_cluster::intent::Entry;
use shoal_cluster::intent::key::Key;

use crate::workload::{self, Wanted};
use crate::world::World;

/// Compares the ledger with what the first node that is up has; whether nodes agree is checked elsewhere.
pub(super) fn check(world: &mut World) -> Result<(), String> {
    let Some((_, core)) = world.up().next() else { return Err("no node is up".to_owned()) };
    for (key, history) in &world.ledger.histories {
        let held = workload::held(core, key);
        let last = history.acknowledged.unwrap_or(None);
        let concurrent = world.counts.contains_key("disks lost") && keeps(core, key, last);
        let is_overruled = world.ledger.set_aside.contains(key) || world.ledger.rewritten.contains(key);
        if held != last && !is_overruled && !history.unanswered.contains(&held) && !concurrent {
            return Err(format!("{} is at write {held:?}, but {last:?} was acknowledged last", key.name));
        }
    }
    Ok(())
}

/// Returns `true` if a write is among the versions that a node keeps of a service or object.
fn keeps(core: &Cluster, key: &Key, write: Wanted) -> bool {
    core.intent().versions(key).iter().any(|version| {
        let entry = Entry { key: key.clone(), version: version.clone() };
        workload::number(&entry) == write
    })
}
