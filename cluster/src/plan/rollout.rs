//! Decides which revision each slot should run during a rollout, and when the rollout has ended.
//!
//! No node coordinates a rollout. From the task reports, every node computes the [`Watermark`], which is the highest
//! slot that may be updated, and then updates its own slots up to there. The next verdict is derived from the reports
//! too. This code needs no clock, because a task's own node reports when the task has run long enough. See
//! `docs/internals/rollouts.md#rollouts`.

use alloc::collections::{BTreeMap, BTreeSet};

use super::{StateRef, canary};
use crate::id::{NodeId, RolloutDirection, TaskId};
use crate::intent::model::canary::Phase;
use crate::intent::model::service::{Mode, Service, TaskSpec};
use crate::intent::model::update::{FailureAction, Ruling, UpdateConfig, Verdict};
use crate::mutation::{self, Mutation};
use crate::reports::NodeReport;
use crate::reports::attempts::{Attempts, Next};
use crate::reports::start_failures::{Cause, StartFailure};
use crate::reports::task::{TaskReport, TaskState};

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
    /// The revision to start in a slot that has no task and is beyond the watermark.
    pub base: Option<Aim<'a>>,
    /// The update or rollback settings that apply.
    pub config: &'a UpdateConfig,
    pub stage: Stage,
}

/// The phase of a service's rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// No rollout is in progress. Outdated tasks, for example on a node that was down, are still replaced according to
    /// the update settings.
    Settled,
    /// Slots are moving to the target, in an update or in a rollback.
    Forward(RolloutDirection),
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
    /// Returns the goal of a service whose rollout has this verdict.
    pub fn of(service: &'a Service, verdict: Verdict) -> Self {
        let target = Aim { revision: service.revision, task: &service.spec.task };
        let base = service.base().filter(|base| base.revision != service.revision);
        let base = base.map(|base| Aim { revision: base.revision, task: &base.spec.task });

        let backward = service.rollout.is_some_and(|rollout| rollout.backward);
        let config = if backward || verdict.is_back() { &service.spec.rollback } else { &service.spec.update };
        let Some(rollout) = service.rollout else { return Self { target, base: None, config, stage: Stage::Settled } };

        // Reports name the direction, so that a slot's original task does not count as its rolled-back task.
        let direction = if verdict.is_back() { rollout.id.rollback() } else { rollout.id.forward() };
        if verdict.is_open() {
            Self { target, base, config, stage: Stage::Forward(direction) }
        } else if verdict.is_paused() {
            Self { target, base, config, stage: Stage::Frozen }
        } else {
            Self { target, base: None, config, stage: Stage::Settled }
        }
    }

    /// Returns the direction of the rollout, or `None` if no slots are being updated.
    pub fn direction(&self) -> Option<RolloutDirection> {
        match self.stage {
            Stage::Forward(direction) => Some(direction),
            Stage::Settled | Stage::Frozen => None,
        }
    }

    /// Returns the direction of the rollout if a slot that has been given up on the target counts as failed in it.
    ///
    /// That does not apply on the way back to the base, whose slots may have been given up long before the update.
    pub fn fails_given_up_slots(&self, service: &Service) -> Option<RolloutDirection> {
        self.direction().filter(|_| self.base.is_some() && !service.spec.mode.is_job())
    }

    /// Returns `true` if a task shows that its slot has reached a milestone of this rollout.
    ///
    /// `milestone` is the task's `stable` or `proven` field, which names the direction in which the task has run long
    /// enough. Once the rollout has ended, any task of the target revision that is running, is overdue or has exited
    /// is enough. Otherwise a task that keeps failing would block the other slots forever.
    fn has_reached(&self, report: &TaskReport, milestone: Option<RolloutDirection>) -> bool {
        if report.revision != self.target.revision {
            return false;
        }

        let is_settled = self.stage == Stage::Settled;
        let is_this_rollout = |direction: RolloutDirection| self.direction().is_none_or(|own| own == direction);
        match report.state {
            TaskState::Running => milestone.is_some_and(is_this_rollout) || is_settled,
            TaskState::Complete | TaskState::Failed => is_settled,
            TaskState::Starting if report.is_overdue() => is_settled,
            TaskState::Accepted
            | TaskState::Preparing
            | TaskState::Starting
            | TaskState::Stopping
            | TaskState::Shutdown => false,
        }
    }
}

