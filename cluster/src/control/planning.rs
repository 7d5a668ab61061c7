//! Decides when to recompute the plan, and which parts of it.
//!
//! Most changes affect only a part of the plan, and changes arrive in bursts when many nodes start together. The
//! computation itself is in [`crate::plan`].

use core::time::Duration;

use super::Context;
use crate::clock::{Instant, NEVER};
use crate::mutation::{self, Mutation};
use crate::plan;

/// The largest cluster in which every change leads to a new plan immediately.
const UNTHROTTLED_MEMBERS_MAX: usize = 16;

/// The largest cluster in which only reports wait for the next plan. Commands and node failures take effect at once.
const URGENT_MEMBERS_MAX: usize = 100;

/// The minimum time between two plans in larger clusters, per member.
///
/// With 1,000 members this is half a second, which is how long a change takes to reach all of them.
const INTERVAL_PER_MEMBER: Duration = Duration::from_micros(500);

#[derive(Clone, Debug)]
pub(crate) struct PlanController {
    /// The change counters of the replicated state at the last check.
    seen: Option<StateChanges>,
    /// The change counters from which the current plan was computed.
    planned: Option<PlanChanges>,
    /// The change counter of the rollout reports at the last check.
    rollout_changes: u64,
    /// The earliest time for the next plan.
    not_before: Instant,
    /// The time at which a postponed plan is due.
    due: Instant,
}

/// The result of [`PlanController::reconcile`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PlanUpdate {
    /// The replicated state is unchanged, or the next plan is postponed.
    Skipped,
    /// The replicated state has changed, but not in a way that affects the plan or a rollout.
    Unaffected,
    /// The plan was recomputed, or a rollout has made progress.
    Changed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct StateChanges {
    intent: u64,
    membership: u64,
    reports: u64,
}

/// The change counters of the inputs to each part of the plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PlanChanges {
    /// Counts verdicts as well as specs, because a rollback also changes where slots may run.
    specs: u64,
    members: u64,
    blocks: u64,
    running: u64,
}

impl PlanController {
    pub(crate) fn new(now: Instant) -> Self {
        Self { seen: None, planned: None, rollout_changes: 0, not_before: now, due: NEVER }
    }

    /// Returns the time at which a postponed plan is due.
    pub(crate) fn deadline(&self) -> Instant {
        self.due
    }

    /// Returns `true` if the plan is older than the replicated state.
    pub(crate) fn is_postponed(&self) -> bool {
        self.due != NEVER
    }

    /// Updates the plan if the replicated state has changed and the minimum interval has passed. `is_needed` means
    /// that the agent is about to act on the plan.
    pub(crate) fn reconcile(&mut self, ctx: &mut Context, is_needed: bool) -> PlanUpdate {
        if !ctx.config.plans {
            return PlanUpdate::Skipped;
        }

        let changes = StateChanges {
            intent: ctx.intent.changes(),
            membership: ctx.membership.changes(),
            reports: ctx.reports.changes(),
        };
        let overlooked = mutation::on(Mutation::StalePlan) && changes.reports.is_multiple_of(3);
        if self.seen == Some(changes) || overlooked {
            return PlanUpdate::Skipped;
        }

        let only_reports = self.seen.is_some_and(|seen| StateChanges { reports: changes.reports, ..seen } == changes);
        let may_wait = (only_reports && !is_needed) || ctx.membership.members().len() > URGENT_MEMBERS_MAX;
        if may_wait && ctx.now.mono < self.not_before {
            self.due = self.not_before;
            return PlanUpdate::Skipped;
        }

        let replanned = self.replan(ctx);
        let rollouts_progressed = self.rollout_changes != ctx.reports.rollout_changes();

        self.seen = Some(changes);
        self.rollout_changes = ctx.reports.rollout_changes();
        self.not_before = ctx.now.mono + minimum_interval(ctx.membership.members().len());
        self.due = NEVER;

        if replanned || rollouts_progressed { PlanUpdate::Changed } else { PlanUpdate::Unaffected }
    }

    /// Recomputes the parts of the plan whose inputs have changed. Returns `true` if there were any.
    fn replan(&mut self, ctx: &mut Context) -> bool {
        let touched = ctx.reports.take_touched();
        let Context { config, intent, membership, reports, plan: current, .. } = ctx;

        let changes = PlanChanges {
            specs: intent.spec_changes() + intent.verdict_changes(),
            members: membership.plan_changes(),
            blocks: intent.block_changes(),
            running: reports.running_changes(),
        };
        let same_specs = self.planned.is_some_and(|planned| planned.specs == changes.specs);
        let same_members = self.planned.is_some_and(|planned| planned.members == changes.members);
        let same_blocks = self.planned.is_some_and(|planned| planned.blocks == changes.blocks);
        let same_running = self.planned.is_some_and(|planned| planned.running == changes.running);

        let needs_placement = !same_specs
            || !same_members
            || touched.blocked
            || (current.is_recovering() && !touched.pinned.is_empty())
            || plan::pins_changed(current, intent, membership, reports, &touched.pinned);
        if !needs_placement
            && !touched.pinned.is_empty()
            && plan::follow_locations(current, &config.shoal, intent, membership, reports)
        {
            self.planned = Some(changes);
            return true;
        }
        if !needs_placement && same_blocks && same_running {
            return false;
        }

        let previous = core::mem::take(current);
        *current = if needs_placement && same_specs {
            plan::follow_members(previous, &config.shoal, intent, membership, reports)
        } else if needs_placement {
            plan::follow(previous, &config.shoal, intent, membership, reports)
        } else if same_blocks {
            plan::follow_reports(previous, intent, membership, reports, &touched.answers)
        } else {
            plan::follow_claims(previous, &config.shoal, intent, membership, reports)
        };
        self.planned = Some(changes);
        true
    }
}

/// Returns the minimum time between two plans in a cluster of this size.
fn minimum_interval(members: usize) -> Duration {
    if members <= UNTHROTTLED_MEMBERS_MAX {
        return Duration::ZERO;
    }

    INTERVAL_PER_MEMBER.saturating_mul(u32::try_from(members).unwrap_or(u32::MAX))
}
