//! Handles tasks with data whose health check has failed too often before it has ever passed.
//!
//! Such a task is *overdue*. It keeps running, because it may be importing data, and a second task would take a
//! partial import for a complete one. It stays in the starting state, so it gets no traffic until its check passes.

use alloc::vec::Vec;
use core::time::Duration;

use crate::agent::history::failures::FailedSlots;
use crate::agent::outbox::Outbox;
use crate::agent::tasks::Tasks;
use crate::agent::tasks::task::{Task, task_spec};
use crate::clock::{Instant, Now};
use crate::intent::model::service::{Service, TaskSpec};

/// Returns the end of the time that an update gives a starting task, if it changes nothing else. That is the advice
/// of `shoal status` for an overdue task, and must not be what cuts an import short.
pub(crate) fn may_start_until(now: Now, task: &Task, service: &Service, next: &TaskSpec) -> Option<Instant> {
    let own = task_spec(service, task.report.revision)?;

    let start_period = |spec: &TaskSpec| spec.health.as_ref().and_then(|check| check.start_period_ms).unwrap_or(0);
    let with_own_check = TaskSpec { health: own.health.clone(), force_update: own.force_update, ..next.clone() };
    if with_own_check != *own || start_period(next) <= start_period(own) {
        return None;
    }

    let until = task.spared_since.unwrap_or(now.mono) + Duration::from_millis(start_period(next));
    (now.mono < until).then_some(until)
}

/// Counts the overdue tasks that a rollout monitors as failed. Only a rollback or another update stops them.
pub(crate) fn report_overdue(tasks: &Tasks, failures: &mut FailedSlots, outbox: &mut Outbox) {
    let mut failed = Vec::new();
    for task in tasks.values().filter(|task| task.report.is_overdue()) {
        if let Some(trial) = task.trial {
            failed.push((task.slot(), trial.direction, task.report.id));
        }
    }

    for (slot, direction, id) in failed {
        failures.report_failed_slot(slot, direction, id, outbox);
    }
}
