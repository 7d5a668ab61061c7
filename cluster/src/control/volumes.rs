//! Confirms the claims of new volumes, and the releases by workers.
//!
//! A confirmed claim wins over a tentative claim, and no worker can take its volume. See
//! `docs/internals/placement.md#volumes`.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use super::Context;
use crate::clock::Instant;
use crate::hash;
use crate::intent::key::{Key, Kind};
use crate::intent::model::service::container::VolumeName;
use crate::intent::model::volume::Claim;
use crate::signer::AuthorProof;

/// How long a manager uses a volume that no other node is known to have heard of, before it confirms the claim anyway.
const ALONE: Duration = Duration::from_mins(10);

#[derive(Clone, Debug, Default)]
pub(crate) struct VolumeController {
    /// When this node first saw each unconfirmed claim.
    noticed: BTreeMap<VolumeName, Instant>,
}

impl VolumeController {
    /// Confirms the claims and releases that this node is responsible for. Returns `true` if it wrote anything.
    pub(crate) fn reconcile(&mut self, ctx: &mut Context) -> bool {
        if !ctx.is_ready() {
            return false;
        }

        let unconfirmed = ctx.intent.unconfirmed_volumes();
        self.noticed.retain(|name, _| unconfirmed.contains_key(name));
        let mut due = Vec::new();
        for (name, claim) in unconfirmed {
            let noticed = *self.noticed.entry(name.clone()).or_insert(ctx.now.mono);
            if confirms(ctx, name, noticed) {
                due.push((name.clone(), claim.clone()));
            }
        }

        for (name, claim) in &due {
            match claim {
                Some(claim) => {
                    let entry =
                        ctx.intent.write_claim(ctx.now.wall_ms, name, &Claim { is_tentative: false, ..claim.clone() });
                    ctx.publish(entry);
                }
                None => release(ctx, name),
            }
        }
        !due.is_empty()
    }
}

/// Deletes all records of a volume.
pub(super) fn release(ctx: &mut Context, name: &VolumeName) {
    let entry = ctx.intent.release_volume(ctx.now.wall_ms, name);
    ctx.publish(entry);
    ctx.delete(Key::of(Kind::VolumeData, name));
}

/// Returns `true` if this node must confirm the claim or release of a volume now.
fn confirms(ctx: &Context, name: &VolumeName, noticed: Instant) -> bool {
    // A manager confirms its own claim, so that the confirmation cannot cross its release of the volume.
    if let Some((version, claim)) = ctx.intent.claim_of(name)
        && !matches!(version.proof, AuthorProof::Author(_))
    {
        let is_replicated = version.dot.actor == ctx.intent.actor() && ctx.gossip.copies(version.dot.counter) > 0;
        let is_due = is_replicated || ctx.membership.members().len() == 1 || ctx.now.mono.since(noticed) >= ALONE;
        return is_due && claim.node == ctx.own && ctx.intent.signatory().is_some() && !ctx.is_removed();
    }

    ctx.responsible_manager(hash::rank64("volume", &[name.as_str().as_bytes()])) == Some(ctx.own)
}
