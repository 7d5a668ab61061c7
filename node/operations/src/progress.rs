//! Says what has become of a write to a service. Every command that waits for tasks uses this answer.
//!
//! No result depends on a clock. A client measures by itself how long a result has lasted. See
//! `docs/internals/rollouts.md#waiting-for-a-write`.

mod decision;
mod fate;
mod slots;

use std::collections::BTreeSet;

use shoal_api::canary::rates;
use shoal_api::progress::{Kind, Progress, Stage, TaskFailure, Write, WriteResult};
use shoal_api::schedules::RunState;
use shoal_cluster::Views;
use shoal_cluster::intent::model::canary::Phase as CanaryPhase;
use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::service::restrictions::KEPT_SEPARATOR;
use shoal_cluster::intent::model::service::{Mode, Service};
use shoal_cluster::reports::task::{End, TaskState};
use shoal_cluster::view::TaskView;

use self::decision::{Facts, Phase};
use self::fate::Fate;
use self::slots::Slot;
use crate::describe::names::node_name;
use crate::describe::{rollouts, schedules, tasks, waits};
use crate::status::rollouts::update_status;
use crate::status::{Activity, ServiceStatus, SlotStatus};

/// The maximum number of nodes that a message names.
const NAMED_MAX: usize = 10;

/// Returns the progress of a write. `now_ms` affects only texts, and which slots count as steady.
pub fn of(views: &Views, service: &Service, write: Write, now_ms: u64) -> Progress {
    if service.scheduled.is_some() && write.run.is_none() {
        let scheduled = Progress { kind: Kind::Schedule, has_started: true, ..Progress::default() };
        return Progress { result: WriteResult::Succeeded, version: service.version, ..scheduled };
    }

    let status = ServiceStatus::of(views, service, now_ms);
    let mut progress = Survey::new(&status, write).progress();

    // A manager records the end of a run, so its slots only show whether an open run can continue.
    if let Some(order) = write.run {
        let mut runs = service.scheduled.iter().flat_map(|scheduled| &scheduled.runs.recent);
        progress.result = match (runs.find(|run| run.order == order).map(schedules::state), progress.result) {
            (Some(RunState::Running), stuck @ (WriteResult::Blocked | WriteResult::DataConflict)) => stuck,
            (Some(RunState::Running), _) => WriteResult::Running,
            (Some(RunState::Succeeded), _) => WriteResult::Succeeded,
            (Some(RunState::Failed), _) => WriteResult::GivenUp,
            (Some(RunState::Replaced) | None, _) => WriteResult::Replaced,
        };
    }
    progress
}

/// The slots and the tasks of a service, from the point of view of one write.
struct Survey<'s, 'a> {
    status: &'s ServiceStatus<'a>,
    write: Write,
    fate: Fate,
    phase: Phase,
    slots: Vec<Slot<'s, 'a>>,
    /// The tasks of a global service that keep an earlier version, because their node is down or has no slot.
    left_out: Vec<&'a TaskView>,
    to_stop: u64,
}

impl<'s, 'a> Survey<'s, 'a> {
    fn new(status: &'s ServiceStatus<'a>, write: Write) -> Self {
        let ServiceStatus { views, service, .. } = *status;
        let outcome = views.outcome(&service.id);
        let phase = phase(views, service, write);
        // A pause and a canary keep slots on different versions, for as long as the operator wants.
        let is_mixed = outcome.verdict.is_paused() || (outcome.verdict.is_open() && phase == Phase::Settled);
        let may_get_room =
            status.slots.iter().chain(&status.without_node).any(SlotStatus::is_unplaced) && slots::may_get_room(views);
        let mut slots: Vec<_> = status.slots.iter().map(|it| Slot::of(status, it, is_mixed, may_get_room)).collect();

        let mut left_out = Vec::new();
        let mut to_stop = 0;
        for task in views.tasks_of(&service.id) {
            let position = slots.binary_search_by_key(&task.report.slot, |slot| slot.status.number);
            let slot = position.ok().map(|position| &slots[position]);
            let is_running = task.report.state == TaskState::Running;
            let stays = is_running && (slot.is_some_and(|slot| slot.relies_on(task)) || (is_mixed && task.desired));
            let is_live = task.reachable && (is_running || task.report.state == TaskState::Stopping);

            if service.spec.mode == Mode::Global && is_running && slot.is_none() && !status.is_current(task) {
                left_out.push(task);
            } else if is_live && !stays && phase != Phase::Job {
                to_stop += 1;
            }
        }

        // A global service that no node can run has not converged, although it has no slot that lacks a task.
        slots.extend(status.without_node.iter().map(|missing| Slot::of(status, missing, is_mixed, may_get_room)));

        let fate = write.version.map_or(Fate::InForce, |version| Fate::of(service, version));
        Self { status, write, fate, phase, slots, left_out, to_stop }
    }

