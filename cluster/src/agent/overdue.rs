//! Handles tasks with data whose health check has failed too often before it has ever passed.
//!
//! Such a task is *overdue*. It keeps running, because it may be importing data, and a second task would take a
//! partial import for a complete one. It stays in the starting state, so it gets no traffic until its check passes.

use alloc::vec::Vec;
use core::time::Duration;

use super::reconcile::task_spec;
use super::rolling::wake;
use super::{Agent, AgentAction};
use crate::clock::Now;
use crate::id::TaskId;
use crate::intent::model::service::{Service, TaskSpec};

impl Agent {
    pub(super) fn mark_overdue(&mut self, id: TaskId) {
        if let Some(task) = self.tasks.get_mut(&id)
            && task.mark_overdue()
        {
            self.actions.push_back(AgentAction::Report(task.report.clone()));
        }
    }

    /// Returns `true` if an update only gives a starting task more time, which has not passed yet. That is the advice
    /// of `shoal status` for an overdue task, and must not be what cuts an import short.
    pub(super) fn may_finish_start(&mut self, now: Now, id: TaskId, service: &Service, next: &TaskSpec) -> bool {
        let Some(task) = self.tasks.get_mut(&id) else { return false };
        let Some(own) = task_spec(service, task.report.revision) else { return false };

        let start_period = |spec: &TaskSpec| spec.health.as_ref().and_then(|check| check.start_period_ms).unwrap_or(0);
        let with_own_check = TaskSpec { health: own.health.clone(), force_update: own.force_update, ..next.clone() };
        if with_own_check != *own || start_period(next) <= start_period(own) {
            return false;
        }

        let until = *task.spared_since.get_or_insert(now.mono) + Duration::from_millis(start_period(next));
        if now.mono < until {
            wake(&mut self.wake_at, until);
        }
        now.mono < until
    }

    /// Counts the overdue tasks that a rollout monitors as failed. Only a rollback or another update stops them.
    pub(super) fn report_overdue(&mut self) {
        let mut failed = Vec::new();
        for task in self.tasks.values().filter(|task| task.report.is_overdue()) {
            if let Some(trial) = task.trial {
                failed.push((task.slot(), trial.direction, task.report.id));
            }
        }

        for (slot, direction, id) in failed {
            self.report_failed_slot(slot, direction, id);
        }
    }
}
