//! Decides which revision each local slot runs during a rollout, and reports the rollout's local progress.
//!
//! The goal and the watermark of each rollout come from `crate::plan::rollout`. This module reports the tasks that
//! have run long enough and the slots that failed. See `docs/internals/rollouts.md#rollouts`.

use alloc::collections::{BTreeMap, BTreeSet};
use core::time::Duration;

use super::restart::Restart;
use super::start_failures::has_exited;
use super::task::{Task, Trial};
use super::{Agent, AgentAction, Slot, handover};
use crate::clock::{Instant, Now};
use crate::id::{RolloutDirection, ServiceId, TaskId};
use crate::intent::model::service::Service;
use crate::intent::model::update::UpdateOrder;
use crate::limits::FAILED_SLOTS_MAX;
use crate::mutation::{self, Mutation};
use crate::plan::rollout::{self, Aim, Goal, Stage, Watermark};
use crate::plan::{StateRef, attempts, canary};
use crate::reports::attempts::Next;
use crate::reports::item::Failures;
use crate::reports::task::TaskState;

/// Caches the rollout state of each service for one reconciliation.
pub(super) struct Goals<'a> {
    cluster: StateRef<'a>,
    goals: BTreeMap<ServiceId, Goal<'a>>,
    watermarks: BTreeMap<ServiceId, Watermark>,
    proven: BTreeMap<ServiceId, bool>,
    /// The services whose slots on this node run the base revision while another node tries the target.
    fallen_back: BTreeSet<ServiceId>,
    /// The slots that have data in an anonymous volume on this node.
    with_anonymous_data: BTreeSet<Slot>,
}

impl<'a> Goals<'a> {
    pub(super) fn new(cluster: StateRef<'a>, with_anonymous_data: BTreeSet<Slot>) -> Self {
        Self {
            cluster,
            goals: BTreeMap::new(),
            watermarks: BTreeMap::new(),
            proven: BTreeMap::new(),
            fallen_back: BTreeSet::new(),
            with_anonymous_data,
        }
    }

    /// Makes the local slots of a service run its base revision, because this node cannot start the target.
    pub(super) fn fall_back(&mut self, service: ServiceId) {
        self.fallen_back.insert(service);
    }

