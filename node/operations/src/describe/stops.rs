//! Describes why tasks were stopped.

use shoal_cluster::reports::stop::StopReason;
use shoal_cluster::reports::task::{TaskReport, TaskState};
use shoal_cluster::{ServiceId, Views};

/// Returns why a task is stopping or has been shut down. A task that has failed has an error instead.
pub fn reason_of(report: &TaskReport) -> Option<StopReason> {
    report.stop_reason.filter(|_| matches!(report.state, TaskState::Stopping | TaskState::Shutdown))
}

/// Returns why the last task that has left a slot was stopped, unless that task ended by itself.
pub fn last_in_slot(views: &Views, (service, slot): (ServiceId, u32)) -> Option<String> {
    let tasks = views.tasks_of(&service).iter().map(|task| &task.report);
    let gone = tasks.filter(|task| task.slot == slot && task.state >= TaskState::Stopping);
    let last = gone.max_by_key(|task| (task.origin.map(|origin| origin.number), task.since_ms))?;
    Some(reason_of(last)?.to_string())
}