/// The progress of a service's slots towards a [`Goal`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The assigned slots and their nodes. Pending slots are left out and do not delay the rollout.
    pub slots: BTreeMap<u32, NodeId>,
    /// The slots whose new task is stable, so that the next slot may start. Only confirmed reports are used.
    pub arrived: BTreeSet<u32>,
    /// The slots whose new task has run for the whole monitor time. Only confirmed reports are used.
    pub proven: BTreeSet<u32>,
    /// The slots that failed to update. They do not delay the rollout.
    pub failed: BTreeSet<u32>,
    /// One of the failed tasks.
    pub failed_task: Option<TaskId>,
    /// The slots on nodes whose host cannot start the target. They neither delay the rollout nor count as failed.
    pub skipped: BTreeSet<u32>,
    /// Whether a node cannot start the target, and does not know yet whether the revision is at fault.
    pub is_in_doubt: bool,
}

impl Progress {
    /// Computes the progress from the reports of the nodes that run the service.
    pub fn of(service: &Service, goal: &Goal<'_>, cluster: StateRef<'_>) -> Self {
        let assigned = cluster.plan.assignments.slots(&service.id).filter(|(slot, _)| service.spec.has_slot(*slot));
        let slots: BTreeMap<u32, NodeId> = assigned.collect();
        let nodes: BTreeSet<&NodeId> = slots.values().collect();

        let mut arrived = BTreeSet::new();
        let mut proven = BTreeSet::new();
        for node in nodes {
            let Some(report) = confirmed_report(cluster, node) else { continue };
            let is_here = |slot: &u32| slots.get(slot) == Some(node);

            for task in report.tasks_in(service.id, 0..=u32::MAX).filter(|task| is_here(&task.slot)) {
                if goal.has_reached(task, task.stable) {
                    arrived.insert(task.slot);
                }
                if goal.has_reached(task, task.proven) {
                    proven.insert(task.slot);
                }
            }

            let attempts = report.attempts_in(service.id, 0..=u32::MAX);
            let over = attempts.filter(|((.., revision), attempts)| {
                *revision == goal.target.revision && has_finished(service, goal, attempts)
            });
            for slot in over.map(|((_, slot, _), _)| *slot).filter(is_here) {
                arrived.insert(slot);
                proven.insert(slot);
            }
        }

        let (failed, failed_task) = failures(service, goal, cluster);
        let cause = |node: &NodeId| start_failure(service, goal, cluster, node).map(|failure| failure.cause);
        let skipped =
            slots.iter().filter(|(_, node)| cause(node) == Some(Cause::Host)).map(|(slot, _)| *slot).collect();
        let is_in_doubt = cluster.reports.iter().any(|(node, _)| cause(node) == Some(Cause::Unknown));
        Self { slots, arrived, proven, failed, failed_task, skipped, is_in_doubt }
    }

    /// Returns `true` if the failed slots exceed the allowed failure ratio.
    fn has_failed(&self, service: &Service, config: &UpdateConfig) -> bool {
        exceeds_failure_ratio(service, config, self.failed.len(), || self.slots.len())
    }

    /// Returns `true` if every assigned slot has passed its monitor time, has failed or is skipped.
    ///
    /// At least one slot must have done so, unless the service has no replicas. If no slot is assigned, all eligible
    /// nodes may be on the other side of a partition, and nothing is known about the rollout.
    fn is_over(&self, service: &Service) -> bool {
        let has_no_replicas = service.spec.mode == Mode::Replicated && service.spec.replicas == 0;
        let has_ended =
            |slot: &u32| self.proven.contains(slot) || self.failed.contains(slot) || self.skipped.contains(slot);
        !self.is_in_doubt && (has_no_replicas || !self.slots.is_empty()) && self.slots.keys().all(has_ended)
    }
}

/// Returns a node's report, if the node is up and the report has been confirmed since the node came up.
fn confirmed_report<'a>(cluster: StateRef<'a>, node: &NodeId) -> Option<&'a NodeReport> {
    if !cluster.membership.is_up(node) || !cluster.reports.is_confirmed(node) {
        return None;
    }

    cluster.reports.of(node)
}

/// Returns a node's report that it cannot start the target.
fn start_failure<'a>(
    service: &Service,
    goal: &Goal<'_>,
    cluster: StateRef<'a>,
    node: &NodeId,
) -> Option<&'a StartFailure> {
    let failure = cluster.reports.of(node)?.start_failures.get(&(service.id, goal.target.revision))?;
    confirmed_report(cluster, node).map(|_| failure)
}

