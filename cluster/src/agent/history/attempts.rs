//! Shares the restart history of slots between nodes.
//!
//! A node continues from the history that any node has reported for a slot, including its own report from before a
//! restart. It also reports the outcome of its own tasks. A slot that has finished is not started again on any node.
//! See `docs/internals/rollouts.md#restarts`.

use alloc::collections::{BTreeMap, BTreeSet};
use core::time::Duration;

use super::failures::FailedSlots;
use super::restart::{Exit, Restart};
use crate::agent::outbox::{AgentAction, Outbox};
use crate::agent::tasks::Tasks;
use crate::agent::tasks::task::{Slot, Task};
use crate::agent::turn::Turn;
use crate::clock::Now;
use crate::id::ServiceId;
use crate::intent::model::service::{RestartPolicy, Service};
use crate::io::Event;
use crate::mutation::{self, Mutation};
use crate::plan::rollout::Aim;
use crate::plan::{StateRef, attempts};
use crate::reports::attempts::Attempts;
use crate::reports::task::TaskState;

/// The restart state of the slots that are assigned here or have a task here.
#[derive(Clone, Debug, Default)]
pub(crate) struct Restarts {
    slots: BTreeMap<Slot, Restart>,
}

impl Restarts {
    pub(crate) fn get(&self, slot: &Slot) -> Option<&Restart> {
        self.slots.get(slot)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Slot, &Restart)> {
        self.slots.iter()
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (&Slot, &mut Restart)> {
        self.slots.iter_mut()
    }

    pub(super) fn of_service(&mut self, service: ServiceId) -> impl Iterator<Item = &mut Restart> {
        self.slots.range_mut((service, 0)..=(service, u32::MAX)).map(|(_, restart)| restart)
    }

    /// Returns the state that a slot would have if it followed `aim` now. It takes effect with [`Self::set`].
    pub(crate) fn preview(&self, turn: &Turn<'_>, slot: Slot, service: &Service, aim: Aim<'_>) -> Restart {
        let Turn { now, cluster, .. } = *turn;
        let current = self.slots.get(&slot).filter(|restart| is_current(restart, service, aim.revision));
        let mut restart = current.cloned().unwrap_or_else(|| Restart::new(aim.revision, service.version));
        restart.wake(now.mono);
        if restart.deadline().is_none()
            && let Some(known) = reported(cluster, service, slot.1, aim.revision)
        {
            restart.learn(now, known, &aim.task.restart);
        }
        restart
    }

    pub(crate) fn set(&mut self, slot: Slot, restart: Restart) {
        self.slots.insert(slot, restart);
    }

    /// Forgets the slots that are assigned elsewhere and have no task here.
    pub(crate) fn forget(&mut self, turn: &Turn<'_>, tasks: &Tasks) {
        let cluster = turn.cluster;
        let is_here = |slot: &Slot| cluster.plan.assignments.get(slot) == Some(&turn.own);
        let lives = |task: &&Task| task.report.state < TaskState::Stopping;
        let live: BTreeSet<Slot> = tasks.values().filter(lives).map(Task::slot).collect();
        self.slots.retain(|slot, _| is_here(slot) || live.contains(slot));
    }

    /// Returns the restart state of a slot for this revision. Resets the state if the slot ran another revision.
    pub(crate) fn follow(&mut self, slot: Slot, service: &Service, revision: u64) -> &mut Restart {
        let restart = self.slots.entry(slot).or_insert_with(|| Restart::new(revision, service.version));
        if !is_current(restart, service, revision) {
            *restart = Restart::new(revision, service.version);
        }
        restart
    }

    /// Merges the restart history that any node has reported into the slot's state.
    pub(crate) fn learn(&mut self, now: Now, cluster: StateRef<'_>, slot: Slot, service: &Service, aim: Aim<'_>) {
        if let Some(known) = reported(cluster, service, slot.1, aim.revision) {
            self.follow(slot, service, aim.revision).learn(now, known, &aim.task.restart);
        }
    }

    /// Counts a task that exited by itself, and decides when its slot may start the next task.
    pub(crate) fn count(&mut self, now: Now, task: &Task, failures: &mut FailedSlots, outbox: &mut Outbox) {
        let delay = self.schedule_restart(now, task, &task.restart, outbox);
        if task.report.outcome() == TaskState::Failed || delay.is_some() {
            failures.record_failure(task, task.ran(now.mono), delay.is_none(), outbox);
        }
    }

    /// Applies a restart policy to a task that has exited. Returns the restart delay, or `None` for no restart.
    pub(crate) fn schedule_restart(
        &mut self,
        now: Now,
        task: &Task,
        policy: &RestartPolicy,
        outbox: &mut Outbox,
    ) -> Option<Duration> {
        let exit = if task.report.state == TaskState::Failed {
            Exit::Failed
        } else if task.report.is_stopped_server() {
            Exit::Stopped
        } else {
            Exit::Completed
        };
        let slot = self.slots.entry(task.slot()).or_insert_with(|| Restart::new(task.report.revision, 0));

        // The exit of an outdated task must not delay the slot's current revision.
        let is_current = slot.revision() == task.report.revision;
        let delay = if is_current { slot.ended(now, policy, exit, task.ran(now.mono)) } else { None };

        if exit != Exit::Completed {
            let retry_ms = delay.map(|delay| u64::try_from(delay.as_millis()).unwrap_or(u64::MAX));
            outbox.push(AgentAction::Notify(Event::TaskFailed { id: task.report.id, retry_ms }));
        }
        delay
    }

    /// Resets the slots that finished with a revision which has been rolled back since. With start-first, the old task
    /// keeps such a slot occupied, and nothing else would reset it before the same update is tried again.
    pub(crate) fn reset_abandoned(&mut self, cluster: StateRef<'_>) {
        for ((id, slot), restart) in self.slots.iter_mut().filter(|(_, restart)| restart.past().is_over()) {
            let Some(service) = cluster.intent.service(id).filter(|one| !one.spec.mode.is_job()) else { continue };
            if !attempts::matter(cluster.intent, service, *slot, restart.revision(), restart.past()) {
                *restart = Restart::new(restart.revision(), service.version);
            }
        }
    }

    /// Reports the restart history of local slots, and retracts history that is no longer relevant.
    pub(crate) fn report_attempts(&mut self, turn: &Turn<'_>, tasks: &Tasks, outbox: &mut Outbox) {
        let cluster = turn.cluster;
        self.advance_past_others(turn, tasks);

        let Some(own) = cluster.reports.of(&turn.own) else { return };
        let is_relevant = |(id, slot, revision), past| {
            let service = cluster.intent.service(&id);
            service.is_some_and(|service| attempts::matter(cluster.intent, service, slot, revision, past))
        };

        for ((service, slot), restart) in &self.slots {
            let key = (*service, *slot, restart.revision());
            let past = restart.past();
            let is_new = own.attempts.get(&key).map_or(past.ended > 0, |reported| reported < past);
            if is_new && is_relevant(key, past) {
                outbox.push(AgentAction::ReportAttempts(key, Some(past.clone())));
            }
        }

        for (key, past) in &own.attempts {
            if !is_relevant(*key, past) {
                outbox.push(AgentAction::ReportAttempts(*key, None));
            }
        }
    }

    /// Keeps a slot going that runs here although another node reports it as finished. The local task was started
    /// before that report arrived, or on the other side of a partition.
    fn advance_past_others(&mut self, turn: &Turn<'_>, tasks: &Tasks) {
        let cluster = turn.cluster;
        let others = cluster.reports.iter().filter(|(node, _)| **node != turn.own);
        let over = others.flat_map(|(_, report)| &report.attempts).filter(|(_, attempts)| attempts.is_over());
        for (&(id, slot, revision), known) in over {
            let slot = (id, slot);
            let here = cluster.plan.assignments.get(&slot) == Some(&turn.own);
            let Some(restart) = self.slots.get_mut(&slot).filter(|restart| here && restart.past() <= known) else {
                continue;
            };

            let runs = |task: &Task| {
                (task.slot(), task.report.revision, task.report.state) == (slot, revision, TaskState::Running)
            };
            if restart.revision() == revision && tasks.values().any(runs) {
                restart.advance_past(known);
            }
        }
    }
}

/// Returns `true` if a slot's state belongs to this revision, and the service has had no other revision since.
fn is_current(restart: &Restart, service: &Service, revision: u64) -> bool {
    restart.revision() == revision && !service.ran_another_since(revision, restart.past().version)
}

/// Returns the restart history that any node has reported for a slot.
fn reported<'a>(cluster: StateRef<'a>, service: &Service, slot: u32, revision: u64) -> Option<&'a Attempts> {
    attempts::known(cluster.reports, service, slot, revision).filter(|_| !mutation::on(Mutation::AttemptsForgotten))
}
