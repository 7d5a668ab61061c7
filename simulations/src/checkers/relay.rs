//! Promise 8, for binaries: what a newer binary wrote is kept and passed on by nodes that cannot read it.

use crate::world::World;

/// Compares how many entries of the future were written with how many the first node that is up holds; agreement is
/// another checker's matter.
pub(super) fn check(world: &mut World) -> Result<(), String> {
    let (least, most) = world.ledger.future_entries;
    if least == 0
        || ["disks lost", "removed machines that joined anew"].iter().any(|gone| world.counts.contains_key(gone))
    {
        return Ok(());
    }
    if let Some((index, core)) = world.up().next() {
        let held = core
            .intent()
            .entries()
            .chain(core.intent().revoked_entries())
            .filter(|entry| entry.key.kind == crate::world::FUTURE_KIND)
            .count() as u64;
        if !(least..=most).contains(&held) {
            return Err(format!("node {index} holds {held} of {least} entries that only newer binaries can read"));
        }
    }
    Ok(())
}
