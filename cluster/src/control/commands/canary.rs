//! Commands that judge and promote the canary of a rollout.

use crate::control::upgrade::check_understood;
use crate::control::{Context, verdicts};
use crate::id::{RolloutId, ServiceId};
use crate::intent::key::Key;
use crate::intent::model::canary::Phase;
use crate::intent::model::service::Service;
use crate::intent::model::update::{Ruling, Verdict};
use crate::io::{CommandError, Receipt};
use crate::knowledge::{Doubt, Step};
use crate::plan::canary::{Evidence, next_phase};

/// Promotes a canary. Repeating the command changes nothing.
pub(super) fn promote(ctx: &mut Context, id: ServiceId) -> Result<Receipt, CommandError> {
    let service = ctx.intent.service(&id).ok_or(CommandError::NoSuchService(id))?;
    check_understood(ctx, &Key::service(&service.spec.name))?;

    let outcome = ctx.intent.outcome(service);
    match service.rollout.zip(ctx.intent.canary(service)) {
        Some((rollout, canary)) if canary.is_undecided(outcome) => {
            verdicts::write(ctx, &ruling(id, rollout.id, Phase::Promoted));
        }
        Some((_, canary)) if canary.phase == Phase::Promoted && outcome.verdict <= Verdict::Completed => {}
        Some(_) | None => return Err(CommandError::NoCanary(service.spec.name.clone())),
    }
    Ok(Receipt::Done)
}

/// Advances a canary. The evidence is ignored if its rollout has been decided or replaced in the meantime.
pub(super) fn judge(ctx: &mut Context, id: ServiceId, rollout: RolloutId, evidence: &Evidence) -> Receipt {
    if ctx.is_ready()
        && !ctx.intent.is_frozen(&id)
        && let Some(now_ms) = hold_clock_ms(ctx, id, rollout)
        && let Some(service) = ctx.intent.service(&id)
        && let Some(canary) = ctx.intent.undecided_canary(service)
    {
        let phase = next_phase(service, &canary, evidence, ctx.state(), now_ms);
        if phase != canary.phase
            && may_advance(ctx, service, canary.phase, phase)
            && let Some(ruling) = verdicts::permitted(ctx, ruling(id, rollout, phase))
        {
            verdicts::write(ctx, &ruling);
        }
    }
    Receipt::Done
}

/// Returns the time by which a canary's hold is measured, or `None` unless the rollout has an undecided canary.
///
/// A clock that is in doubt may have changed since the hold began. The hold then counts only for as long as this node
/// has watched it.
fn hold_clock_ms(ctx: &mut Context, id: ServiceId, rollout: RolloutId) -> Option<u64> {
    let service = ctx.intent.service(&id).filter(|service| service.rollout.is_some_and(|it| it.id == rollout))?;
    let Some(since_ms) = ctx.intent.undecided_canary(service)?.phase.since_ms() else { return Some(ctx.now.wall_ms) };

    ctx.holds
        .retain(|other, (watched, _)| ctx.intent.service(other).is_some() && (*other != id || *watched == rollout));
    let (_, watched_since) = *ctx.holds.entry(id).or_insert((rollout, ctx.now.mono));
    if ctx.knowledge().doubt_about_clock().is_none() {
        return Some(ctx.now.wall_ms);
    }
    Some(since_ms.saturating_add(ctx.now.mono.since(watched_since).as_millis() as u64))
}

/// Returns `true` if this node knows enough to move a canary to the phase `next`.
fn may_advance(ctx: &Context, service: &Service, current: Phase, next: Phase) -> bool {
    match next {
        // `verdicts::permitted` decides whether a rejection rolls the update back.
        Phase::Rejected(_) => true,
        Phase::Promoted => verdicts::may_promote(ctx, service),
        // A start that is dated during a jump to the past would end the hold as soon as the clock returns.
        _ => current != Phase::Starting || ctx.knowledge().doubt(Step::Timed) != Some(Doubt::ClockJumped),
    }
}

fn ruling(service: ServiceId, rollout: RolloutId, canary: Phase) -> Ruling {
    let verdict = if matches!(canary, Phase::Rejected(_)) { Verdict::RolledBack } else { Verdict::Progressing };
    Ruling { canary, ..Ruling::new(service, rollout, verdict.into()) }
}