    /// Returns the service's goal.
    pub(super) fn of(&mut self, service: &'a Service) -> Goal<'a> {
        *self.goals.entry(service.id).or_insert_with(|| Goal::of(service, self.cluster.intent.outcome(service)))
    }

    /// Returns `true` if the rollout's watermark has reached a slot, so that the slot's task may be replaced.
    pub(super) fn reaches(&mut self, service: &'a Service, slot: u32) -> bool {
        let goal = self.of(service);
        let cluster = self.cluster;
        let watermark =
            self.watermarks.entry(service.id).or_insert_with(|| rollout::watermark(service, &goal, cluster));
        watermark.includes(slot)
    }

    /// Returns the revision and spec that a slot should run. `before` is from [`Agent::revision_of`].
    ///
    /// A slot that has been updated stays updated, even if the watermark falls back because a lower slot has failed.
    /// So does a slot that has lost its task or its node, because the base may be unable to read its data.
    pub(super) fn aim(&mut self, service: &'a Service, slot: u32, before: Option<u64>) -> Aim<'a> {
        let goal = self.of(service);
        match (goal.stage, goal.base) {
            (Stage::Forward(_), Some(base)) if self.fallen_back.contains(&service.id) => base,
            (Stage::Forward(_), Some(base)) if self.ends_canary(service, slot, before) => base,
            (Stage::Forward(_) | Stage::Frozen, Some(base)) if before != Some(goal.target.revision) => {
                let is_updated = (before.is_none() && self.cluster.intent.has_left_base(service, slot))
                    || self.reaches(service, slot)
                    || self.is_stranded(service, slot, base);
                if is_updated { goal.target } else { base }
            }
            (Stage::Settled | Stage::Forward(_) | Stage::Frozen, _) => goal.target,
        }
    }

    /// Returns `true` if a canary must return to the base, because scaling has removed all slots that ran the base.
    pub(super) fn ends_canary(&self, service: &Service, slot: u32, before: Option<u64>) -> bool {
        before.is_none_or(|before| before == service.revision)
            && canary::is_displaced(service, slot, self.cluster.intent)
    }

    /// Returns `true` if a slot cannot run the base revision, because the slot is assigned to a node without that
    /// revision's volumes and no task stays with the volumes. It would stay empty while the rollout is held up.
    fn is_stranded(&self, service: &Service, slot: u32, base: Aim<'_>) -> bool {
        let cluster = self.cluster;
        let Some(assigned) = cluster.plan.assignments.get(&(service.id, slot)) else { return false };
        let claims = cluster.intent.claims().of_slot(service, base.task, slot);
        let mut holders = claims.iter().map(|(_, holder)| holder);
        let Some(holder) = holders.find(|holder| *holder != assigned && !service.spec.mode.is_global()) else {
            return false;
        };

        let member = cluster.membership.members().get(holder);
        let stays = member.is_some_and(|member| member.state.is_up() && !handover::is_evacuating(member, cluster));
        let report = cluster.reports.of(holder).filter(|_| cluster.reports.is_confirmed(holder));
        let may_run = report.is_none_or(|report| {
            let mut tasks = report.tasks_in(service.id, slot..=slot);
            tasks.any(|task| task.state == TaskState::Running && task.revision != service.revision)
        });
        !(stays && may_run)
    }

    /// Returns `true` if the slot's new task may start while the old task still runs.
    ///
    /// Nobody has asked for two tasks on the same anonymous volume, so its data overrides the order.
    pub(super) fn starts_beside(&mut self, service: &'a Service, slot: u32, before: Option<u64>) -> bool {
        let goal = self.of(service);
        goal.config.order == UpdateOrder::StartFirst
            && !self.with_anonymous_data.contains(&(service.id, slot))
            && (before == Some(goal.target.revision) || self.reaches(service, slot))
    }

    /// Returns `true` if a task of revision `other` on the slot's new node can replace a local task of revision `own`.
    ///
    /// The other revision must be the same, the target, or the rollout's base. During an update, moving to another
    /// node must not take a slot from the target back to the base.
    pub(super) fn succeeds(&mut self, service: &'a Service, other: u64, own: u64) -> bool {
        let goal = self.of(service);
        let moves = matches!(goal.stage, Stage::Forward(_));
        let back = own == goal.target.revision && moves;
        other == own || other == goal.target.revision || (goal.base.is_some_and(|base| base.revision == other) && !back)
    }

    /// Returns the rollout in which a task of this revision is monitored, if any.
    pub(super) fn trial(&mut self, service: &'a Service, revision: u64) -> Option<Trial> {
        let goal = self.of(service);
        let direction = goal.direction().filter(|_| revision == goal.target.revision)?;
        Some(Trial { direction, monitor: Duration::from_millis(goal.config.monitor_ms) })
    }

    /// Returns how long an updated task must run before its predecessor stops and the update delay begins.
    ///
    /// This is the monitor time until one task of the service has run that long. After that it is zero, and later
    /// tasks are monitored while the rollout continues.
    pub(super) fn probation(&mut self, service: &'a Service) -> Duration {
        let goal = self.of(service);
        let cluster = self.cluster;
        let proven = self.proven.entry(service.id).or_insert_with(|| rollout::is_proven(service, &goal, cluster));
        if *proven { Duration::ZERO } else { Duration::from_millis(goal.config.monitor_ms) }
    }
}

impl Agent {
    /// Returns the target if the slot has been updated on this node, and otherwise the revision of its live task.
    ///
    /// A slot with a live task of the target has been updated, even if this daemon never saw the update, so a
    /// restarted daemon does not revert the slot. A slot with only outdated live tasks has not been updated, and waits
    /// for its turn.
    pub(super) fn revision_of(&self, slot: &Slot, target: u64) -> Option<u64> {
        let live = || self.tasks.values().filter(|task| task.slot() == *slot && !task.report.state.is_final());
        if live().any(|task| task.report.revision == target) {
            return Some(target);
        }
        let predecessor = live().find(|task| task.report.state < TaskState::Stopping).map(|task| task.report.revision);
        predecessor.or_else(|| self.slots.get(slot).map(Restart::revision).filter(|last| *last == target))
    }

    /// Records in intent which slots have left the base.
    pub(super) fn record_progress(&mut self, cluster: StateRef<'_>) {
        let mut updated = BTreeSet::new();
        let mut outdated = BTreeSet::new();
        for task in self.tasks.values() {
            let Some(service) = cluster.intent.service(&task.report.service) else { continue };
            // The base also outlasts a completion that has not worked.
            let outcome = cluster.intent.outcome(service);
            if outcome.has_worked || service.other_base().is_none() {
                continue;
            }

            // A task that could not be started has changed no data, and an exit may belong to an earlier rollout.
            let is_running = task.report.state == TaskState::Running;
            let is_of_rollout = task.trial.is_some_and(|trial| trial.direction == service.rollout_id().forward());
            if task.report.revision != service.revision {
                if is_running {
                    outdated.insert(task.slot());
                }
            } else if (is_running || (is_of_rollout && has_exited(&task.report)))
                && !cluster.intent.has_left_base(service, task.report.slot)
                && let Some(version) = cluster.intent.progress_version(service)
            {
                updated.insert((task.slot(), version));
            }
        }

        // With start-first, the old task serves the slot until it is stopped, and the new task may never replace it.
        for task in self.tasks.values_mut().filter(|task| task.report.state.is_final()) {
            if outdated.contains(&task.slot()) {
                task.trial = None;
            }
        }
        for ((service, slot), version) in updated.into_iter().filter(|(slot, _)| !outdated.contains(slot)) {
            self.actions.push_back(AgentAction::Complete(service, version, slot));
        }
    }

    /// Updates which tasks are monitored, and reports those that have run long enough. A stable task lets the next
    /// slot proceed, and a proven task counts towards the rollout's verdict.
    pub(super) fn watch_moved<'a>(&mut self, now: Now, cluster: StateRef<'a>, goals: &mut Goals<'a>) {
        for task in self.tasks.values_mut().filter(|task| task.report.state < TaskState::Stopping) {
            task.trial = None;
            let Some(service) = cluster.intent.service(&task.report.service) else { continue };
            let trial = goals.trial(service, task.report.revision);
            task.trial = trial.filter(|trial| task.report.proven != Some(trial.direction));

            // After the rollout has ended, a task can still prove the revision, but its exit no longer counts.
            let goal = goals.of(service);
            let Some(direction) = goal.proof else { continue };
            if task.report.revision != goal.target.revision || task.report.proven == Some(direction) {
                continue;
            }

            let monitor = Duration::from_millis(goal.config.monitor_ms);
            let times = [goals.probation(service), monitor].map(|time| time + goal.delay);
            let times = if mutation::on(Mutation::MonitorIgnored) { [Duration::ZERO; 2] } else { times };
            let dues = times.map(|time| task.due(time));

            let before = (task.report.stable, task.report.proven);
            for (mark, due) in [&mut task.report.stable, &mut task.report.proven].into_iter().zip(dues) {
                match due.filter(|_| *mark != Some(direction)) {
                    Some(due) if due <= now.mono => *mark = Some(direction),
                    Some(due) => wake(&mut self.wake_at, due),
                    None => {}
                }
            }
            if (task.report.stable, task.report.proven) != before {
                self.actions.push_back(AgentAction::Report(task.report.clone()));
            }
        }
    }

    /// Returns `true` if a start-first task has run long enough to replace its predecessor.
    pub(super) fn takes_over(&mut self, now: Now, id: &TaskId, monitor: Duration) -> bool {
        let monitor = if mutation::on(Mutation::StartFirstIgnored) { Duration::ZERO } else { monitor };
        let Some(due) = self.tasks.get(id).and_then(|task| task.due(monitor)) else {
            return mutation::on(Mutation::StartFirstIgnored);
        };

        if due > now.mono {
            wake(&mut self.wake_at, due);
        }
        due <= now.mono
    }

    /// Records that a monitored task exited by itself. `last` means that the slot will not restart.
    pub(super) fn record_failure(&mut self, task: &Task, ran: Duration, last: bool) {
        if let Some(trial) = task.trial.filter(|trial| ran < trial.monitor || last || !task.has_run()) {
            self.report_failed_slot(task.slot(), trial.direction, task.report.id);
        }
    }

    /// Reports the local slots that have been given up on the target of an update as failed. They may have been given
    /// up in an earlier attempt at the update, on another node, or before this daemon started.
    pub(super) fn report_given_up<'a>(&mut self, cluster: StateRef<'a>, goals: &mut Goals<'a>) {
        let Some(own) = cluster.reports.of(&self.own) else { return };
        let reported = own.attempts.iter().map(|(key, past)| (*key, past));
        let current = self.slots.iter().map(|((id, slot), restart)| ((*id, *slot, restart.revision()), restart.past()));

        let mut given_up = BTreeSet::new();
        // The report lags behind the agent's own state, so that state comes last.
        for (key, past) in reported.chain(current) {
            if past.next == Next::GivenUp {
                given_up.insert(key);
            } else {
                given_up.remove(&key);
            }
        }

        for (id, slot, revision) in given_up {
            let Some(service) = cluster.intent.service(&id) else { continue };
            let goal = goals.of(service);
            if revision != goal.target.revision || !self.counts_against_revision(cluster, service, slot, revision) {
                continue;
            }

            if let Some(direction) = goal.fails_given_up_slots(service) {
                let tasks = cluster.reports.iter().flat_map(|(_, report)| report.tasks_in(id, slot..=slot));
                let last = tasks.filter(|task| task.revision == revision).max_by_key(|task| task.since_ms);
                // No task has the number 0. It stands for a task that is no longer reported.
                let task = last.map_or_else(|| TaskId::derive(&self.own, self.epoch, 0), |task| task.id);
                self.report_failed_slot((id, slot), direction, task);
            }
        }
    }

