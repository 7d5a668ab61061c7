//! Counts the starts, restarts and failures of this node's tasks for each service.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::view::{TaskView, Tasks};
use shoal_cluster::{NodeId, ServiceId, TaskId, Views};
use tokio::sync::watch;

/// The counts of one service since the daemon started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub starts: u64,
    /// The starts that replaced a task which had failed or exited by itself.
    pub restarts: u64,
    pub failures: u64,
}

#[derive(Debug, Default)]
pub struct TaskCounts(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    counts: BTreeMap<ServiceId, Counts>,
    /// The tasks of this node in the previous views, and whether each had failed.
    seen: BTreeMap<TaskId, bool>,
}

impl TaskCounts {
    pub fn of(&self, service: &ServiceId) -> Counts {
        self.0.lock().counts.get(service).copied().unwrap_or_default()
    }

    /// Follows the views until the driver stops. `started_ms` is the start time of this daemon.
    pub async fn follow(self: Arc<Self>, own: NodeId, mut views: watch::Receiver<Arc<Views>>, started_ms: u64) {
        let mut observed = Tasks::default();
        while views.changed().await.is_ok() {
            let current = Arc::clone(&views.borrow_and_update());
            if current.tasks != observed {
                self.0.lock().observe(&current, own, started_ms);
            }
            observed.clone_from(&current.tasks);
        }
    }
}

impl State {
    fn observe(&mut self, views: &Views, own: NodeId, started_ms: u64) {
        let mut seen = BTreeMap::new();
        for task in views.tasks.iter().filter(|task| task.node == own) {
            let report = &task.report;
            let has_failed = report.state == TaskState::Failed;
            let before = self.seen.get(&report.id).copied();
            seen.insert(report.id, has_failed);

            // The previous daemon has counted the tasks that this daemon adopted.
            if before == Some(has_failed) || before.is_none() && report.since_ms <= started_ms {
                continue;
            }

            let counts = self.counts.entry(report.service).or_default();
            counts.failures += u64::from(has_failed);
            if before.is_none() {
                counts.starts += 1;
                counts.restarts += u64::from(is_restart(views, task));
            }
        }

        if seen.len() < self.seen.len() {
            self.counts.retain(|id, _| views.service(id).is_some());
        }
        self.seen = seen;
    }
}

/// Returns `true` if the previous task of a slot had the same revision and was not stopped by the plan.
fn is_restart(views: &Views, task: &TaskView) -> bool {
    let new = &task.report;
    let in_slot = views.tasks_of(&new.service).iter().map(|task| &task.report).filter(|old| old.slot == new.slot);
    let earlier = in_slot.filter(|old| old.id != new.id && old.state.is_final() && old.since_ms <= new.since_ms);
    let previous = earlier.max_by_key(|old| old.since_ms);
    previous.is_some_and(|old| old.revision == new.revision && old.state != TaskState::Shutdown)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::cluster::{NOW_MS, node, views};

    #[test]
    fn failure_and_restart_are_counted_once() {
        let mut views = views();
        let web = views.services[1].id;
        let mut state = State::default();
        state.observe(&views, node(1), NOW_MS);
        assert_eq!(state.counts.get(&web), None, "adopted tasks are not counted");

        let mut next = views.tasks[1].clone();
        next.report.id = TaskId([9; 16]);
        next.report.since_ms = NOW_MS + 20;
        views.tasks[1].report.state = TaskState::Failed;
        views.tasks[1].report.since_ms = NOW_MS + 10;
        views.tasks.to_mut().push(next);

        for _ in 0..2 {
            state.observe(&views, node(1), NOW_MS);
            assert_eq!(state.counts[&web], Counts { starts: 1, restarts: 1, failures: 1 });
        }
    }
}
