//! Planning: when the plan is computed again, and how much of it.
//!
//! Input: how often each plane has changed, and time. Output: the present plan, as [`crate::plan`] computes it. Most
//! changes concern a part of the plan only, and many follow each other when nodes start together.

use core::time::Duration;

use crate::Cluster;
use crate::clock::{Instant, NEVER};
use crate::mutation::{self, Mutation};
use crate::plan::{self, Planes};

/// Up to so many members, each change leads to a new plan. With more, changes may come faster than plans are worth, as
/// when a thousand nodes start together: [`PLAN_PAUSE_EACH`] for each member passes between two plans, half a second
/// among a thousand, which is as long as a change takes to reach them all.
const PLANNED_AT_ONCE: usize = 100;
const PLAN_PAUSE_EACH: Duration = Duration::from_micros(500);

/// From which changes the present plan was computed, and when the next may be.
#[derive(Debug)]
pub(crate) struct Planning {
    planes: Option<PlaneChanges>,
    parts: Option<PartChanges>,
    /// The changes of rollouts that the agent has followed.
    rollout_changes: u64,
    /// No plan is computed before this.
    not_before: Instant,
    /// When a postponed plan is due.
    due: Instant,
}

/// How often each plane has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PlaneChanges {
    intent: u64,
    membership: u64,
    reports: u64,
}

/// How often what each part of the plan depends on has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PartChanges {
    /// Specs and verdicts: a rollback also changes where slots may run.
    specs: u64,
    members: u64,
    blocks: u64,
    running: u64,
}

/// Returns the least time between two plans, among so many members.
fn plan_pause(members: usize) -> Duration {
    let each = u32::try_from(members).unwrap_or(u32::MAX);
    if members <= PLANNED_AT_ONCE { Duration::ZERO } else { PLAN_PAUSE_EACH.saturating_mul(each) }
}

impl Planning {
    pub(crate) fn new(now: Instant) -> Self {
        Self { planes: None, parts: None, rollout_changes: 0, not_before: now, due: NEVER }
    }

    /// Returns when a postponed plan is due.
    pub(crate) fn deadline(&self) -> Instant {
        self.due
    }
}

impl Cluster {
    /// Computes the plan again if a plane changed and it is time, and lets the agent follow it. Returns `true` if
    /// either did anything.
    pub(crate) fn follow_planes(&mut self) -> bool {
        if !self.config.plans {
            return false;
        }
        let present = PlaneChanges {
            intent: self.intent.changes(),
            membership: self.membership.changes(),
            reports: self.reports.changes(),
        };
        let overlooked = mutation::on(Mutation::StalePlan) && present.reports.is_multiple_of(3);
        if self.planning.planes == Some(present) || overlooked {
            return self.follow_plan(false);
        }
        if self.now.mono < self.planning.not_before {
            self.planning.due = self.planning.not_before;
            return self.follow_plan(false);
        }
        let changed = self.replan();
        self.planning.planes = Some(present);
        self.planning.not_before = self.now.mono + plan_pause(self.membership.members().len());
        self.planning.due = NEVER;
        self.views = None;
        self.follow_plan(changed)
    }

    /// Lets the agent follow the plan if it or what else the agent depends on has changed.
    fn follow_plan(&mut self, changed: bool) -> bool {
        let acts = self.gossip.is_settled() && (changed || self.agent_due);
        self.agent_due &= !acts;
        if acts {
            let (intent, membership, reports) = (&self.intent, &self.membership, &self.reports);
            self.agent.reconcile(self.now, Planes { intent, membership, reports, plan: &self.plan });
        }
        changed || acts
    }

    /// Computes again what depends on the changes of the planes. Returns `true` if anything does, or if the agent has
    /// to look at a rollout again.
    fn replan(&mut self) -> bool {
        let touched = self.reports.take_touched();
        let (intent, membership, reports) = (&self.intent, &self.membership, &self.reports);
        let now = PartChanges {
            specs: intent.spec_changes() + intent.verdict_changes(),
            members: membership.plan_changes(),
            blocks: intent.block_changes(),
            running: reports.running_changes(),
        };
        let before = self.planning.parts;
        let same = |part: fn(&PartChanges) -> u64| before.is_some_and(|before| part(&before) == part(&now));
        let (same_specs, same_blocks) = (same(|of| of.specs), same(|of| of.blocks));
        let rollout_changes = reports.rollout_changes();
        let moved = core::mem::replace(&mut self.planning.rollout_changes, rollout_changes) != rollout_changes;
        let replaces = !same_specs
            || !same(|of| of.members)
            || touched.blocked
            || plan::pins_others(&self.plan, intent, membership, reports, &touched.pinned);
        if !replaces && same_blocks && same(|of| of.running) {
            return moved;
        }
        let earlier = core::mem::take(&mut self.plan);
        self.plan = if replaces && same_specs {
            plan::follow_members(earlier, &self.config.shoal, intent, membership, reports)
        } else if replaces {
            plan::follow(earlier, &self.config.shoal, intent, membership, reports)
        } else if same_blocks {
            plan::follow_reports(earlier, intent, membership, reports, &touched.answers)
        } else {
            plan::follow_claims(earlier, &self.config.shoal, intent, membership, reports)
        };
        self.planning.parts = Some(now);
        true
    }
}
