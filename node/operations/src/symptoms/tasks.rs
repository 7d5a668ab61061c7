//! Observes this node's tasks. Crashes and OOM kills are counted independently of the task history's length.

use std::collections::BTreeMap;

use shoal_cluster::reports::symptoms::{Symptom, Symptoms};
use shoal_cluster::reports::task::{TaskReport, TaskState};
use shoal_cluster::{NodeId, ServiceId, Views};
use shoal_containers::{ContainerState, Runtime};
use shoal_engine::executor::health::HealthStates;

use super::recurrence::{Crashes, OomKills};
use crate::describe::{attempts, evidence, tasks, workers};

pub(super) struct TaskFailures {
    own: NodeId,
    /// Keyed by service, slot and revision. Single failures of many replicas are no loop.
    slots: BTreeMap<(ServiceId, u32, u64), SlotFailures>,
}

#[derive(Default)]
struct SlotFailures {
    crashes: Crashes,
    last_error: String,
    oom_kills: OomKills,
    last_oom_kill_ms: u64,
    was_node_full: bool,
}

/// One shortage of memory can kill several processes. Kills within this time count once.
const SAME_SHORTAGE_MS: u64 = 3_000;
/// A task that exits within this time has probably done no work, or has put its server in the background.
const AT_ONCE_MS: u64 = 1_000;

impl TaskFailures {
    pub(super) fn new(own: NodeId) -> Self {
        Self { own, slots: BTreeMap::new() }
    }

    fn of(&mut self, task: &TaskReport) -> &mut SlotFailures {
        self.slots.entry((task.service, task.slot, task.revision)).or_default()
    }

    pub(super) fn count_crashes(&mut self, views: &Views) {
        // The oldest task comes first, so that the newest error remains.
        for task in views.tasks.iter().rev() {
            if task.node == self.own && task.report.outcome() == TaskState::Failed {
                let slot = self.of(&task.report);
                slot.crashes.add(task.report.since_ms);
                slot.last_error = tasks::error_of(views, task).unwrap_or_default();
            }
        }
    }

    pub(super) fn count_oom_kill(&mut self, views: &Views, container: &str, was_node_full: bool, now_ms: u64) {
        let own = self.own;
        let mut local = views.tasks.iter().filter(|task| task.node == own);
        let Some(task) = local.find(|task| task.report.id.to_string() == container) else { return };

        let slot = self.of(&task.report);
        slot.was_node_full = was_node_full;
        if now_ms.abs_diff(slot.last_oom_kill_ms) >= SAME_SHORTAGE_MS {
            slot.last_oom_kill_ms = now_ms;
            slot.oom_kills.add(now_ms);
        }
    }

    /// Returns the ongoing failures, and forgets the slots that were updated or removed or have moved.
    pub(super) fn symptoms(&mut self, views: &Views, now_ms: u64) -> Symptoms {
        self.slots.retain(|(id, slot, revision), _| {
            let service = views.service(id);
            let is_current = service.is_some_and(|service| service.revision == *revision);
            is_current && views.assignments.get(&(*id, *slot)) == Some(&self.own)
        });

        let mut symptoms = Symptoms::new();
        for ((id, slot, _), failures) in &self.slots {
            if failures.oom_kills.is_ongoing(now_ms) {
                symptoms.insert(Symptom::OomKills(*id), String::new());
                if failures.was_node_full {
                    symptoms.insert(Symptom::NodeFull(*id), String::new());
                }
            } else if failures.crashes.is_ongoing(now_ms) && !attempts::exits_quickly(views, (*id, *slot)) {
                symptoms.insert(Symptom::Crashes(*id), failures.last_error.clone());
            }
        }
        symptoms
    }
}

/// Returns the facts about this node's containers that their tasks' reports lack.
pub(super) fn of_containers(views: &Views, own: NodeId, runtime: &Runtime, health: &HealthStates) -> Symptoms {
    let mut symptoms = Symptoms::new();
    for task in views.tasks.iter().filter(|task| task.node == own) {
        let report = &task.report;
        if !report.state.is_final() {
            if health.of(&report.id).is_some() && !tasks::spec_of_task(views, task).is_some_and(evidence::names_check) {
                symptoms.insert(Symptom::CheckedByImage(report.service), String::new());
            }
        } else if report.outcome() == TaskState::Complete
            && workers::last_exit(views, (report.service, report.slot)).is_some_and(|last| last.report.id == report.id)
            && let Some(ContainerState::Exited(exit)) = runtime.status(&report.id.to_string()).map(|it| it.state)
            && exit.finished_at_ms.abs_diff(exit.started_at_ms) < AT_ONCE_MS
        {
            symptoms.insert(Symptom::ExitsAtOnce(report.service), String::new());
        }
    }
    symptoms
}

#[cfg(test)]
mod tests {
    use shoal_engine::testing::cluster::NOW_MS;

    use super::*;

    #[test]
    fn exits_with_code_0_are_crashes_only_for_a_server() {
        for (error, is_loop) in [("", false), ("exited with code 0", true)] {
            let mut views = shoal_engine::testing::views();
            let mut task = views.tasks[0].clone();
            let mut failures = TaskFailures::new(task.node);

            task.report.state = TaskState::Complete;
            task.report.error = error.to_owned();
            for ago_ms in [80_000, 40_000, 0] {
                task.report.since_ms = NOW_MS - ago_ms;
                views.tasks = vec![task.clone()].into();
                failures.count_crashes(&views);
            }
            assert_eq!(failures.of(&task.report).crashes.is_ongoing(NOW_MS), is_loop);
        }
    }
}
