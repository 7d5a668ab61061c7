//! Rollouts: which slots of a service run which revision now, and when a rollout has ended.
//!
//! Input: a service, the verdict on its rollout, who runs its slots, who is up, what nodes report. Output: what each
//! slot is to run, up to which slot the rollout has come (its *watermark*), and the verdict that follows. No clock: a
//! task's own node says when it has run for long enough. Nobody counts for the others; see
//! `docs/scheduling.md#rollouts`.

use alloc::collections::{BTreeMap, BTreeSet};

use super::Planes;
use crate::id::{NodeId, RolloutDirection, TaskId};
use crate::intent::model::service::{Mode, Service, TaskSpec};
use crate::intent::model::update::{FailureAction, Ruling, UpdateConfig, Verdict};
use crate::mutation::{self, Mutation};
use crate::reports::attempts::Attempts;
use crate::reports::task::{TaskReport, TaskState};

/// What a slot is to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Aim<'a> {
    /// The revision.
    pub revision: u64,
    /// The spec of that revision.
    pub task: &'a TaskSpec,
}

/// Where the slots of a service are to go, and how.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Goal<'a> {
    /// What all slots are to run in the end.
    pub target: Aim<'a>,
    /// What a slot runs that the watermark has not reached and that has no task.
    pub base: Option<Aim<'a>>,
    /// How slots move: parallelism, order, delays.
    pub config: &'a UpdateConfig,
    /// Whether they do.
    pub stage: Stage,
}

/// Whether the slots of a service move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// No rollout is under way. What still runs another revision, on a node that was away, is replaced in the same
    /// way.
    Settled,
    /// Slots move to the revision that was asked for.
    There(RolloutDirection),
    /// Slots move back to the one before.
    Back(RolloutDirection),
    /// Too many have failed: no slot moves.
    Frozen,
}

/// Up to which slot a rollout has come: those beyond must not move yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Watermark {
    /// All may move.
    All,
    /// This one and those before it may.
    Upto(u32),
    /// None may.
    Closed,
}

impl Watermark {
    /// Returns `true` if a slot may move.
    pub fn includes(self, slot: u32) -> bool {
        match self {
            Self::All => true,
            Self::Upto(last) => slot <= last,
            Self::Closed => false,
        }
    }
}

impl<'a> Goal<'a> {
    /// Returns the goal of a service on whose rollout this is the verdict.
    pub fn of(service: &'a Service, verdict: Verdict) -> Self {
        let target = Aim { revision: service.revision, task: &service.spec.task };
        let base = service.base().filter(|base| base.revision != service.revision);
        let base = base.map(|base| Aim { revision: base.revision, task: &base.spec.task });
        let backward = service.rollout.is_some_and(|rollout| rollout.backward);
        let config = if backward || verdict.is_back() { &service.spec.rollback } else { &service.spec.update };
        let Some(rollout) = service.rollout else { return Self { target, base: None, config, stage: Stage::Settled } };
        let back = base.unwrap_or(target);
        match verdict {
            Verdict::Progressing => Self { target, base, config, stage: Stage::There(rollout.id.there()) },
            Verdict::Completed => Self { target, base: None, config, stage: Stage::Settled },
            Verdict::Paused => Self { target, base, config, stage: Stage::Frozen },
            Verdict::RolledBack => Self { target: back, base: None, config, stage: Stage::Back(rollout.id.back()) },
            Verdict::RollbackCompleted => Self { target: back, base: None, config, stage: Stage::Settled },
            Verdict::RollbackPaused => Self { target: back, base: None, config, stage: Stage::Frozen },
        }
    }

    /// Returns the direction in which slots move, while they do.
    pub fn direction(&self) -> Option<RolloutDirection> {
        match self.stage {
            Stage::There(direction) | Stage::Back(direction) => Some(direction),
            Stage::Settled | Stage::Frozen => None,
        }
    }

    /// Returns `true` if a task with this report shows that its slot has come as far as `mark` says: it has run for
    /// long enough in this direction. Once a rollout has ended, what became of a task of the target no longer counts:
    /// one that fails again and again must not block the others for ever.
    fn is_shown_by(&self, report: &TaskReport, mark: Option<RolloutDirection>) -> bool {
        let settled = self.stage == Stage::Settled;
        let shown = |direction: RolloutDirection| self.direction().is_none_or(|own| own == direction);
        report.revision == self.target.revision
            && match report.state {
                TaskState::Running => mark.is_some_and(shown) || settled,
                TaskState::Complete | TaskState::Failed => settled,
                TaskState::Accepted
                | TaskState::Preparing
                | TaskState::Starting
                | TaskState::Stopping
                | TaskState::Shutdown => false,
            }
    }
}

