//! Keeps this node's tasks away from held volumes.
//!
//! The daemon holds a volume while it moves to another node, and while this node has an outdated copy of it. The agent
//! stops the tasks that mount a held volume and starts no new ones, so it does not claim the volume either. Such a
//! stop does not count against the restart policy. Global services are exempt, because they use a separate volume on
//! each node. See `docs/internals/storage.md#volume-moves`.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use crate::agent::tasks::Tasks;
use crate::agent::tasks::task::{Task, task_spec};
use crate::id::TaskId;
use crate::intent::model::service::container::VolumeName;
use crate::intent::model::service::{Service, TaskSpec};
use crate::plan::StateRef;
use crate::reports::task::TaskState;

/// The volumes that no task may use at the moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct HeldVolumes {
    names: BTreeSet<VolumeName>,
}

impl HeldVolumes {
    pub(crate) fn replace(&mut self, names: BTreeSet<VolumeName>) {
        self.names = names;
    }

    pub(super) fn names(&self) -> &BTreeSet<VolumeName> {
        &self.names
    }

    /// Returns the tasks that must stop because they mount a held volume.
    pub(crate) fn due_tasks(&self, cluster: StateRef<'_>, tasks: &Tasks) -> Vec<TaskId> {
        if self.names.is_empty() {
            return Vec::new();
        }

        let must_stop = |task: &&Task| {
            let Some(service) = cluster.intent.service(&task.report.service) else { return false };
            let spec = task_spec(service, task.report.revision).unwrap_or(&service.spec.task);
            let is_held = task.volumes.iter().any(|name| self.names.contains(name))
                || self.has_held_anonymous(cluster, service, spec, task.report.slot);
            is_held
                && task.report.state < TaskState::Stopping
                && !service.spec.mode.is_global()
                && !cluster.intent.is_frozen(&service.id)
        };
        tasks.values().filter(must_stop).map(|task| task.report.id).collect()
    }

    /// Returns `true` if a slot's next task would mount a held volume.
    pub(crate) fn is_held(&self, cluster: StateRef<'_>, service: &Service, task: &TaskSpec, slot: u32) -> bool {
        if self.names.is_empty() || service.spec.mode.is_global() {
            return false;
        }
        task.container.volumes_of_slot(slot).any(|name| self.names.contains(&name))
            || self.has_held_anonymous(cluster, service, task, slot)
    }

    fn has_held_anonymous(&self, cluster: StateRef<'_>, service: &Service, task: &TaskSpec, slot: u32) -> bool {
        self.names.iter().any(|name| cluster.intent.claims().uses_anonymous(service, task, slot, name))
    }
}
