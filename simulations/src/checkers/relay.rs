//! Promise 8: nodes store and forward entries from a newer release, although they cannot read them.

use crate::world::World;

/// Compares the number of such entries that were written with the number on the first live node.
pub(super) fn check(world: &mut World) -> Result<(), String> {
    let (least, most) = world.ledger.future_entries;
    if least == 0
        || ["disks lost", "removed machines that joined again"].iter().any(|gone| world.counts.contains_key(gone))
    {
        return Ok(());
    }

    if let Some((index, core)) = world.up().next() {
        let held = core
            .intent()
            .entries()
            .chain(core.intent().revoked_entries())
            .filter(|entry| entry.key.kind == crate::world::FUTURE_KIND && entry.version.value.is_some())
            .count() as u64;
        if !(least..=most).contains(&held) {
            return Err(format!("node {index} has {held} of the {least} entries that only newer releases can read"));
        }
    }
    Ok(())
}
