//! Reads from the reports how far each slot of a service has come in its rollout.

use alloc::collections::{BTreeMap, BTreeSet};

use super::{Goal, Stage};
use crate::id::{NodeId, TaskId};
use crate::intent::model::service::{Mode, Service};
use crate::intent::model::update::FORMAT_WITH_PROOFS;
use crate::mutation::{self, Mutation};
use crate::plan::StateRef;
use crate::reports::NodeReport;
use crate::reports::attempts::Next;
use crate::reports::start_failures::{Cause, StartFailure};
use crate::reports::task::{TaskReport, TaskState};

/// How far one slot has come towards the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The slot has no node, or its host cannot start the target.
    Blocked,
    /// The slot waits for its turn, or its new task holds back the next slot.
    Trying,
    /// The next slot may start, but the new task is still monitored.
    Stable,
    /// The new task has run for the whole monitor period, or has done its work.
    Passed,
    /// The slot has failed in this rollout, or gets no further task.
    Failed,
}

/// The state of every slot that a rollout has to update.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    pub steps: BTreeMap<u32, Step>,
    pub failures: Failures,
    /// Whether information is missing, so that the rollout must not end.
    pub is_in_doubt: bool,
}

impl Tally {
    /// Counts every slot that the spec asks for, whether or not it has a node.
    pub fn of(service: &Service, goal: &Goal<'_>, cluster: StateRef<'_>) -> Self {
        let is_replicated = service.spec.mode == Mode::Replicated;
        let is_paused = goal.stage == Stage::Frozen;
        let failures = Failures::of(service, goal, cluster);

        let mut steps = BTreeMap::new();
        if is_replicated {
            steps.extend((1..=service.spec.replicas).map(|slot| (slot, Step::Blocked)));
        }
        for (slot, node) in assigned_slots(service, cluster) {
            steps.insert(slot, Step::of(service, goal, cluster, &failures, slot, &node));
        }

        // A global service asks for no number of replicas, and a faulty host is updated when it recovers. A pause
        // always waits, because a completion would update the slots that it protects.
        let waits_for_blocked = is_replicated
            && cluster.intent.format() >= FORMAT_WITH_PROOFS
            && !mutation::on(Mutation::BlockedSlotsIgnored);
        if !waits_for_blocked && !is_paused {
            steps.retain(|_, step| *step != Step::Blocked);
        }

        let lacks_slots = steps.is_empty() && !(is_replicated && service.spec.replicas == 0);
        let misses_members = is_paused && !is_replicated && cluster.plan.inputs().has_down_members;
        let has_unknown_cause = goal.direction().is_some()
            && cluster.reports.iter().any(|(node, _)| cause(service, goal, cluster, node) == Some(Cause::Unknown));
        Self { steps, failures, is_in_doubt: lacks_slots || misses_members || has_unknown_cause }
    }

    /// Returns the number of slots that are at one of these steps.
    pub fn count(&self, steps: &[Step]) -> usize {
        self.steps.values().filter(|step| steps.contains(step)).count()
    }

    /// Returns `true` if every slot is known to be at one of these steps.
    pub fn has_only(&self, steps: &[Step]) -> bool {
        !self.is_in_doubt && self.count(steps) == self.steps.len()
    }
}

impl Step {
    /// Returns the step of a slot that is assigned to `node`.
    pub(super) fn of(
        service: &Service,
        goal: &Goal<'_>,
        cluster: StateRef<'_>,
        failures: &Failures,
        slot: u32,
        node: &NodeId,
    ) -> Self {
        let report = confirmed_report(cluster, node);
        let tasks = || {
            let in_slot = report.into_iter().flat_map(|report| report.tasks_in(service.id, slot..=slot));
            in_slot.filter(|task| task.revision == goal.target.revision)
        };
        let attempts = report.and_then(|report| report.attempts.get(&(service.id, slot, goal.target.revision)));
        let next = attempts.map_or_default(|attempts| attempts.next);

        // Otherwise the slot's node is about to report it as failed.
        let stays_empty = next == Next::GivenUp && goal.fails_given_up_slots(service).is_none();

        if next == Next::Done || tasks().any(|task| is_proven(task, goal)) {
            Self::Passed
        } else if failures.slots.contains(&slot) || stays_empty {
            Self::Failed
        } else if tasks().any(|task| is_stable(task, goal)) {
            Self::Stable
        } else if cause(service, goal, cluster, node) == Some(Cause::Host) {
            Self::Blocked
        } else {
            Self::Trying
        }
    }
}

