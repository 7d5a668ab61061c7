//! Attempts: this node goes on from what others know of its slots, and reports what came of its own tasks.
//!
//! Input: what all nodes report of a slot, this one included as it did before it was restarted. Output: whether the
//! slot may start, and this node's own report. A slot that is over is started nowhere again. See
//! `docs/scheduling.md#restarts`.

use alloc::vec::Vec;

use super::restart::Restart;
use super::rolling::Goals;
use super::task::Task;
use super::{Agent, AgentAction, Slot};
use crate::clock::Now;
use crate::intent::model::service::Service;
use crate::io::Event;
use crate::mutation::{self, Mutation};
use crate::plan::Planes;
use crate::plan::attempts;
use crate::plan::rollout::Aim;
use crate::reports::task::TaskState;

impl Agent {
    /// Returns what a slot waits for that is to run this, and begins anew if it was to run another.
    pub(super) fn follow(&mut self, slot: Slot, service: &Service, revision: u64) -> &mut Restart {
        let restart = self.slots.entry(slot).or_insert_with(|| Restart::new(revision, service.version));
        if restart.revision() != revision || service.ran_another_since(revision, restart.past().version) {
            *restart = Restart::new(revision, service.version);
        }
        restart
    }

    /// Lets a slot go on from what any node knows of it.
    pub(super) fn learn(&mut self, now: Now, planes: Planes<'_>, slot: Slot, service: &Service, aim: Aim<'_>) {
        let known = attempts::known(planes.reports, service, slot.1, aim.revision);
        if let Some(known) = known.filter(|_| !mutation::on(Mutation::AttemptsForgotten)) {
            self.follow(slot, service, aim.revision).learn(now, known, &aim.task.restart);
        }
    }

    /// Counts the ends that came before anything was known of their slots, as those of tasks that ended while this
    /// node was dead. Of revisions that no slot is to run they do not matter.
    pub(super) fn count_early<'a>(&mut self, planes: Planes<'a>, goals: &mut Goals<'a>) {
        for (at, mut task) in self.early.take().into_iter().flatten() {
            let (slot, revision) = (task.slot(), task.report.revision);
            let Some(service) = planes.intent.service(&slot.0) else { continue };
            let goal = goals.of(service);
            let mut aims = [Some(goal.target), goal.base].into_iter().flatten();
            let Some(aim) = aims.find(|aim| aim.revision == revision) else { continue };
            self.follow(slot, service, revision);
            self.learn(at, planes, slot, service, aim);
            task.trial = goals.trial(service, revision);
            self.count(at, &task);
        }
    }

    /// Counts the end of a task that ended by itself, and decides when its slot may start another.
    pub(super) fn count(&mut self, now: Now, task: &Task) {
        let (failed, ran) = (task.report.state == TaskState::Failed, task.ran(now.mono));
        let slot = self.slots.entry(task.slot()).or_insert_with(|| Restart::new(task.report.revision, 0));
        // The older of two tasks in one slot says nothing of when the newer revision may start.
        let present = slot.revision() == task.report.revision;
        let delay = if present { slot.ended(now, &task.restart, failed, ran) } else { None };
        if failed || delay.is_some() {
            self.record_failure(task, ran, delay.is_none());
        }
        if failed {
            let retry_ms = delay.map(|delay| u64::try_from(delay.as_millis()).unwrap_or(u64::MAX));
            self.actions.push_back(AgentAction::Notify(Event::TaskFailed { id: task.report.id, retry_ms }));
        }
    }

    /// Tells what came of the tasks in slots here, and takes back what does not matter any more. A slot that runs here
    /// though another node gave it up, or finished it, goes on: it was started before that was known, or on another
    /// side of a split.
    pub(super) fn tell_attempts(&mut self, planes: Planes<'_>) {
        self.advance_past_others(planes);
        let Some(own) = planes.reports.of(&self.own) else { return };
        let matters = |(id, slot, revision), past| {
            let service = planes.intent.service(&id);
            service.is_some_and(|service| attempts::matter(planes.intent, service, slot, revision, past))
        };
        let here = self.slots.iter().map(|((id, slot), restart)| ((*id, *slot, restart.revision()), restart.past()));
        let news = here.filter(|(key, past)| own.attempts.get(key).map_or(past.ended > 0, |told| told < past));
        let news = news.filter(|(key, past)| matters(*key, past)).map(|(key, past)| (key, Some(past.clone())));
        let gone = own.attempts.iter().filter(|(key, past)| !matters(**key, past)).map(|(key, _)| (*key, None));
        let told: Vec<_> = news.chain(gone).collect();
        self.actions.extend(told.into_iter().map(|(key, past)| AgentAction::ReportAttempts(key, past)));
    }

    fn advance_past_others(&mut self, planes: Planes<'_>) {
        let others = planes.reports.iter().filter(|(node, _)| **node != self.own);
        let over = others.flat_map(|(_, report)| &report.attempts).filter(|(_, attempts)| attempts.is_over());
        for (&(id, slot, revision), known) in over {
            let slot = (id, slot);
            let here = planes.plan.assignments.get(&slot) == Some(&self.own);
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