    fn result(&self) -> WriteResult {
        let is_job = self.phase == Phase::Job;
        let stages: Vec<Stage> = self.slots.iter().map(|slot| slot.stage).collect();
        let mut running = self.slots.iter().filter_map(Slot::running);

        let facts = Facts {
            phase: self.phase,
            stages: &stages,
            is_busy: self.to_stop > 0
                || running.any(|task| is_job || (self.phase == Phase::OnTrial && task.report.proven.is_none())),
            keeps_trying: is_job || slots::keeps_trying(&self.status.service.spec.task.restart),
            is_unreachable: self.unreachable().is_some(),
            leaves_out_tasks: self.left_out.iter().any(|task| task.reachable),
        };
        match decision::decide(self.fate, &facts) {
            // A command that has only scaled the service has not asked for a version.
            WriteResult::Incomplete if self.write.version.is_none() => WriteResult::Succeeded,
            result => result,
        }
    }

    fn progress(&self) -> Progress {
        let Self { status, slots, .. } = self;
        let ServiceStatus { views, service, .. } = **status;
        let outcome = views.outcome(&service.id);
        let result = self.result();

        let completed = status.finished();
        let (kind, wanted) = match service.spec.mode {
            Mode::Replicated => (Kind::Replicated, slots.len() as u64),
            Mode::Global => (Kind::Global, status.slots.len() as u64),
            Mode::ReplicatedJob { .. } => (Kind::Job, u64::from(service.spec.replicas)),
            Mode::GlobalJob => (Kind::Job, status.slots.len() as u64 + completed),
        };

        // The tasks of another version say nothing about the write.
        let is_own = self.fate == Fate::InForce && !outcome.verdict.is_back();
        let has_run = completed > 0 || slots.iter().any(|slot| slot.has_started(status));
        let has_completed = if kind == Kind::Job {
            slots.is_empty() && completed > 0
        } else {
            !slots.is_empty() && slots.iter().all(Slot::has_completed)
        };

        Progress {
            result,
            reason: self.reason(result),
            version: service.version,
            kind,
            slots: slots.iter().map(Slot::progress).collect(),
            wanted,
            completed,
            to_stop: self.to_stop,
            monitor_ms: if kind == Kind::Job { 0 } else { service.spec.update.monitor_ms },
            is_rolling_out: outcome.verdict.is_open(),
            has_canary: views.undecided_canary(&service.id).is_some(),
            is_undone: self.fate == Fate::RolledBack,
            has_started: is_own && (has_run || result == WriteResult::Succeeded),
            has_completed: is_own && has_completed,
            lacks_resources: slots.iter().any(|slot| slots::lacks_resources(slot.status)),
            needs_forced_update: !outcome.is_moving()
                && slots.iter().any(|slot| matches!(slot.status.activity, Activity::GivenUp(_))),
            failure: self.failure(result),
            left_out: self.describe_left_out(),
            unreachable_nodes: unreachable_nodes(views, service),
        }
    }

