//! Finds the data in bind mounts, which stays on its host when a task moves.

use alloc::collections::BTreeSet;
use alloc::string::String;

use super::Views;
use crate::id::NodeId;
use crate::intent::model::service::{Mode, Service};

impl Views {
    /// Returns the host paths that the tasks of a slot have written on a node, and that its next task also mounts.
    ///
    /// The result is empty for jobs and global services, whose tasks do not continue the work of an earlier task.
    pub fn host_paths_written(&self, service: &Service, slot: u32, node: &NodeId) -> BTreeSet<String> {
        let (_, wanted) = self.effective(service);
        let mounted = wanted.written_host_paths();
        if service.spec.mode != Mode::Replicated || mounted.is_empty() {
            return BTreeSet::new();
        }

        let tasks = self.tasks_of(&service.id);
        let from_slot = &tasks[tasks.partition_point(|task| task.report.slot < slot)..];

        let mut written = BTreeSet::new();
        for task in from_slot.iter().take_while(|task| task.report.slot == slot) {
            if task.node == *node
                && task.report.may_have_run()
                && let Some(spec) = service.spec_of(task.report.revision)
            {
                written.extend(spec.task.written_host_paths());
            }
        }
        &written & &mounted
    }
}
