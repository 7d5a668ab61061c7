//! Recovers rings from revoked grants.
//!
//! A revocation keeps only the writes that the revoking manager has received. It can therefore keep a secret, but
//! revoke the grants of the ring that decrypts it. The id of a ring is its hash, so a manager can verify the ring in a
//! revoked grant without trusting the grant's author.

use alloc::collections::BTreeMap;

use super::keys;
use crate::control::Context;
use crate::id::ObjectId;
use crate::intent::Intent;
use crate::intent::key::{Key, Kind};
use crate::intent::trust::keyring::{Handed, Purpose};
use crate::intent::trust::role_log::WriteHash;
use crate::signer::vault::SecretKey;
use crate::wire::extension;

/// The era of a ring that has no accepted grant. It is never the current era, so the ring encrypts nothing new.
const UNKNOWN_ERA: WriteHash = ObjectId([0; 16]);

/// Grants this node each ring that accepted writes refer to, if its only grant of that ring was revoked.
pub(super) fn recover_rings(ctx: &mut Context) {
    if !ctx.intent.revoked_keys().any(|key| key.kind() == Some(Kind::Handed)) {
        return;
    }

    for (id, era) in referenced_rings(&ctx.intent) {
        if ctx.intent.encrypted().sealed(&id, &ctx.own).is_none()
            && let Some(ring) = unseal_revoked_grant(ctx, &id)
        {
            keys::grant_key(ctx, &id, ctx.own, Purpose::Ring(era), &ring);
        }
    }
}

/// Returns the rings that accepted writes refer to, with their eras.
///
/// The era in a revoked grant is ignored. A former manager could otherwise make its own ring the current ring.
fn referenced_rings(intent: &Intent) -> BTreeMap<ObjectId, WriteHash> {
    let mut rings: BTreeMap<_, _> = keys::rings_in_use(intent).into_iter().map(|id| (id, UNKNOWN_ERA)).collect();
    rings.extend(intent.encrypted().rings());
    rings
}

fn unseal_revoked_grant(ctx: &Context, id: &ObjectId) -> Option<SecretKey> {
    let versions = ctx.intent.revoked_versions(&Key::handed(id, &ctx.own));

    // A write from a term that is still unknown may be accepted later.
    versions.iter().filter(|version| ctx.intent.is_of_revoked_term(version)).find_map(|version| {
        let (grant, _) = extension::decode::<Handed>(version.value.as_ref()?).ok()?;
        ctx.config.signer.unseal(&grant.sealed?).filter(|ring| ring.id() == *id)
    })
}