/// Returns `true` if the rollout does not wait for the slots of a node, because its host may be unable to start the
/// target.
pub fn passes_over(service: &Service, goal: &Goal<'_>, cluster: StateRef<'_>, node: &NodeId) -> bool {
    start_failure(service, goal, cluster, node)
        .is_some_and(|failure| failure.cause != Cause::Revision && !failure.restoring)
}

/// Returns the slots that failed to reach the goal, and one of the failed tasks.
///
/// Each node reports its first failed task, and the lowest id among these is returned. A node's report applies only to
/// the slots that are still assigned to it, so a slot that has moved is tried again.
fn failures(service: &Service, goal: &Goal<'_>, cluster: StateRef<'_>) -> (BTreeSet<u32>, Option<TaskId>) {
    let mut slots = BTreeSet::new();
    let mut task = None;
    let Some(direction) = goal.direction() else { return (slots, task) };

    let is_isolated = |node: &NodeId| cluster.reports.standing(node).is_isolated();
    for (node, failures) in cluster.reports.failures(&service.id, direction) {
        // A node that returns from a partition may have failed only because it was cut off.
        if is_isolated(node) && !is_isolated(&cluster.membership.own().id) {
            continue;
        }

        let assigned_node = |slot: &u32| cluster.plan.assignments.get(&(service.id, *slot));
        let is_own = |slot: &&u32| service.spec.has_slot(**slot) && assigned_node(slot) == Some(node);
        let mut failed = failures.slots.iter().filter(is_own).peekable();
        if failed.peek().is_some() {
            task = Some(task.map_or(failures.task, |task: TaskId| task.min(failures.task)));
        }
        slots.extend(failed);
    }

    (slots, task)
}

/// Returns `true` if `failed` slots exceed the allowed failure ratio. `assigned` counts the slots that have a node.
fn exceeds_failure_ratio(
    service: &Service,
    config: &UpdateConfig,
    failed: usize,
    assigned: impl Fn() -> usize,
) -> bool {
    let all = match service.spec.mode {
        Mode::Replicated => service.spec.replicas as usize,
        Mode::Global | Mode::ReplicatedJob { .. } | Mode::GlobalJob => assigned(),
    };
    failed as u64 * 1_000_000 > u64::from(config.failure_ratio_max_ppm) * all.max(1) as u64
}

/// Returns `true` if a slot would be in [`Progress::arrived`], without computing the progress of the other slots.
fn has_arrived(service: &Service, goal: &Goal<'_>, cluster: StateRef<'_>, slot: u32, node: &NodeId) -> bool {
    let Some(report) = confirmed_report(cluster, node) else { return false };
    let is_stable = report.tasks_in(service.id, slot..=slot).any(|task| goal.has_reached(task, task.stable));
    let attempts = report.attempts.get(&(service.id, slot, goal.target.revision));
    is_stable || attempts.is_some_and(|attempts| has_finished(service, goal, attempts))
}

