//! Derives the status of one slot from the plan and the reports.

use std::sync::Arc;

use shoal_cluster::NodeId;
use shoal_cluster::plan::placement::{Obstacles, VolumeObstacle};
use shoal_cluster::plan::volumes::VolumeAffinity;
use shoal_cluster::reports::attempts::{Attempts, Next};
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::reports::waits::Wait;
use shoal_cluster::view::TaskView;

use super::{Activity, Cause, ServiceStatus, SlotStatus};
use crate::describe::{attempts, homes, plugins, tasks, waits, workers};

/// The time after which a start is no longer expected, even during a planned change. The start period of the health
/// check is added.
const START_MS_MAX: u64 = 300_000;
/// In a fast crash loop, a task works only when it has run for this time.
const STABLE_MS: u64 = 60_000;

impl<'a> ServiceStatus<'a> {
    pub(super) fn derive(&self, number: u32) -> SlotStatus<'a> {
        let key = (self.service.id, number);
        let tasks = tasks::in_slot(self.views, key);

        let running = tasks.iter().filter(|task| task.reachable && task.report.state == TaskState::Running);
        let working = running.filter(|task| !self.is_in_crash_loop(task));
        let mut exits = tasks.iter().filter(|it| matches!(it.report.state, TaskState::Failed | TaskState::Complete));

