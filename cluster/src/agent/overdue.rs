//! Handles tasks with data whose health check has failed too often before it has ever passed.
//!
//! Such a task is *overdue*. It keeps running, because it may be importing data, and a second task would take a
//! partial import for a complete one. It stays in the starting state, so it gets no traffic until its check passes.

use alloc::vec::Vec;

use super::{Agent, AgentAction};
use crate::id::TaskId;

impl Agent {
    pub(super) fn mark_overdue(&mut self, id: TaskId) {
        if let Some(task) = self.tasks.get_mut(&id)
            && task.mark_overdue()
        {
            self.actions.push_back(AgentAction::Report(task.report.clone()));
        }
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
