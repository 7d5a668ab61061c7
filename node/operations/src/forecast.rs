//! Predicts which tasks stop or move when nodes fail, join or are drained.
//!
//! `shoal plan`, the dashboard's what-if view and the checks before a drain all read this prediction.

use std::collections::BTreeSet;

use shoal_api::forecast::{Impact, Outcome};
use shoal_cluster::plan::forecast::{Change, Forecast};
use shoal_cluster::plan::placement::{Assignments, Inputs};
use shoal_cluster::view::TaskView;
use shoal_cluster::{ServiceId, Views};

use crate::status::{self, Cause, ServiceStatus};

/// The planner's forecast, corrected for the tasks that do not run where the plan has their slots.
pub struct Prediction<'a> {
    views: &'a Views,
    changes: &'a [Change],
    pub forecast: Forecast,
    /// The slots that must not run, because the remaining nodes would have no majority.
    pub stopped: BTreeSet<(ServiceId, u32)>,
    /// The planner's result without the stopped slots.
    pub planned: Assignments,
    /// The node of each slot before the changes.
    pub before: Assignments,
    /// The node of each slot after the changes.
    pub after: Assignments,
}

impl<'a> Prediction<'a> {
    /// This takes about a second for the largest clusters.
    pub fn of(views: &'a Views, changes: &'a [Change]) -> Self {
        let forecast = Forecast::of(Inputs::clone(&views.inputs), changes);
        let placed = forecast.after.assignments();
        let stopped = views.stopped_by_failures(&placed, changes);
        let planned: Assignments = placed.iter().filter(|(slot, _)| !stopped.contains(slot)).collect();

        let before = views.with_lost_tasks(views.with_running_jobs(forecast.before.assignments(), &[]), changes);
        let after = views.with_running_jobs(planned.clone(), changes);
        Self { views, changes, forecast, stopped, planned, before, after }
    }

    /// Returns the services that lose or move a working task, starting with the worst outcome.
    pub fn impacts(&self, now_ms: u64) -> Vec<Impact> {
        let mut impacts: Vec<_> = status::all(self.views, now_ms).filter_map(|status| self.impact(&status)).collect();
        impacts.sort_by_key(|impact| impact.outcome);
        impacts
    }

    /// Returns `None` if all working tasks of the service stay where they are.
    pub fn impact(&self, status: &ServiceStatus<'_>) -> Option<Impact> {
        let service = status.service;
        let mut working = 0;
        let mut lost = 0;
        let mut moved = 0;
        // A task on a failed node is gone before its successor starts. In any other move, it can wait for that.
        let mut moved_after_failure = 0;

        for task in status.open().filter_map(|slot| slot.serving) {
            let slot = (service.id, task.report.slot);
            let fails = self.changes.contains(&Change::Fail(task.node));

            working += 1;
            match self.after.get(&slot) {
                // On any other node, a task keeps running while its slot has no node.
                None if self.must_leave(task) || self.stopped.contains(&slot) => lost += 1,
                Some(node) if *node != task.node && self.before.get(&slot) != Some(node) => {
                    moved += 1;
                    moved_after_failure += usize::from(fails);
                }
                None | Some(_) => {}
            }
        }
        // A task that has only just recovered keeps no service available, but its clients notice when it stops.
        let stops_recovering = status.missing().any(|slot| match slot.cause() {
            Some(Cause::CrashLoop(task)) => {
                self.must_leave(task) && self.after.get(&(service.id, slot.number)).is_none()
            }
            _ => false,
        });
        if lost + moved == 0 && !(working == 0 && stops_recovering) {
            return None;
        }

        let remaining = working - lost;
        let outcome = if service.spec.mode.is_job() {
            Outcome::Interrupted
        } else if remaining == 0 {
            Outcome::Stops
        } else if remaining == moved_after_failure {
            Outcome::Outage
        } else if lost > 0 && !service.spec.mode.is_global() {
            Outcome::Shrinks
        } else {
            Outcome::Available
        };
        Some(Impact { service: service.spec.name.to_string(), outcome, working, remaining, moved })
    }

    fn must_leave(&self, task: &TaskView) -> bool {
        self.changes.contains(&Change::Fail(task.node)) || self.changes.contains(&Change::Drain(task.node))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use shoal_cluster::plan::placement::ServiceInput;
    use shoal_cluster::reports::task::TaskState;
    use shoal_engine::testing::cluster::{NOW_MS, node, node_input, views};

    use super::*;

    #[test]
    fn only_working_tasks_keep_a_service_available() {
        // `web.1` runs on node 1, and `web.2` on node 2.
        let mut views = views();
        let web = ServiceInput::plain(views.services[1].id, 3);
        views.inputs = Arc::new(Inputs::new(vec![web], vec![node_input(1, "node-a"), node_input(2, "node-b")]));
        let outcomes = |views: &Views, changes: &[Change]| -> Vec<Outcome> {
            Prediction::of(views, changes).impacts(NOW_MS).iter().map(|impact| impact.outcome).collect()
        };
        assert_eq!(outcomes(&views, &[Change::Fail(node(1))]), [Outcome::Available]);

        views.tasks[2].report.state = TaskState::Failed;
        assert_eq!(outcomes(&views, &[Change::Fail(node(1))]), [Outcome::Outage]);
        assert_eq!(outcomes(&views, &[Change::Drain(node(1))]), [Outcome::Available]);
        assert_eq!(outcomes(&views, &[Change::Fail(node(2))]), []);
        assert_eq!(outcomes(&views, &[Change::Fail(node(1)), Change::Fail(node(2))]), [Outcome::Stops]);
    }
}