/// How far the slots of a service have come.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The assigned slots, with their nodes. Others wait for room and do not delay the rollout.
    pub slots: BTreeMap<u32, NodeId>,
    /// Those that have arrived: their node is up, and says so since it came up.
    pub arrived: BTreeSet<u32>,
    /// Those whose task has run for the whole monitor time, as their node reports since it came up.
    pub proven: BTreeSet<u32>,
    /// Those that failed on the way. They do not delay the rollout either.
    pub failed: BTreeSet<u32>,
    /// One of the tasks that failed.
    pub failed_task: Option<TaskId>,
}

impl Progress {
    /// Returns how far the slots of a service have come towards a goal.
    pub fn of(service: &Service, goal: &Goal<'_>, planes: Planes<'_>) -> Self {
        let assigned = planes.plan.assignments.slots(&service.id).filter(|(slot, _)| service.spec.has_slot(*slot));
        let slots: BTreeMap<u32, NodeId> = assigned.collect();
        let nodes: BTreeSet<&NodeId> = slots.values().collect();
        let (mut arrived, mut proven) = (BTreeSet::new(), BTreeSet::new());
        for node in nodes {
            let known = planes.membership.is_up(node) && planes.reports.is_confirmed(node);
            let Some(report) = planes.reports.of(node).filter(|_| known) else { continue };
            let here = |slot: &u32| slots.get(slot) == Some(node);
            for task in report.tasks_in(service.id, 0..=u32::MAX).filter(|task| here(&task.slot)) {
                arrived.extend(goal.is_shown_by(task, task.stable).then_some(task.slot));
                proven.extend(goal.is_shown_by(task, task.proven).then_some(task.slot));
            }
            let past = report.attempts_in(service.id, 0..=u32::MAX);
            // No other task will come to show it.
            let over = past.filter(|((.., revision), past)| *revision == goal.target.revision && past.is_over());
            for slot in over.map(|((_, slot, _), _)| *slot).filter(here) {
                arrived.insert(slot);
                proven.insert(slot);
            }
        }
        let (failed, failed_task) = failures(service, goal, planes);
        Self { slots, arrived, proven, failed, failed_task }
    }

    /// Returns `true` if more slots have failed than may.
    fn fails(&self, service: &Service, config: &UpdateConfig) -> bool {
        fails(service, config, self.failed.len(), || self.slots.len())
    }

    /// Returns `true` if every slot that has a node has come as far as it will, and was watched for long enough. Where
    /// none has shown anything nothing is known: its nodes may all be on the other side of a split.
    fn is_over(&self, service: &Service) -> bool {
        let none = service.spec.mode == Mode::Replicated && service.spec.replicas == 0;
        let ended = |slot: &u32| self.proven.contains(slot) || self.failed.contains(slot);
        (none || self.slots.keys().any(ended)) && self.slots.keys().all(ended)
    }
}

/// Returns the slots of a service that failed on its way to a goal, and the task with the least id of those that
/// failed first on their nodes. A node's word counts for the slots that are assigned to it: where one has moved, it is
/// tried again.
fn failures(service: &Service, goal: &Goal<'_>, planes: Planes<'_>) -> (BTreeSet<u32>, Option<TaskId>) {
    let told = goal.direction().into_iter().flat_map(|direction| planes.reports.failures(&service.id, direction));
    let (mut slots, mut task) = (BTreeSet::new(), None);
    for (node, failures) in told {
        let at = |slot: &u32| planes.plan.assignments.get(&(service.id, *slot));
        let own = |slot: &&u32| service.spec.has_slot(**slot) && at(slot) == Some(node);
        let mut failed = failures.slots.iter().filter(own).peekable();
        if failed.peek().is_some() {
            task = Some(task.map_or(failures.task, |task: TaskId| task.min(failures.task)));
        }
        slots.extend(failed);
    }
    (slots, task)
}

/// Returns `true` if more slots have failed than may; `slots` tells how many have a node.
fn fails(service: &Service, config: &UpdateConfig, failed: usize, slots: impl Fn() -> usize) -> bool {
    let all = match service.spec.mode {
        Mode::Replicated => service.spec.replicas as usize,
        Mode::Global | Mode::ReplicatedJob { .. } | Mode::GlobalJob => slots(),
    };
    failed as u64 * 1_000_000 > u64::from(config.failure_ratio_max_ppm) * all.max(1) as u64
}

