//! Decides which revision each slot should run during a rollout, and which slots may move.
//!
//! No node coordinates a rollout. From the task reports, every node computes the [`Watermark`], which is the highest
//! slot that may be updated, and then updates its own slots up to there. The next verdict is derived from the reports
//! too. This code needs no clock, because a task's own node reports when the task has run long enough. See
//! `docs/internals/rollouts.md#rollouts`.

mod decision;
mod tally;

use alloc::collections::BTreeSet;
use core::time::Duration;

pub use self::decision::{outcome_when_replaced, ruling};
pub use self::tally::{Failures, Step, Tally};
use super::{StateRef, canary};
use crate::id::{NodeId, RolloutDirection};
use crate::intent::model::service::{Service, TaskSpec};
use crate::intent::model::update::{FailureAction, Outcome, UpdateConfig};
use crate::mutation::{self, Mutation};
use crate::reports::start_failures::Cause;

/// A revision and its task spec.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Aim<'a> {
    pub revision: u64,
    pub task: &'a TaskSpec,
}

/// The revision that a service's slots should reach, and the settings for getting there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Goal<'a> {
    /// The revision that all slots should eventually run.
    pub target: Aim<'a>,
    /// The revision to start in a slot that has no task and is beyond the watermark. There is none once the target has
    /// worked.
    pub base: Option<Aim<'a>>,
    /// The update or rollback settings that apply.
    pub config: &'a UpdateConfig,
    pub stage: Stage,
    /// The direction with which tasks of the target are marked once they have run long enough. Tasks can also prove a
    /// version that is paused, or that has completed without having worked.
    pub proof: Option<RolloutDirection>,
    /// The time that a new task must run in addition to the monitor period.
    pub delay: Duration,
}

/// The phase of a service's rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// No rollout is in progress. Outdated tasks, for example on a node that was down, are still replaced according to
    /// the update settings.
    Settled,
    /// Slots are moving to the target, in an update or in a rollback.
    Moving(RolloutDirection),
    /// The rollout is paused because too many slots have failed.
    Frozen,
}

/// The highest slot that may be updated now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Watermark {
    /// No slot may be updated.
    Closed,
    /// The slots up to and including this number may be updated.
    Upto(u32),
    /// All slots may be updated.
    All,
}

impl Watermark {
    /// Returns `true` if the slot may be updated.
    pub fn includes(self, slot: u32) -> bool {
        match self {
            Self::All => true,
            Self::Upto(last) => slot <= last,
            Self::Closed => false,
        }
    }
}

impl<'a> Goal<'a> {
    /// Returns the goal of a service whose current version has this outcome.
    pub fn of(service: &'a Service, outcome: Outcome) -> Self {
        let verdict = outcome.verdict;
        let target = Aim { revision: service.revision, task: &service.spec.task };

        let backward = service.rollout.is_some_and(|rollout| rollout.backward);
        let config = if backward || verdict.is_back() { &service.spec.rollback } else { &service.spec.update };
        // The delay separates the slots of a rollout. The slots of a first version, or of scaling, start together.
        let delay = Duration::from_millis(if verdict.is_completed() { 0 } else { config.delay_ms });
        if outcome.is_final() {
            return Self { target, base: None, config, stage: Stage::Settled, proof: None, delay };
        }

        // Reports name the direction, so that a slot's original task does not count as its rolled-back task.
        let id = service.rollout_id();
        let direction = if verdict.is_back() { id.rollback() } else { id.forward() };
        let stage = if verdict.is_open() {
            Stage::Moving(direction)
        } else if verdict.is_paused() {
            Stage::Frozen
        } else {
            Stage::Settled
        };

        let base = service.other_base().filter(|_| stage != Stage::Settled && !outcome.has_worked);
        let base = base.map(|base| Aim { revision: base.revision, task: &base.spec.task });
        Self { target, base, config, stage, proof: Some(direction), delay }
    }