        let mut slot = SlotStatus {
            number,
            node: self.views.assignments.get(&key).copied(),
            tasks,
            serving: working.min_by_key(|task| (!self.is_current(task), !task.desired)),
            exits: self.views.attempts.get(&key).map_or(0, |past| past.ended),
            last_exit: exits.find(|task| self.is_current(task)),
            activity: Activity::Steady,
        };
        slot.activity = self.activity(&slot);
        slot
    }

    pub(super) fn derive_without_node(&self) -> Option<SlotStatus<'a>> {
        let Self { views, service, .. } = *self;
        if !service.spec.mode.is_global() || !self.slots.is_empty() || service.is_idle() || self.finished() > 0 {
            return None;
        }
        if views.attempts.range((service.id, 0)..=(service.id, u32::MAX)).any(|(_, past)| past.is_over()) {
            return None;
        }

        let activity = Activity::Waiting(self.why_unplaced(0).unwrap_or(Cause::Unreported));
        Some(SlotStatus { number: 0, node: None, tasks: &[], serving: None, exits: 0, last_exit: None, activity })
    }

    /// Returns `true` if a task has the service's current version, or belongs to a job's current run.
    pub fn is_current(&self, task: &TaskView) -> bool {
        task.report.revision == self.service.revision
    }

    fn activity(&self, slot: &SlotStatus<'a>) -> Activity<'a> {
        let past = self.history(slot.number);
        if past.is_some_and(|past| past.next == Next::Done) {
            return Activity::Finished;
        }
        let Some(cause) = self.cause(slot, past) else { return Activity::Steady };

        if past.is_some_and(Attempts::is_over) {
            return Activity::GivenUp(cause);
        }
        if self.is_expected(slot, &cause, past) {
            return Activity::Starting(cause);
        }
        match cause {
            Cause::Overdue(_) | Cause::CrashLoop(_) | Cause::Exited(_) => Activity::Failing(cause),
            Cause::Preparing(_) | Cause::Starting(_) if self.is_recent(past) => Activity::Failing(cause),
            _ => Activity::Waiting(cause),
        }
    }

    /// Returns the restart history of a slot, unless a stable task has reset it.
    fn history(&self, slot: u32) -> Option<&'a Attempts> {
        self.views.attempts.get(&(self.service.id, slot)).filter(|past| past.in_a_row > 0 || past.is_over())
    }

    fn is_recent(&self, past: Option<&Attempts>) -> bool {
        past.is_some_and(|past| self.now_ms.abs_diff(past.since_ms) <= START_MS_MAX)
    }

    /// A task of the previous version is no part of the loop: it serves the slot while an update fails.
    fn is_in_crash_loop(&self, task: &TaskView) -> bool {
        let report = &task.report;
        let Some(past) = self.history(report.slot) else { return false };

        // The count of exits stays until the next exit, so it says nothing about a task that is moved days later.
        attempts::exits_quickly(self.views, (report.service, report.slot))
            && self.is_due_after(past, report.since_ms)
            && self.now_ms.abs_diff(report.since_ms) < STABLE_MS
            && self.is_current(task)
            && !workers::exits_on_purpose(self.views, self.service, report.slot)
    }

    /// Returns `None` if the slot needs no further task.
    fn cause(&self, slot: &SlotStatus<'a>, past: Option<&'a Attempts>) -> Option<Cause<'a>> {
        // During a start-first update, the task that has come less far is the successor.
        let live = slot.tasks.iter().filter(|task| {
            task.desired && task.reachable && (TaskState::Preparing..=TaskState::Running).contains(&task.report.state)
        });
        let Some(task) = live.min_by_key(|task| (task.report.state, !self.is_current(task))) else {
            return Some(self.why_empty(slot, past));
        };

        match task.report.state {
            TaskState::Preparing => Some(Cause::Preparing(task)),
            TaskState::Starting if task.report.is_overdue() => Some(Cause::Overdue(task)),
            TaskState::Starting => Some(Cause::Starting(task)),
            _ if self.is_in_crash_loop(task) => Some(Cause::CrashLoop(task)),
            _ => self.why_not_replaced(slot, task, past),
        }
    }

    /// Explains why a working task has no successor, if it should have one.
    fn why_not_replaced(
        &self,
        slot: &SlotStatus<'a>,
        task: &TaskView,
        past: Option<&'a Attempts>,
    ) -> Option<Cause<'a>> {
        if let Some(wait) = homes::wait(self.views, self.service, slot.number) {
            return Some(Cause::HostPath(Some(wait)));
        }

        // Earlier exits of the task's version no longer matter. An exit of another version means a successor failed.
        let past = past?;
        let last = attempts::last_of(self.views, (self.service.id, slot.number), past);
        (past.is_over() || last.is_some_and(|last| last.report.revision != task.report.revision))
            .then_some(Cause::Exited(past))
    }

    /// Explains why a slot has no task where it should have one.
    fn why_empty(&self, slot: &SlotStatus<'a>, past: Option<&'a Attempts>) -> Cause<'a> {
        // An obstacle comes first, because it would remain after the restart delay.
        let obstacle = match slot.node {
            Some(node) => self.why_node_waits(slot.number, node),
            None if past.is_some_and(Attempts::is_over) => self.volume(slot.number),
            None => self.why_unplaced(slot.number),
        };
        // A slot that has worked since its last exit is empty for another reason.
        let exits = past.filter(|past| past.is_over() || self.is_due_after(past, self.now_ms));
        if let Some(cause) = obstacle.or(exits.map(Cause::Exited)) {
            return cause;
        }

        let is_stopping = slot.tasks.iter().any(|task| task.reachable && task.report.state == TaskState::Stopping);
        if is_stopping { Cause::Stopping } else { Cause::Unreported }
    }

    fn why_node_waits(&self, slot: u32, node: NodeId) -> Option<Cause<'a>> {
        let Self { views, service, .. } = *self;
        match views.waits.get(&(service.id, slot)) {
            // A node reports a limited number of slots, but lists the services that wait for a failover separately.
            Some(Wait::Takeover) | None => {
                views.failovers.get(&node)?.waiting.contains(&service.id).then_some(Cause::Failover(node))
            }
            Some(Wait::Occupied | Wait::Job | Wait::RestartPolicy) => None,
            Some(Wait::Home | Wait::SecondWriter) => Some(Cause::HostPath(homes::wait(views, service, slot))),
            Some(wait) => Some(Cause::Agent(*wait)),
        }
    }

    fn why_unplaced(&self, slot: u32) -> Option<Cause<'a>> {
        let Self { views, service, .. } = *self;
        let is_apart = matches!(views.slot_affinities.get(&(service.id, slot)), Some(VolumeAffinity::Conflict { .. }));
        // If the service's volume is on a node that accepts tasks, something else is in the way.
        let has_usable_volume = match views.volume_affinities.get(&service.id) {
            Some(VolumeAffinity::At { node, .. }) => {
                waits::state_of(views, node).is_none() && plugins::waits_for(views, service).is_none()
            }
            _ => false,
        };
        if (is_apart || !has_usable_volume)
            && let Some(cause) = self.volume(slot)
        {
            return Some(cause);
        }

        let obstacles =
            self.obstacles.get_or_init(|| Obstacles::of(&views.inputs, &views.assignments, &service.id).map(Arc::new));
        obstacles.clone().map(Cause::NoNode)
    }

    fn volume(&self, slot: u32) -> Option<Cause<'a>> {
        let Self { views, service, .. } = *self;
        let reason = waits::waits_for(views, service, slot)?;
        let obstacle = VolumeObstacle::of(&views.inputs, &views.assignments, &(service.id, slot));
        Some(Cause::Volume { reason, is_node_full: obstacle == Some(VolumeObstacle::NodeFull) })
    }

    /// Returns `true` if a deployment, a drain, scaling or a worker's restart explains why the next task is missing.
    fn is_expected(&self, slot: &SlotStatus<'a>, cause: &Cause<'a>, past: Option<&Attempts>) -> bool {
        let Self { views, service, now_ms, .. } = *self;
        let is_worker = workers::exits_on_purpose(views, service, slot.number);
        if slot.node.is_none() || (self.is_recent(past) && !is_worker) {
            return false;
        }
        match cause {
            Cause::Overdue(_) | Cause::CrashLoop(_) => return false,
            Cause::HostPath(Some(wait)) => return homes::is_brief(views, service, wait, now_ms),
            _ => {}
        }

        if is_worker && past.is_some_and(|past| self.is_due_after(past, now_ms)) {
            return true;
        }

        let mut changing = slot.tasks.iter().filter(|task| task.reachable && task.report.state != TaskState::Running);
        if let Some(task) = changing.find(|task| !task.report.state.is_final()) {
            return now_ms.abs_diff(task.report.since_ms) <= self.start_ms_max();
        }
        if let Some(wait) = views.home_choices.waits.get(&(service.id, slot.number)) {
            return homes::is_brief(views, service, wait, now_ms);
        }

        let is_moving = slot.serving.is_some() && matches!(cause, Cause::Unreported | Cause::Agent(Wait::Turn));
        is_moving || (past.is_none() && self.is_replacing_tasks())
    }

    fn start_ms_max(&self) -> u64 {
        let start_period_ms = self.service.spec.task.health.as_ref().and_then(|check| check.start_period_ms);
        START_MS_MAX.saturating_add(start_period_ms.unwrap_or(0))
    }

    /// Returns `true` if the restart after a slot's last exit can take until this time.
    fn is_due_after(&self, past: &Attempts, time_ms: u64) -> bool {
        let delay_ms = self.service.spec.task.restart.delay(past.in_a_row).as_millis();
        u128::from(time_ms.saturating_sub(past.since_ms)) <= delay_ms + u128::from(self.start_ms_max())
    }

    /// Returns `true` during a rollout, unless it waits for a canary or for a failover, which can take days.
    fn is_replacing_tasks(&self) -> bool {
        let Self { views, service, .. } = *self;
        views.outcome(&service.id).is_moving()
            && views.undecided_canary(&service.id).is_none_or(|canary| canary.phase.since_ms().is_none())
            && !views.failovers.values().any(|failover| failover.waiting.contains(&service.id))
    }
}
