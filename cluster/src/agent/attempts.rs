//! Shares the restart history of slots between nodes.
//!
//! A node continues from the history that any node has reported for a slot, including its own report from before a
//! restart. It also reports the outcome of its own tasks. A slot that has finished is not started again on any node.
//! See `docs/internals/rollouts.md#restarts`.

use core::time::Duration;

use super::restart::{Exit, Restart};
use super::rolling::Goals;
use super::task::Task;
use super::{Agent, AgentAction, Slot};
use crate::clock::Now;
use crate::intent::model::service::{RestartPolicy, Service};
use crate::io::Event;
use crate::mutation::{self, Mutation};
use crate::plan::StateRef;
use crate::plan::attempts;
use crate::plan::rollout::Aim;
use crate::reports::task::TaskState;

impl Agent {
    /// Returns the restart state of a slot for this revision. Resets the state if the slot ran another revision.
    pub(super) fn follow(&mut self, slot: Slot, service: &Service, revision: u64) -> &mut Restart {
        let restart = self.slots.entry(slot).or_insert_with(|| Restart::new(revision, service.version));
        if restart.revision() != revision || service.ran_another_since(revision, restart.past().version) {
            *restart = Restart::new(revision, service.version);
        }
        restart
    }

    /// Merges the restart history that any node has reported into the slot's state.
    pub(super) fn learn(&mut self, now: Now, cluster: StateRef<'_>, slot: Slot, service: &Service, aim: Aim<'_>) {
        let known = attempts::known(cluster.reports, service, slot.1, aim.revision);
        if let Some(known) = known.filter(|_| !mutation::on(Mutation::AttemptsForgotten)) {
            self.follow(slot, service, aim.revision).learn(now, known, &aim.task.restart);
        }
    }

    /// Counts the exits that happened before the first reconciliation, such as exits while the daemon was down.
    /// Ignores revisions that no slot should run.
    pub(super) fn count_early<'a>(&mut self, cluster: StateRef<'a>, goals: &mut Goals<'a>) {
        let Some(early) = self.early.take() else { return };
        self.restore_stopped_servers(cluster);

        for (at, mut task) in early {
            let slot = task.slot();
            let revision = task.report.revision;
            let Some(service) = cluster.intent.service(&slot.0) else { continue };
            let goal = goals.of(service);
            let mut aims = [Some(goal.target), goal.base].into_iter().flatten();
            let Some(aim) = aims.find(|aim| aim.revision == revision) else { continue };

            self.follow(slot, service, revision);
            self.learn(at, cluster, slot, service, aim);
            task.trial = goals.trial(service, revision);
            task.signs = self.server_signs(at, cluster, &task, goals);
            if task.report.state == TaskState::Complete && task.is_server(at.mono) {
                task.mark_stopped_server();
                self.actions.push_back(AgentAction::Report(task.report.clone()));
                self.tasks.insert(task.report.id, task.clone());
            }
            self.count(at, &task);
        }
    }

    /// Counts a task that exited by itself, and decides when its slot may start the next task.
    pub(super) fn count(&mut self, now: Now, task: &Task) {
        let delay = self.schedule_restart(now, task, &task.restart);
        if task.report.outcome() == TaskState::Failed || delay.is_some() {
            self.record_failure(task, task.ran(now.mono), delay.is_none());
        }
    }

    /// Applies a restart policy to a task that has exited. Returns the restart delay, or `None` for no restart.
    pub(super) fn schedule_restart(&mut self, now: Now, task: &Task, policy: &RestartPolicy) -> Option<Duration> {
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
            self.actions.push_back(AgentAction::Notify(Event::TaskFailed { id: task.report.id, retry_ms }));
        }
        delay
    }

    /// Resets the slots that finished with a revision which has been rolled back since. With start-first, the old task
    /// keeps such a slot occupied, and nothing else would reset it before the same update is tried again.
    pub(super) fn reset_abandoned(&mut self, cluster: StateRef<'_>) {
        for ((id, slot), restart) in self.slots.iter_mut().filter(|(_, restart)| restart.past().is_over()) {
            let Some(service) = cluster.intent.service(id).filter(|one| !one.spec.mode.is_job()) else { continue };
            if !attempts::matter(cluster.intent, service, *slot, restart.revision(), restart.past()) {
                *restart = Restart::new(restart.revision(), service.version);
            }
        }
    }

    /// Reports the restart history of local slots, and retracts history that is no longer relevant.
    pub(super) fn report_attempts(&mut self, cluster: StateRef<'_>) {
        self.advance_past_others(cluster);

        let Some(own) = cluster.reports.of(&self.own) else { return };
        let is_relevant = |(id, slot, revision), past| {
            let service = cluster.intent.service(&id);
            service.is_some_and(|service| attempts::matter(cluster.intent, service, slot, revision, past))
        };

        for ((service, slot), restart) in &self.slots {
            let key = (*service, *slot, restart.revision());
            let past = restart.past();
            let is_new = own.attempts.get(&key).map_or(past.ended > 0, |reported| reported < past);
            if is_new && is_relevant(key, past) {
                self.actions.push_back(AgentAction::ReportAttempts(key, Some(past.clone())));
            }
        }

        for (key, past) in &own.attempts {
            if !is_relevant(*key, past) {
                self.actions.push_back(AgentAction::ReportAttempts(*key, None));
            }
        }
    }

    /// Keeps a slot going that runs here although another node reports it as finished. The local task was started
    /// before that report arrived, or on the other side of a partition.
    fn advance_past_others(&mut self, cluster: StateRef<'_>) {
        let others = cluster.reports.iter().filter(|(node, _)| **node != self.own);
        let over = others.flat_map(|(_, report)| &report.attempts).filter(|(_, attempts)| attempts.is_over());
        for (&(id, slot, revision), known) in over {
            let slot = (id, slot);
            let here = cluster.plan.assignments.get(&slot) == Some(&self.own);
            let Some(restart) = self.slots.get_mut(&slot).filter(|restart| here && restart.past() <= known) else {
                continue;
            };

            let runs = |task: &Task| {
                (task.slot(), task.report.revision, task.report.state) == (slot, revision, TaskState::Running)
            };
            if restart.revision() == revision && self.tasks.values().any(runs) {
                restart.advance_past(known);
            }
        }
    }
}
