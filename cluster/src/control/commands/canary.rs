//! Commands that judge and promote the canary of a rollout.

use crate::control::upgrade::{check_format, check_understood};
use crate::control::{Context, verdicts};
use crate::id::{RolloutId, ServiceId};
use crate::intent::key::Key;
use crate::intent::model::canary::{Phase, Policy};
use crate::intent::model::service::{Service, ServiceSpec};
use crate::intent::model::update::{Ruling, Verdict};
use crate::io::{CommandError, Receipt};
use crate::knowledge::{Doubt, Step};
use crate::plan::canary::{Evidence, next_phase};
use crate::rules::Rules;

/// Rejects invalid canary labels, and a canary that the nodes of an earlier release would ignore.
pub(super) fn check(ctx: &Context, current: Option<&ServiceSpec>, spec: &ServiceSpec) -> Result<(), CommandError> {
    if Policy::check(current, spec)? { check_format(ctx, Rules::V16) } else { Ok(()) }
}

/// Promotes a canary. Repeating the command changes nothing.
pub(super) fn promote(ctx: &mut Context, id: ServiceId) -> Result<Receipt, CommandError> {
    let service = ctx.intent.service(&id).ok_or(CommandError::NoSuchService(id))?;
    check_understood(ctx, &Key::service(&service.spec.name))?;

    let verdict = ctx.intent.verdict(service);
    match service.rollout.zip(ctx.intent.canary(service)) {
        Some((rollout, canary)) if canary.is_undecided(verdict) => {
            verdicts::write(ctx, &ruling(id, rollout.id, Phase::Promoted));
        }
        Some((_, canary)) if canary.phase == Phase::Promoted && verdict <= Verdict::Completed => {}
        Some(_) | None => return Err(CommandError::NoCanary(service.spec.name.clone())),
    }
    Ok(Receipt::Done)
}

/// Advances a canary. The evidence is ignored if its rollout has been decided or replaced in the meantime.
pub(super) fn judge(ctx: &mut Context, id: ServiceId, rollout: RolloutId, evidence: &Evidence) -> Receipt {
    if ctx.is_ready()
        && !ctx.intent.is_frozen(&id)
        && let Some(service) = ctx.intent.service(&id)
        && service.rollout.is_some_and(|current| current.id == rollout)
        && let Some(canary) = ctx.intent.undecided_canary(service)
    {
        let phase = next_phase(service, &canary, evidence, ctx.state(), ctx.now.wall_ms);
        if phase != canary.phase
            && may_advance(ctx, service, canary.phase, phase)
            && let Some(ruling) = verdicts::permitted(ctx, ruling(id, rollout, phase))
        {
            verdicts::write(ctx, &ruling);
        }
    }
    Receipt::Done
}

/// Returns `true` if this node knows enough to move a canary to the phase `next`.
fn may_advance(ctx: &Context, service: &Service, current: Phase, next: Phase) -> bool {
    // A rejection does not wait for the clock. `verdicts::permitted` decides whether it rolls the update back.
    if matches!(next, Phase::Rejected(_)) {
        return true;
    }
    if !can_time_hold(ctx, current) {
        return false;
    }
    next != Phase::Promoted || verdicts::may_promote(ctx, service)
}

/// A clock that disagrees with the others may have changed since the hold began, for example during a restart. A start
/// that is dated during a jump to the past would end the hold as soon as the clock returns.
fn can_time_hold(ctx: &Context, phase: Phase) -> bool {
    let knowledge = ctx.knowledge();
    match phase.since_ms() {
        Some(_) => knowledge.doubt_about_clock().is_none(),
        None => knowledge.doubt(Step::Timed) != Some(Doubt::ClockJumped),
    }
}

fn ruling(service: ServiceId, rollout: RolloutId, canary: Phase) -> Ruling {
    let verdict = if matches!(canary, Phase::Rejected(_)) { Verdict::RolledBack } else { Verdict::Progressing };
    Ruling { service, rollout, verdict, task: None, canary, basis: None, is_unproven: false }
}
