//! Promise 8: nodes store and forward entries from a newer release, although they cannot read them.

use super::assertions::Assertion;
use super::exceptions::Exception;
use crate::world::World;

/// Compares the number of such entries that were written with the number on the first live node.
pub(super) fn check(world: &mut World) -> Result<(), String> {
    let (least, most) = world.ledger.future_entries;
    if least == 0 || Exception::RelayLostLog.when(world.ledger.has_lost_log) {
        return Ok(());
    }

    if let Some((index, core)) = world.up().next() {
        let held = core
            .intent()
            .entries()
            .chain(core.intent().revoked_entries())
            .filter(|entry| entry.key.kind == crate::world::FUTURE_KIND && entry.version.value.is_some())
            .count() as u64;
        Assertion::Relay.reach();
        if !(least..=most).contains(&held) {
            return Err(format!("node {index} has {held} of the {least} entries that only newer releases can read"));
        }
    }
    Ok(())
}