    /// Returns `true` if a slot that this node has given up is evidence that the revision does not work.
    fn counts_against_revision(&self, cluster: StateRef<'_>, service: &Service, slot: u32, revision: u64) -> bool {
        if cluster.plan.assignments.get(&(service.id, slot)) != Some(&self.own) {
            return false;
        }

        // Another node's history of the slot may override this node's history.
        let known = attempts::known(cluster.reports, service, slot, revision);
        if known.is_none_or(|known| known.next != Next::GivenUp) {
            return false;
        }

        // A slot that may have been given up because of its host says nothing about the revision.
        !self.suspends_update(cluster, service.id, revision)
    }

    /// Reports that a slot has failed in a rollout.
    pub(super) fn report_failed_slot(&mut self, (service, slot): Slot, direction: RolloutDirection, task: TaskId) {
        if mutation::on(Mutation::FailuresForgotten) {
            return;
        }

        let first = || Failures { slots: BTreeSet::new(), task };
        let failures = self.failures.entry((service, direction)).or_insert_with(first);
        if failures.slots.len() < FAILED_SLOTS_MAX && failures.slots.insert(slot) {
            self.actions.push_back(AgentAction::ReportFailures(service, direction, Some(failures.clone())));
        }
    }

    /// Retracts the failures of rollouts that have been replaced or removed.
    pub(super) fn forget_failures(&mut self, cluster: StateRef<'_>) {
        let gone = |(service, direction): &&(ServiceId, RolloutDirection)| {
            let rollout = cluster.intent.service(service).and_then(|service| service.rollout);
            rollout.is_none_or(|rollout| *direction != rollout.id.forward() && *direction != rollout.id.rollback())
        };
        let gone: alloc::vec::Vec<(ServiceId, RolloutDirection)> = self.failures.keys().filter(gone).copied().collect();

        for (service, direction) in gone {
            self.failures.remove(&(service, direction));
            self.actions.push_back(AgentAction::ReportFailures(service, direction, None));
        }
    }
}

/// Moves the wake-up time `at` forward to `due`, if that is earlier.
pub(super) fn wake(at: &mut Option<Instant>, due: Instant) {
    *at = Some(at.map_or(due, |at| at.min(due)));
}
