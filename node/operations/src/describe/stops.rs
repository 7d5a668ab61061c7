//! Describes why tasks were stopped.

use shoal_cluster::reports::stop::StopReason;
use shoal_cluster::reports::task::{TaskReport, TaskState};
use shoal_cluster::{ServiceId, Views};

/// Returns why a task is stopping or has been shut down. A task that has failed has an error instead.
pub fn reason_of(report: &TaskReport) -> Option<StopReason> {
    report.stop_reason.filter(|_| matches!(report.state, TaskState::Stopping | TaskState::Shutdown))
}

/// Returns why the last task that has left a slot was stopped, unless that task ended by itself.
pub fn last_in_slot(views: &Views, slot: (ServiceId, u32)) -> Option<String> {
    // The report of a task that was lost with its node still says that it runs.
    let tasks = super::tasks::in_slot(views, slot).iter();
    let gone =
        tasks.filter(|task| !task.reachable || task.report.state >= TaskState::Stopping).map(|task| &task.report);
    let last = gone.max_by_key(|task| (task.origin.map(|origin| origin.number), task.since_ms))?;
    Some(reason_of(last)?.to_string())
}

#[cfg(test)]
mod tests {
    use shoal_engine::testing;

    use super::*;

    #[test]
    fn task_that_was_lost_with_its_node_hides_the_reason_of_an_older_task() {
        let mut views = testing::views();
        let service = views.services[1].id;
        let mut tasks = views.tasks.to_mut().iter_mut().filter(|task| task.report.service == service);
        let stopped = &mut tasks.find(|task| task.report.state == TaskState::Failed).unwrap().report;
        stopped.state = TaskState::Shutdown;
        stopped.stop_reason = Some(StopReason::Updated);
        let slot = (service, stopped.slot);
        assert_eq!(last_in_slot(&views, slot), Some(StopReason::Updated.to_string()));

        let mut tasks = views.tasks.to_mut().iter_mut().filter(|task| (task.report.service, task.report.slot) == slot);
        let lost = tasks.find(|task| task.report.state == TaskState::Running).unwrap();
        lost.reachable = false;
        lost.report.since_ms = u64::MAX;
        assert_eq!(last_in_slot(&views, slot), None);
    }
}
