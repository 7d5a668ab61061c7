//! Promise 7: an unauthorised member cannot change intent, even with forged gossip.
//!
//! The TLS tests in `node/mesh/src/transport/tests.rs` check that non-members cannot connect at all.

use super::assertions::Assertion;
use crate::world::World;

/// Checks that no node has accepted a forged write.
pub(super) fn check(world: &mut World) -> Result<(), String> {
    for (index, core) in world.up() {
        for entry in &world.ledger.forged {
            Assertion::Forged.reach();
            if core.intent().versions(&entry.key).contains(&entry.version) {
                return Err(format!("node {index} holds a forged write of {}", entry.key.name));
            }
        }
    }
    Ok(())
}
