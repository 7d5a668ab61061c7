//! Finds the ended tasks that a tail leaves out, because the running task of their slot has enough lines.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::view::TaskView;
use shoal_cluster::{NodeId, TaskId};
use shoal_engine::tasks::{LOG_TASKS_MAX, LogEvent, LogRequest, LogSearch};
use shoal_operations::cluster::ClusterAccess;

use super::options::Options;

/// Returns the tasks to leave out. `tasks` has the listed and the archived tasks of one service.
pub(super) async fn find(cluster: &ClusterAccess, tasks: &[&TaskView], options: &Options) -> BTreeSet<TaskId> {
    let (true, Some(tail @ 1..)) = (options.running_first, options.tail) else { return BTreeSet::new() };
    let selected = tasks.iter().copied().filter(|task| options.selects(task));
    let (ended, running): (Vec<&TaskView>, Vec<&TaskView>) = selected.partition(|task| task.report.state.is_final());

    let slots_with_history: BTreeSet<u32> = ended.iter().map(|task| task.report.slot).collect();
    let mut by_node: BTreeMap<NodeId, Vec<TaskId>> = BTreeMap::new();
    for task in &running {
        if task.reachable && slots_with_history.contains(&task.report.slot) {
            by_node.entry(task.node).or_default().push(task.report.id);
        }
    }

    let mut counting = Vec::new();
    for (node, ids) in &by_node {
        counting.extend(ids.chunks(LOG_TASKS_MAX).map(|batch| count_lines(cluster, *node, batch, options)));
    }
    let counts: BTreeMap<TaskId, u64> = join_all(counting).await.into_iter().flatten().collect();

    let full = running.iter().filter(|task| counts.get(&task.report.id).is_some_and(|count| *count >= tail));
    let full_slots: BTreeSet<u32> = full.map(|task| task.report.slot).collect();
    let mut left_out: BTreeSet<TaskId> =
        ended.iter().filter(|task| full_slots.contains(&task.report.slot)).map(|task| task.report.id).collect();

    // The last words of a crash loop are in the task before the running one.
    for current in running.iter().map(|task| &task.report) {
        let earlier = ended.iter().map(|task| &task.report).filter(|task| task.slot == current.slot);
        if let Some(last) = earlier.max_by_key(|task| task.since_ms)
            && last.state == TaskState::Failed
        {
            left_out.remove(&last.id);
        }
    }
    left_out
}

/// Counts the lines in the tail of each task. An error ends the count, and is reported when the log itself is read.
async fn count_lines(
    cluster: &ClusterAccess,
    node: NodeId,
    tasks: &[TaskId],
    options: &Options,
) -> BTreeMap<TaskId, u64> {
    let Options { tail, since, until, stdout, stderr, search, .. } = options.clone();
    let search = LogSearch { context: 0, ..search };
    let request = LogRequest { tasks: tasks.to_vec(), tail, since, until, stdout, stderr, follow: false, search };

    let mut counts = BTreeMap::new();
    let mut events = (cluster.task_router)(node).logs(request);
    while let Some(event) = events.recv().await {
        let LogEvent::Lines(lines) = event else { continue };
        for line in lines {
            *counts.entry(line.task).or_default() += 1;
        }
    }
    counts
}
