//! Finds the tasks of this node that keep reaching their limit on processes and threads.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use shoal_cluster::reports::symptoms::{Symptom, Symptoms};
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::{NodeId, TaskId, Views};
use shoal_containers::{Runtime, Stats};
use tokio::time::timeout;

use super::recurrence::LimitHits;
use crate::describe::tasks;

/// The shortest time between two samples.
const INTERVAL_MS: u64 = 5_000;
/// A shim that does not answer must not hold up the other symptoms.
const SHIM_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct ProcessLimits {
    sampled_ms: u64,
    tasks: BTreeMap<TaskId, Samples>,
}

#[derive(Default)]
struct Samples {
    /// The kernel's count of refused processes at the last sample.
    refused: u64,
    hits: LimitHits,
}

impl ProcessLimits {
    /// Reads the counters of the running tasks that have a limit, and forgets all other tasks.
    pub(super) async fn sample(&mut self, views: &Views, own: NodeId, runtime: &Runtime, now_ms: u64) {
        if now_ms.abs_diff(self.sampled_ms) < INTERVAL_MS {
            return;
        }
        self.sampled_ms = now_ms;

        let mut limited = Vec::new();
        for task in views.tasks.iter().filter(|task| task.node == own && task.report.state == TaskState::Running) {
            if tasks::spec_of_task(views, task).is_some_and(|spec| spec.limits.pids_max.is_some()) {
                limited.push(task.report.id);
            }
        }
        self.tasks.retain(|id, _| limited.contains(id));

        let readings = limited.into_iter().map(|id| async move {
            let stats = timeout(SHIM_TIMEOUT, runtime.stats(&id.to_string())).await.ok()?.ok()?;
            Some((id, stats))
        });
        for (id, stats) in join_all(readings).await.into_iter().flatten() {
            self.tasks.entry(id).or_default().add(&stats, now_ms);
        }
    }

    pub(super) fn symptoms(&self, now_ms: u64) -> Symptoms {
        let at_limit = self.tasks.iter().filter(|(_, samples)| samples.hits.is_ongoing(now_ms));
        at_limit.map(|(id, _)| (Symptom::ProcessLimit(*id), String::new())).collect()
    }
}

impl Samples {
    fn add(&mut self, stats: &Stats, now_ms: u64) {
        // A limit that fits exactly is harmless until the task asks for more. An older shim cannot tell.
        let is_full = stats.pids_limit.is_some_and(|limit| stats.pids >= limit) && stats.pids_refused != Some(0);
        // Short-lived processes can reach the limit between two samples.
        let refused = stats.pids_refused.unwrap_or(0);
        if is_full || refused > self.refused {
            self.hits.add(now_ms);
        }
        self.refused = refused;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each reading is the number of processes, of at most 10, and the count of refused processes.
    fn is_at_limit(readings: [(u64, Option<u64>); 3]) -> bool {
        let mut samples = Samples::default();
        let mut now_ms = 0;
        for (pids, pids_refused) in readings {
            now_ms += INTERVAL_MS;
            samples.add(&Stats { pids, pids_limit: Some(10), pids_refused, ..Stats::default() }, now_ms);
        }
        samples.hits.is_ongoing(now_ms)
    }

    #[test]
    fn only_lasting_or_repeated_refusals_count() {
        assert!(is_at_limit([(10, Some(1)); 3]));
        assert!(is_at_limit([(2, Some(1)), (2, Some(5)), (2, Some(9))]));
        assert!(is_at_limit([(10, None); 3]));

        assert!(!is_at_limit([(10, Some(0)); 3]), "the limit fits exactly");
        assert!(!is_at_limit([(2, Some(40)); 3]), "one burst is over");
    }
}
