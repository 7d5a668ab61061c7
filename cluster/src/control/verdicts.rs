//! Decides which verdicts this manager may write, and writes them. See `docs/internals/rollouts.md#verdicts`.

use alloc::vec::Vec;

use super::Context;
use crate::id::NodeId;
use crate::intent::model::service::Service;
use crate::intent::model::update::{Authority, Basis, Ruling, Verdict};
use crate::knowledge::Step;
use crate::membership::member::MemberState;
use crate::reports::standing::Standing;

/// Returns this node's right to decide about the rollout of a service.
fn authority(ctx: &Context, service: &Service) -> Authority {
    let author = service.changes.rollout_author().unwrap_or(service.author);
    if ctx.may_take(Step::Verdict) {
        // The operator may be wrong about the other nodes, which may have reported an outcome of their own.
        if ctx.standing() == Standing::TakenOver { Authority::Operator } else { Authority::Full }
    } else if author == ctx.own || has_reported(ctx, &author) {
        Authority::Operator
    } else {
        Authority::CutOff
    }
}

/// After a start, a member counts as up although it has sent nothing.
fn has_reported(ctx: &Context, node: &NodeId) -> bool {
    ctx.membership.is_up(node) && ctx.reports.is_confirmed(node)
}

fn blames_update(ruling: &Ruling) -> bool {
    // A rollback that has worked was decided by an earlier verdict.
    ruling.verdict == Verdict::Paused || (ruling.verdict == Verdict::RolledBack && !ruling.outcome().has_worked)
}

/// Returns `true` if a verdict blames the update, although this node may be about to find that it is cut off.
pub(super) fn is_premature(ctx: &Context, ruling: &Ruling) -> bool {
    let mut members = ctx.membership.members().values();
    blames_update(ruling)
        && !ctx.membership.has_majority()
        && members.any(|member| member.state == MemberState::Suspect)
}

/// Returns the verdict that this node may write in place of the verdict that its reports suggest.
///
/// The partition itself may be the reason why a task fails, so a cut-off manager only pauses another manager's update.
pub(super) fn permitted(ctx: &Context, ruling: Ruling) -> Option<Ruling> {
    let service = ctx.intent.service(&ruling.service)?;
    if is_premature(ctx, &ruling) {
        return None;
    }
    if !blames_update(&ruling) || authority(ctx, service) > Authority::CutOff {
        return Some(ruling);
    }

    let canary = ctx.intent.ruling(service).map_or_default(|(ruling, _)| ruling.canary);
    Some(Ruling { verdict: Verdict::Paused, canary, ..ruling })
}

/// Returns `true` if this node may promote a canary by itself, which exposes all slots.
pub(super) fn may_promote(ctx: &Context, service: &Service) -> bool {
    authority(ctx, service) > Authority::CutOff
}

/// Returns the verdicts that resume the rollouts which a cut-off manager has paused.
///
/// Every manager does that at once, so that no client takes the pause for the outcome.
pub(super) fn resumptions(ctx: &Context) -> Vec<Ruling> {
    if ctx.intent.signatory().is_none() || !ctx.may_take(Step::Verdict) {
        return Vec::new();
    }

    let paused = ctx.intent.provisional_pauses();
    paused.map(|(_, ruling)| Ruling { verdict: Verdict::Progressing, task: None, ..ruling }).collect()
}

/// Writes a verdict together with what this node knows.
pub(crate) fn write(ctx: &mut Context, ruling: &Ruling) {
    let basis = ctx.intent.service(&ruling.service).map(|service| {
        // A rollback keeps its authority when it ends, so that it does not lose to a verdict which it has beaten.
        let earlier = ctx.intent.ruling(service).filter(|(earlier, _)| earlier.verdict.is_back());
        let inherited = earlier.map(|(earlier, _)| earlier.rank().0);
        Basis { authority: inherited.unwrap_or_else(|| authority(ctx, service)), version: service.version }
    });

    let entry = ctx.intent.write_ruling(ctx.now.wall_ms, &Ruling { basis, ..*ruling });
    ctx.publish(entry);
}