/// Returns `true` if one slot of [`Progress::arrived`] is in it.
fn has_arrived(service: &Service, goal: &Goal<'_>, planes: Planes<'_>, (slot, node): (u32, NodeId)) -> bool {
    let known = planes.membership.is_up(&node) && planes.reports.is_confirmed(&node);
    let Some(report) = planes.reports.of(&node).filter(|_| known) else { return false };
    let shown = report.tasks_in(service.id, slot..=slot).any(|task| goal.is_shown_by(task, task.stable));
    shown || report.attempts.get(&(service.id, slot, goal.target.revision)).is_some_and(Attempts::is_over)
}

/// Returns up to which slot the tasks of a service may be replaced now: slots go in order of number, and as many may
/// be under way as the parallelism says. Each that has not shown that it arrived counts, whatever the reason. So the
/// parallelism holds without anybody counting for the others: of the slots under way the last one moved when its node
/// saw fewer than that many before it that had not arrived, and arriving is not taken back.
pub fn watermark(service: &Service, goal: &Goal<'_>, planes: Planes<'_>) -> Watermark {
    if goal.stage == Stage::Frozen {
        return Watermark::Closed;
    }
    if service.spec.mode.is_job() {
        return Watermark::All;
    }
    let slots = || planes.plan.assignments.slots(&service.id).filter(|(slot, _)| service.spec.has_slot(*slot));
    let (failed, _) = failures(service, goal, planes);
    let stops = goal.direction().is_some() && goal.config.failure_action != FailureAction::Continue;
    if stops && fails(service, goal.config, failed.len(), || slots().count()) {
        return Watermark::Closed;
    }
    let ignored = match goal.stage {
        Stage::There(_) => mutation::on(Mutation::ParallelismIgnored),
        Stage::Back(_) => mutation::on(Mutation::RollbackParallelismIgnored),
        Stage::Settled | Stage::Frozen => false,
    };
    let Some(last) = (goal.config.parallelism as usize).checked_sub(1).filter(|_| !ignored) else {
        return Watermark::All;
    };
    // Those beyond the watermark need not be looked at, which are most where a rollout has just begun.
    let mut open = slots().filter(|at| !failed.contains(&at.0) && !has_arrived(service, goal, planes, *at));
    open.nth(last).map_or(Watermark::All, |(slot, _)| Watermark::Upto(slot))
}

/// Returns `true` if some task has run for the whole monitor time in the direction in which a service moves. Until
/// then the first slots are watched for that long before any other moves; the others are watched while the next ones
/// move.
pub fn is_proven(service: &Service, goal: &Goal<'_>, planes: Planes<'_>) -> bool {
    let nodes: BTreeSet<NodeId> = planes.plan.assignments.slots(&service.id).map(|(_, node)| node).collect();
    let mut tasks = nodes.iter().filter_map(|node| planes.reports.of(node)).flat_map(|report| report.tasks.values());
    let aim = (service.id, goal.target.revision);
    goal.direction().is_some_and(|direction| {
        tasks.any(|task| (task.service, task.revision) == aim && task.proven == Some(direction))
    })
}

/// Returns the verdict that follows from what nodes report, if it is a later one than `verdict`.
pub fn ruling(service: &Service, verdict: Verdict, planes: Planes<'_>) -> Option<Ruling> {
    let rollout = service.rollout.filter(|_| verdict.is_open())?;
    let goal = Goal::of(service, verdict);
    let progress = Progress::of(service, &goal, planes);
    let fails = progress.fails(service, goal.config);
    let back = match verdict {
        Verdict::RolledBack => true,
        Verdict::Progressing => false,
        Verdict::Completed | Verdict::Paused | Verdict::RollbackCompleted | Verdict::RollbackPaused => return None,
    };
    let (verdict, task) = match goal.config.failure_action {
        FailureAction::Rollback if fails && !back && goal.base.is_some() => (Verdict::RolledBack, progress.failed_task),
        FailureAction::Rollback | FailureAction::Pause if fails => {
            (if back { Verdict::RollbackPaused } else { Verdict::Paused }, progress.failed_task)
        }
        FailureAction::Rollback | FailureAction::Pause | FailureAction::Continue if progress.is_over(service) => {
            (if back { Verdict::RollbackCompleted } else { Verdict::Completed }, None)
        }
        FailureAction::Rollback | FailureAction::Pause | FailureAction::Continue => return None,
    };
    Some(Ruling { service: service.id, rollout: rollout.id, verdict, task })
}