    fn unreachable(&self) -> Option<&'a TaskView> {
        let mut running = self.slots.iter().filter_map(Slot::running);
        running.find(|task| self.phase == Phase::Unproven && tasks::is_unreachable(self.status.views, task))
    }

    fn reason(&self, result: WriteResult) -> Option<String> {
        let ServiceStatus { views, service, .. } = *self.status;
        let first = |stage: Stage| self.slots.iter().find(|slot| slot.stage == stage);
        let slot = match result {
            WriteResult::Paused => return rollouts::status(views, service)?.message,
            WriteResult::RolledBack => return Some(describe_rollback(views, service)),
            WriteResult::Unreachable => return tasks::error_of(views, self.unreachable()?),
            WriteResult::Incomplete => return self.explain_incomplete(),
            WriteResult::DataConflict => first(Stage::DataConflict),
            _ => first(Stage::Blocked).or_else(|| {
                let mut waiting = self.slots.iter().filter(|it| matches!(it.stage, Stage::Pending | Stage::Restarting));
                waiting.find(|slot| slot.status.pending_code().is_some())
            }),
        };
        self.status.reason(slot?.status)
    }

    fn failure(&self, result: WriteResult) -> Option<TaskFailure> {
        let ServiceStatus { views, service, .. } = *self.status;
        let cause = if result == WriteResult::Paused {
            views.rollouts.get(&service.id).and_then(|rollout| views.task(&rollout.task?))
        } else if self.fate == Fate::RolledBack {
            // The verdict names the task only until the rollback has completed.
            let revision = self.write.version.and_then(|it| fate::entry_of(service, it)).map(|own| own.revision);
            let mut own = views.tasks_of(&service.id).iter().filter(|task| Some(task.report.revision) == revision);
            own.find(|task| task.report.outcome() == TaskState::Failed || task.report.end() == Some(End::Unhealthy))
        } else {
            None
        };

        let task = cause.or_else(|| self.slots.iter().find_map(Slot::failed_task));
        task.map(|task| slots::describe_failure(views, task))
    }

    /// Names the nodes that keep an earlier version, and the step that updates them.
    fn explain_incomplete(&self) -> Option<String> {
        let ServiceStatus { views, service, .. } = *self.status;
        let is_paused = |task: &&&TaskView| {
            views.nodes.get(&task.node).is_some_and(|node| node.spec.availability == Availability::Pause)
        };

        let step = match self.left_out.iter().find(is_paused) {
            Some(task) => {
                format!("Run `shoal node update --availability active {}` to update it.", node_name(views, &task.node))
            }
            None => format!("Run `shoal service ps {}` to see why.", service.spec.name),
        };
        Some(format!("{}. {step}", self.describe_left_out()?))
    }

    fn describe_left_out(&self) -> Option<String> {
        let ServiceStatus { views, service, .. } = *self.status;
        let outdated = self.slots.iter().filter(|it| it.stage == Stage::Outdated).filter_map(|it| it.status.serving);
        let nodes: BTreeSet<_> = self.left_out.iter().copied().chain(outdated).map(|task| task.node).collect();

        let mut names = Vec::new();
        for node in nodes.iter().filter(|node| !views.removed.contains_key(node)) {
            let state = waits::state_of(views, node).unwrap_or("could not start the new task");
            names.push(format!("{} {state}", node_name(views, node)));
        }
        if names.is_empty() {
            return None;
        }

        names.sort();
        if names.len() > NAMED_MAX {
            let more = names.split_off(NAMED_MAX).len();
            names.push(format!("and {more} more"));
        }
        Some(format!("service {} keeps its earlier version on some nodes: {}", service.spec.name, names.join(", ")))
    }
}

fn unreachable_nodes(views: &Views, service: &Service) -> Option<String> {
    let lost = views.tasks_of(&service.id).iter().filter(|task| !task.reachable && !task.report.state.is_final());
    let nodes = lost.map(|task| task.node).filter(|node| !views.removed.contains_key(node));
    let names: BTreeSet<String> = nodes.map(|node| node_name(views, &node)).collect();
    (!names.is_empty()).then(|| Vec::from_iter(names).join(", "))
}

fn phase(views: &Views, service: &Service, write: Write) -> Phase {
    let outcome = views.outcome(&service.id);
    // A command that has only scaled the service waits for the replicas, and not for the operator of an update.
    let is_scaling = write.version.is_none();

    if service.spec.mode.is_job() {
        Phase::Job
    } else if outcome.verdict.is_paused() {
        let is_shown = update_status(views, service).is_some_and(|status| status.state.is_some());
        if is_scaling && !is_shown { Phase::Settled } else { Phase::Paused }
    } else if let Some(canary) = views.undecided_canary(&service.id) {
        match canary.phase {
            _ if is_scaling => Phase::Settled,
            CanaryPhase::Holding { .. } => Phase::Canary { needs_operator: canary.policy.hold_ms.is_none() },
            CanaryPhase::Inconclusive { .. } => Phase::Canary { needs_operator: true },
            CanaryPhase::Starting | CanaryPhase::Promoted | CanaryPhase::Rejected(_) => Phase::OnTrial,
        }
    } else {
        match (outcome.verdict.is_open(), outcome.has_worked) {
            (true, false) => Phase::OnTrial,
            (true, true) => Phase::Open,
            (false, false) => Phase::Unproven,
            (false, true) => Phase::Settled,
        }
    }
}

/// After a later write, the service no longer shows why it has returned to an earlier version.
fn describe_rollback(views: &Views, service: &Service) -> String {
    if service.failed_update().is_none() {
        return format!("the update was rolled back: see `shoal service history {}`", service.spec.name);
    }

    let canary = views.rollouts.get(&service.id).and_then(|rollout| rollout.canary);
    let rejection = match canary.map(|canary| canary.phase) {
        Some(CanaryPhase::Rejected(comparison)) => format!(" after the canary was rejected ({})", rates(&comparison)),
        _ => String::new(),
    };
    let kept = service.kept_restrictions().map_or_default(|kept| format!("{KEPT_SEPARATOR}{kept}"));
    format!("the update failed and was rolled back{rejection}{kept}")
}