    /// Returns the direction of the rollout, or `None` if no slots are being updated.
    pub fn direction(&self) -> Option<RolloutDirection> {
        match self.stage {
            Stage::Moving(direction) => Some(direction),
            Stage::Settled | Stage::Frozen => None,
        }
    }

    /// Returns the direction of the rollout if a slot that has been given up on the target counts as failed in it.
    ///
    /// That does not apply on the way back to the base, whose slots may have been given up long before the update.
    pub fn fails_given_up_slots(&self, service: &Service) -> Option<RolloutDirection> {
        let is_return = service.base().is_some_and(|base| base.revision == self.target.revision);
        self.direction().filter(|_| !is_return)
    }
}

/// Returns `true` if the rollout does not wait for the slots of a node, because its host may be unable to start the
/// target.
pub fn passes_over(service: &Service, goal: &Goal<'_>, cluster: StateRef<'_>, node: &NodeId) -> bool {
    tally::start_failure(service, goal, cluster, node)
        .is_some_and(|failure| failure.cause != Cause::Revision && !failure.restoring)
}

/// Returns the highest slot of a service whose task may be replaced now.
pub fn watermark(service: &Service, goal: &Goal<'_>, cluster: StateRef<'_>) -> Watermark {
    let paced = paced_watermark(service, goal, cluster);
    match cluster.intent.undecided_canary(service) {
        Some(open) => paced.min(canary::slots(service, &open.policy, goal, cluster)),
        None => paced,
    }
}

/// Returns the watermark that the update settings allow.
///
/// Slots are updated in order of number. With a parallelism of `n`, the watermark is the `n`-th slot that has neither
/// arrived nor failed, whatever the reason. This limits the parallelism without a coordinator: the highest slot in
/// progress was started when its node saw fewer than `n` unfinished slots below it, and an arrival is never undone.
fn paced_watermark(service: &Service, goal: &Goal<'_>, cluster: StateRef<'_>) -> Watermark {
    if goal.stage == Stage::Frozen {
        return Watermark::Closed;
    }
    if service.spec.mode.is_job() {
        return Watermark::All;
    }

    let failures = Failures::of(service, goal, cluster);
    if goal.config.failure_action != FailureAction::Continue && failures.exceed_ratio(service, goal, cluster) {
        return Watermark::Closed;
    }

    let ignored = match goal.stage {
        Stage::Moving(_) if service.failed_update().is_some() => mutation::on(Mutation::RollbackParallelismIgnored),
        Stage::Moving(_) => mutation::on(Mutation::ParallelismIgnored),
        Stage::Settled | Stage::Frozen => false,
    };
    let Some(last) = (goal.config.parallelism as usize).checked_sub(1).filter(|_| !ignored) else {
        return Watermark::All;
    };

    // The search stops at the watermark. Early in a rollout, that skips most slots.
    let mut unfinished = tally::assigned_slots(service, cluster).filter(|(slot, node)| {
        matches!(Step::of(service, goal, cluster, &failures, *slot, node), Step::Trying | Step::Blocked)
            && !passes_over(service, goal, cluster, node)
    });
    unfinished.nth(last).map_or(Watermark::All, |(slot, _)| Watermark::Upto(slot))
}

/// Returns `true` if any task of this rollout has run for the whole monitor time.
///
/// Until then, the rollout waits for its first slots to pass the monitor time. Later slots are monitored while the
/// next slots are already being updated.
pub fn is_proven(service: &Service, goal: &Goal<'_>, cluster: StateRef<'_>) -> bool {
    let nodes: BTreeSet<NodeId> = cluster.plan.assignments.slots(&service.id).map(|(_, node)| node).collect();
    let mut tasks = nodes.iter().filter_map(|node| cluster.reports.of(node)).flat_map(|report| report.tasks.values());

    let target = (service.id, goal.target.revision);
    goal.direction().is_some_and(|direction| {
        tasks.any(|task| (task.service, task.revision) == target && task.proven == Some(direction))
    })
}