fn is_proven(task: &TaskReport, goal: &Goal<'_>) -> bool {
    task.state == TaskState::Running && task.proven.is_some() && task.proven == goal.proof
}

/// Returns `true` if a task of the target lets the next slot start.
///
/// Once the rollout has ended, any task that is running, is overdue or has exited is enough. Otherwise a task that
/// keeps failing would block the other slots forever.
fn is_stable(task: &TaskReport, goal: &Goal<'_>) -> bool {
    let is_settled = goal.stage == Stage::Settled;
    match task.state {
        TaskState::Running => is_settled || (task.stable.is_some() && task.stable == goal.proof),
        TaskState::Complete | TaskState::Failed => is_settled,
        TaskState::Starting => is_settled && task.is_overdue(),
        TaskState::Accepted | TaskState::Preparing | TaskState::Stopping | TaskState::Shutdown => false,
    }
}

/// The slots that have failed in a rollout. A slot stays in this set even if a later task passes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Failures {
    pub slots: BTreeSet<u32>,
    /// One of the failed tasks. Each node reports its first failed task, and this is the lowest id among them.
    pub task: Option<TaskId>,
}

impl Failures {
    /// A node's report applies only to the slots that are still assigned to it, so a slot that has moved is tried
    /// again.
    pub(super) fn of(service: &Service, goal: &Goal<'_>, cluster: StateRef<'_>) -> Self {
        let mut all = Self::default();
        let Some(direction) = goal.direction() else { return all };

        let is_isolated = |node: &NodeId| cluster.reports.standing(node).is_isolated();
        for (node, failures) in cluster.reports.failures(&service.id, direction) {
            // A node that returns from a partition may have failed only because it was cut off.
            if is_isolated(node) && !is_isolated(&cluster.membership.own().id) {
                continue;
            }

            for slot in &failures.slots {
                if service.spec.has_slot(*slot) && cluster.plan.assignments.get(&(service.id, *slot)) == Some(node) {
                    all.slots.insert(*slot);
                    all.task = Some(all.task.map_or(failures.task, |task| task.min(failures.task)));
                }
            }
        }
        all
    }

    /// Returns `true` if more slots have failed than the maximum failure ratio allows.
    pub(super) fn exceed_ratio(&self, service: &Service, goal: &Goal<'_>, cluster: StateRef<'_>) -> bool {
        if self.slots.is_empty() {
            return false;
        }

        let all = match service.spec.mode {
            Mode::Replicated => service.spec.replicas as usize,
            Mode::Global | Mode::ReplicatedJob { .. } | Mode::GlobalJob => assigned_slots(service, cluster).count(),
        };
        self.slots.len() as u64 * 1_000_000 > u64::from(goal.config.failure_ratio_max_ppm) * all as u64
    }
}

/// Returns the slots of a service that have a node, in order of number.
pub(super) fn assigned_slots(service: &Service, cluster: StateRef<'_>) -> impl Iterator<Item = (u32, NodeId)> {
    cluster.plan.assignments.slots(&service.id).filter(|(slot, _)| service.spec.has_slot(*slot))
}

/// Returns a node's report, if the node is up and the report has been confirmed since the node came up.
pub(super) fn confirmed_report<'a>(cluster: StateRef<'a>, node: &NodeId) -> Option<&'a NodeReport> {
    if !cluster.membership.is_up(node) || !cluster.reports.is_confirmed(node) {
        return None;
    }

    cluster.reports.of(node)
}

/// Returns a node's report that it cannot start the target.
pub(super) fn start_failure<'a>(
    service: &Service,
    goal: &Goal<'_>,
    cluster: StateRef<'a>,
    node: &NodeId,
) -> Option<&'a StartFailure> {
    let failure = cluster.reports.of(node)?.start_failures.get(&(service.id, goal.target.revision))?;
    confirmed_report(cluster, node).map(|_| failure)
}

fn cause(service: &Service, goal: &Goal<'_>, cluster: StateRef<'_>, node: &NodeId) -> Option<Cause> {
    start_failure(service, goal, cluster, node).map(|failure| failure.cause)
}
