//! Resource usage of this node's tasks, for all nodes: sampled every half a minute, reported when it has changed.
//!
//! Input: the tasks that run here, and the kernel's counters of their containers. Output: a watch channel for the
//! driver.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_cluster::limits::USAGES_PER_NODE_MAX;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::reports::usage::Usage;
use shoal_cluster::{NodeId, TaskId, Views};
use shoal_containers::Stats;
use tokio::sync::watch;

use crate::executor::Executor;

/// Time between two samples, in milliseconds.
const INTERVAL_MS: u64 = 30_000;
/// Differences up to these are not reported, whatever their share.
const SAME_MILLICPUS: u32 = 10;
const SAME_MEMORY_MIB: u32 = 4;

/// Starts sampling; ends when the receiver is dropped.
pub fn watch(executor: &Executor) -> watch::Receiver<BTreeMap<TaskId, Usage>> {
    let (own, runtime, views) = (executor.node, executor.runtime.clone(), executor.views.clone());
    let (sender, receiver) = watch::channel(BTreeMap::new());
    tokio::spawn(async move {
        let mut last: BTreeMap<TaskId, Stats> = BTreeMap::new();
        while !sender.is_closed() {
            tokio::time::sleep(Duration::from_millis(INTERVAL_MS)).await;
            let tasks = running(&views.borrow(), own);
            let mut present = BTreeMap::new();
            for task in tasks.into_iter().take(USAGES_PER_NODE_MAX) {
                // One that has just ended uses nothing.
                if let Ok(stats) = runtime.stats(&task.to_string()).await {
                    present.insert(task, stats);
                }
            }
            let used = present.iter().filter_map(|(task, stats)| Some((*task, usage_between(last.get(task)?, stats))));
            let usage: BTreeMap<TaskId, Usage> = used.collect();
            sender.send_if_modified(|reported| {
                let changed = should_report(reported, &usage);
                if changed {
                    *reported = usage;
                }
                changed
            });
            last = present;
        }
    });
    receiver
}

fn running(views: &Views, own: NodeId) -> BTreeSet<TaskId> {
    let here = views.tasks.iter().filter(|task| task.node == own && task.report.state == TaskState::Running);
    here.map(|task| task.report.id).collect()
}

/// Returns what a task used between two samples.
fn usage_between(before: &Stats, now: &Stats) -> Usage {
    // The wall clock may have been set back.
    let elapsed_ms = now.read_at_ms.saturating_sub(before.read_at_ms).max(INTERVAL_MS);
    let millicpus = now.cpu_ns.saturating_sub(before.cpu_ns) / (elapsed_ms * 1_000);
    let memory_mib = now.memory_bytes.saturating_sub(now.memory_inactive_file_bytes) >> 20;
    let short = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
    Usage { millicpus: short(millicpus), memory_mib: short(memory_mib) }
}

/// Returns `true` if the usage is to be reported: there are other tasks, or one uses more than a quarter more or less.
fn should_report(reported: &BTreeMap<TaskId, Usage>, present: &BTreeMap<TaskId, Usage>) -> bool {
    let differs = |reported: u32, present: u32, same: u32| reported.abs_diff(present) > same.max(reported / 4);
    !reported.keys().eq(present.keys())
        || reported.values().zip(present.values()).any(|(reported, present)| {
            differs(reported.millicpus, present.millicpus, SAME_MILLICPUS)
                || differs(reported.memory_mib, present.memory_mib, SAME_MEMORY_MIB)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_other_tasks_and_great_differences_are_news() {
        let one = |millicpus, memory_mib| BTreeMap::from([(TaskId([1; 16]), Usage { millicpus, memory_mib })]);
        let reported = one(400, 100);
        for (present, changed) in [
            (one(400, 100), false),
            (one(500, 75), false),
            (one(501, 100), true),
            (one(400, 74), true),
            (BTreeMap::new(), true),
            (BTreeMap::from([(TaskId([2; 16]), reported[&TaskId([1; 16])])]), true),
        ] {
            assert_eq!(should_report(&reported, &present), changed, "{present:?}");
        }
        assert!(!should_report(&one(0, 1), &one(10, 5)), "a great share of next to nothing");
    }

    #[test]
    fn half_a_processor_is_500_thousandths() {
        let before = Stats { read_at_ms: 5_000, cpu_ns: 1_000_000_000, ..Stats::default() };
        let (memory_bytes, memory_inactive_file_bytes) = (70 << 20, 6 << 20);
        let now = Stats {
            read_at_ms: 45_000,
            cpu_ns: 21_000_000_000,
            memory_bytes,
            memory_inactive_file_bytes,
            ..Stats::default()
        };
        assert_eq!(usage_between(&before, &now), Usage { millicpus: 500, memory_mib: 64 });
    }
}
