//! Promise 3: no acknowledged write is lost.
//!
//! A machine that has lost its log, or has joined again as a new node, may write a key before it has received its own
//! earlier write again. The two writes are then concurrent. The newer write may lose, but it must be kept.

use shoal_cluster::Cluster;
use shoal_cluster::intent::Entry;
use shoal_cluster::intent::key::Key;

use super::assertions::Assertion;
use super::exceptions::Exception;
use crate::workload::{self, History, Wanted};
use crate::world::World;

/// Compares the ledger with the state of the first live node. Another checker verifies that all nodes agree.
pub(super) fn check(world: &mut World) -> Result<(), String> {
    let Some((_, core)) = world.up().next() else { return Err("no node is up".to_owned()) };

    for (key, history) in &world.ledger.histories {
        let held = workload::held(core, key);
        let last = history.acknowledged.unwrap_or(None);
        // A revoked removal leaves no trace if its author collects the tombstone while it is cut off.
        let is_revoked = history
            .last
            .as_ref()
            .is_some_and(|last| !core.intent().is_accepted(key, last) || world.ledger.was_revoked(key, &last.dot));
        Assertion::Durability.reach_if(last.is_some() && !is_revoked);
        if held == last || history.unanswered.contains(&held) || Exception::DurabilityRevoked.when(is_revoked) {
            continue;
        }

        // The removal of a revoked write conflicts with the version that repair restores. Both must be kept.
        let is_kept = history.last.as_ref().is_some_and(|last| core.intent().versions(key).contains(last));
        if Exception::DurabilityRevoked.when(last.is_none() && is_kept && world.ledger.revoked.contains_key(key)) {
            continue;
        }

        // The conflict with a removal ends when its tombstone is collected.
        let is_reported = last.is_none() || core.conflicts().iter().any(|conflict| conflict.key == *key);
        let is_rewritten = world.ledger.rewritten.contains(key) || world.ledger.restorable.contains(key);
        let is_overruled = Exception::DurabilitySecretUpdate.when(is_reported && is_rewritten);
        if !is_overruled && !Exception::DurabilityLostLog.when(lost_to_concurrent_write(world, core, key, history)) {
            return Err(format!("{} holds write {held:?}, but the last acknowledged write is {last:?}", key.name));
        }
    }

    Ok(())
}

/// Returns `true` if the winner is a write that the last acknowledged write had not seen because a log or a
/// removal was lost, and that write or a later one is kept beside the winner.
fn lost_to_concurrent_write(world: &World, core: &Cluster, key: &Key, history: &History) -> bool {
    let Some(winner) = core.intent().versions(key).iter().find(|version| version.value.is_some()) else { return false };

    // A removal is not kept beyond the horizon, which also passes when a clock jumps.
    let is_collected = world.options.horizon_s.is_some()
        || history.last.as_ref().is_some_and(|last| core.intent().collected().covers(&last.dot));
    let is_kept = |write: &Wanted| keeps(core, key, *write) || (write.is_none() && is_collected);
    let mut latest = history.acknowledged.iter().chain(&history.unanswered);
    let had_seen = history.last.as_ref().is_some_and(|last| last.context.covers(&winner.dot));
    // Managers do not believe a demoted node that alone remembers a removal.
    let has_returned = world.revokes() && core.intent().collected().covers(&winner.dot);
    (world.ledger.has_lost_log || has_returned) && !had_seen && latest.any(is_kept)
}

/// Returns `true` if the write is among the versions that the node stores under the key.
fn keeps(core: &Cluster, key: &Key, write: Wanted) -> bool {
    core.intent().versions(key).iter().any(|version| {
        let entry = Entry { key: key.clone(), version: version.clone() };
        workload::number(&entry) == write
    })
}