/// Returns `true` if a slot has arrived without a running task, because it gets no further task of the target.
fn has_finished(service: &Service, goal: &Goal<'_>, attempts: &Attempts) -> bool {
    match attempts.next {
        Next::Another => false,
        Next::Done => true,
        // The slot's node is about to report it as failed.
        Next::GivenUp => goal.fails_given_up_slots(service).is_none(),
    }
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

    let slots = || cluster.plan.assignments.slots(&service.id).filter(|(slot, _)| service.spec.has_slot(*slot));
    let (failed, _) = failures(service, goal, cluster);
    let stops_on_failure = goal.direction().is_some() && goal.config.failure_action != FailureAction::Continue;
    if stops_on_failure && exceeds_failure_ratio(service, goal.config, failed.len(), || slots().count()) {
        return Watermark::Closed;
    }

    let ignored = match goal.stage {
        Stage::Forward(_) if service.failed_update().is_some() => mutation::on(Mutation::RollbackParallelismIgnored),
        Stage::Forward(_) => mutation::on(Mutation::ParallelismIgnored),
        Stage::Settled | Stage::Frozen => false,
    };
    let Some(last) = (goal.config.parallelism as usize).checked_sub(1).filter(|_| !ignored) else {
        return Watermark::All;
    };

    // The search stops at the watermark. Early in a rollout, that skips most slots.
    let mut unfinished = slots().filter(|(slot, node)| {
        !failed.contains(slot)
            && !has_arrived(service, goal, cluster, *slot, node)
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

/// Returns the next verdict, if the reports show that the rollout has advanced beyond `verdict`.
pub fn ruling(service: &Service, verdict: Verdict, cluster: StateRef<'_>) -> Option<Ruling> {
    let rollout = service.rollout?;
    let goal = Goal::of(service, verdict);
    let Some(direction) = goal.direction() else { return late_completion(service, &goal, cluster) };
    let progress = Progress::of(service, &goal, cluster);
    let canary = cluster.intent.ruling(service).map_or_default(|(ruling, _)| ruling.canary);

    // No failure of a canary is tolerated, because the canary stands for all slots.
    let is_held = cluster.intent.undecided_canary(service).is_some();
    let has_failed = if is_held { !progress.failed.is_empty() } else { progress.has_failed(service, goal.config) };
    let needs_promotion = is_held && (canary != Phase::Starting || !progress.slots.is_empty());
    let is_over = progress.is_over(service) && !needs_promotion;

    // With the other failure actions, the update waits, because the operator may still add or label a node.
    let fits_nowhere =
        || !is_over && service.base().is_some_and(|base| cluster.excludes_all_members(&base.spec, &service.spec));

    let back = verdict.is_back();
    let (verdict, task) = match goal.config.failure_action {
        FailureAction::Rollback if (has_failed || fits_nowhere()) && !back && goal.base.is_some() => {
            (Verdict::RolledBack, progress.failed_task)
        }
        FailureAction::Rollback | FailureAction::Pause if has_failed => {
            (if back { Verdict::RollbackPaused } else { Verdict::Paused }, progress.failed_task)
        }
        FailureAction::Continue if has_failed && is_held => (Verdict::Paused, progress.failed_task),
        FailureAction::Rollback | FailureAction::Pause | FailureAction::Continue if is_over => {
            (if back { Verdict::RollbackCompleted } else { Verdict::Completed }, None)
        }
        FailureAction::Rollback | FailureAction::Pause | FailureAction::Continue => return None,
    };

    let is_unproven =
        verdict == Verdict::Completed && !proofs(service, &goal, direction, cluster).any(|has_proof| has_proof);
    Some(Ruling { service: service.id, rollout: rollout.id, verdict, task, canary, basis: None, is_unproven })
}

/// Returns the completion of a rollout that has ended without proof, if its tasks have proven it since.
fn late_completion(service: &Service, goal: &Goal<'_>, cluster: StateRef<'_>) -> Option<Ruling> {
    let direction = cluster.intent.awaited_proof(service)?;
    let (ruling, _) = cluster.intent.ruling(service)?;
    let proven = proofs(service, goal, direction, cluster).filter(|has_proof| *has_proof).count();

    // A pause ends only if it holds nothing back, because a completion updates the slots that have no node now.
    let needed = if !ruling.verdict.is_paused() {
        1
    } else if service.spec.mode == Mode::Replicated {
        service.spec.replicas as usize
    } else if cluster.plan.inputs().has_down_members {
        return None;
    } else {
        cluster.plan.assignments.slots(&service.id).count()
    };
    let needs_promotion = ruling.verdict == Verdict::Paused
        && cluster.intent.canary(service).is_some_and(|canary| canary.phase != Phase::Promoted);
    if proven < needed.max(1) || needs_promotion {
        return None;
    }

    let verdict = if ruling.verdict.is_back() { Verdict::RollbackCompleted } else { Verdict::Completed };
    Some(Ruling { verdict, task: None, is_unproven: false, ..ruling })
}

/// Returns for each assigned slot whether it shows that the target works: its task is proven, or has done its work.
fn proofs(
    service: &Service,
    goal: &Goal<'_>,
    direction: RolloutDirection,
    cluster: StateRef<'_>,
) -> impl Iterator<Item = bool> {
    let (id, revision) = (service.id, goal.target.revision);
    let slots = cluster.plan.assignments.slots(&service.id).filter(|(slot, _)| service.spec.has_slot(*slot));

    slots.map(move |(slot, node)| {
        let Some(report) = confirmed_report(cluster, &node) else { return false };
        let mut running = report.tasks_in(id, slot..=slot).filter(|task| task.state == TaskState::Running);
        running.any(|task| task.revision == revision && task.proven == Some(direction))
            || report.attempts.get(&(id, slot, revision)).is_some_and(|attempts| attempts.next == Next::Done)
    })
}
