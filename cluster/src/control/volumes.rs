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

/// A claim that has taken longer than this to reach another node was made without contact to the cluster.
const IN_CONTACT: Duration = Duration::from_secs(1);

/// How long a manager that has regained contact waits for the claims of the other nodes.
const CATCH_UP: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Default)]
pub(crate) struct VolumeController {
    unconfirmed: BTreeMap<VolumeName, Unconfirmed>,
}

#[derive(Clone, Copy, Debug)]
struct Unconfirmed {
    /// When this node first saw the claim.
    noticed: Instant,
    /// When another node was first known to have stored this node's claim.
    replicated: Option<Instant>,
}

impl Unconfirmed {
    /// Returns `true` if this node has had the chance to hear of an established claim to the same volume.
    fn is_due(self, now: Instant) -> bool {
        match self.replicated {
            // After a partition, the acknowledgement can overtake the other side's claim.
            Some(at) => at.since(self.noticed) <= IN_CONTACT || now.since(at) >= CATCH_UP,
            None => now.since(self.noticed) >= ALONE,
        }
    }
}

impl VolumeController {
    /// Confirms the claims and releases that this node is responsible for. Returns `true` if it wrote anything.
    pub(crate) fn reconcile(&mut self, ctx: &mut Context) -> bool {
        if !ctx.is_ready() {
            return false;
        }

        let unconfirmed = ctx.intent.unconfirmed_volumes();
        self.unconfirmed.retain(|name, _| unconfirmed.contains_key(name));
        let mut due = Vec::new();
        for (name, claim) in unconfirmed {
            let now = ctx.now.mono;
            let times = self.unconfirmed.entry(name.clone()).or_insert(Unconfirmed { noticed: now, replicated: None });
            if is_replicated(ctx, name) {
                times.replicated.get_or_insert(now);
            } else {
                times.replicated = None;
            }

            if confirms(ctx, name, *times) {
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

/// Returns `true` if this node has written the claim of a volume, and another node has stored it.
fn is_replicated(ctx: &Context, name: &VolumeName) -> bool {
    let dot = ctx.intent.claim_of(name).map(|(version, _)| version.dot);
    dot.is_some_and(|dot| dot.actor == ctx.intent.actor() && ctx.gossip.copies(dot.counter) > 0)
}

/// Returns `true` if this node must confirm the claim or release of a volume now.
fn confirms(ctx: &Context, name: &VolumeName, times: Unconfirmed) -> bool {
    // A manager confirms its own claim, so that the confirmation cannot cross its release of the volume.
    if let Some((version, claim)) = ctx.intent.claim_of(name)
        && !matches!(version.proof, AuthorProof::Author(_))
    {
        let is_due = ctx.membership.members().len() == 1 || times.is_due(ctx.now.mono);
        return is_due && claim.node == ctx.own && ctx.intent.signatory().is_some() && !ctx.is_removed();
    }

    ctx.responsible_manager(hash::rank64("volume", &[name.as_str().as_bytes()])) == Some(ctx.own)
}
