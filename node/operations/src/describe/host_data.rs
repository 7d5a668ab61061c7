//! Describes the data in bind mounts, which stays on its host when a task moves.

use std::collections::BTreeSet;

use shoal_cluster::intent::model::service::{Mode, Service};
use shoal_cluster::{NodeId, Views};

use super::names::node_name;

/// Returns the host paths that the tasks of a slot have written on a node, and that its next task also mounts.
///
/// The result is empty for jobs and global services, whose tasks do not continue the work of an earlier task.
pub fn written_on(views: &Views, service: &Service, slot: u32, node: &NodeId) -> BTreeSet<String> {
    let (_, wanted) = service.effective(views.verdict(&service.id));
    let mounted = wanted.written_host_paths();
    if service.spec.mode != Mode::Replicated || mounted.is_empty() {
        return BTreeSet::new();
    }

    let tasks = views.tasks_of(&service.id);
    let from_slot = &tasks[tasks.partition_point(|task| task.report.slot < slot)..];

    let mut written = BTreeSet::new();
    for task in from_slot.iter().take_while(|task| task.report.slot == slot) {
        if task.node != *node || !task.report.may_have_run() {
            continue;
        }
        if task.report.revision == service.revision {
            written.extend(service.spec.task.written_host_paths());
        } else if let Some(kept) = service.history.iter().find(|kept| kept.revision == task.report.revision) {
            written.extend(kept.spec.task.written_host_paths());
        }
    }
    &written & &mounted
}

/// Says which data a slot leaves behind if it moves away from a node, or returns `None` if it leaves none.
pub fn left_behind(views: &Views, service: &Service, slot: u32, node: &NodeId) -> Option<String> {
    let paths = Vec::from_iter(written_on(views, service, slot, node));
    if paths.is_empty() {
        return None;
    }
    Some(format!("its data in {} stays on {}", paths.join(", "), node_name(views, node)))
}
