//! Keeps this node's tasks away from held volumes.
//!
//! The daemon holds a volume while it moves to another node, and while this node has an outdated copy of it. The agent
//! stops the tasks that mount a held volume and starts no new ones, so it does not claim the volume either. Such a
//! stop does not count against the restart policy. Global services are exempt, because they use a separate volume on
//! each node. See `docs/internals/storage.md#volume-moves`.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use super::Agent;
use super::reconcile::task_spec;
use super::task::Task;
use crate::clock::Now;
use crate::id::TaskId;
use crate::intent::model::service::container::VolumeName;
use crate::intent::model::service::{Service, TaskSpec};
use crate::plan::StateRef;
use crate::reports::task::TaskState;

impl Agent {
    /// Replaces the set of held volumes. It takes effect at the next reconciliation.
    pub fn hold_volumes(&mut self, names: BTreeSet<VolumeName>) {
        self.held_volumes = names;
    }

    /// Stops the tasks that mount a held volume.
    pub(super) fn stop_held(&mut self, now: Now, cluster: StateRef<'_>) {
        if self.held_volumes.is_empty() {
            return;
        }

        let must_stop = |task: &&Task| {
            let Some(service) = cluster.intent.service(&task.report.service) else { return false };
            let spec = task_spec(service, task.report.revision).unwrap_or(&service.spec.task);
            let is_held = task.volumes.iter().any(|name| self.held_volumes.contains(name))
                || self.has_held_anonymous(cluster, service, spec, task.report.slot);
            is_held
                && task.report.state < TaskState::Stopping
                && !service.spec.mode.is_global()
                && !cluster.intent.is_frozen(&service.id)
        };
        let ids: Vec<TaskId> = self.tasks.values().filter(must_stop).map(|task| task.report.id).collect();

        for id in ids {
            self.stop(now, id, cluster);
        }
    }

    /// Returns `true` if a slot's next task would mount a held volume.
    pub(super) fn is_held(&self, cluster: StateRef<'_>, service: &Service, task: &TaskSpec, slot: u32) -> bool {
        if self.held_volumes.is_empty() || service.spec.mode.is_global() {
            return false;
        }
        task.container.volumes_of_slot(slot).any(|name| self.held_volumes.contains(&name))
            || self.has_held_anonymous(cluster, service, task, slot)
    }

    fn has_held_anonymous(&self, cluster: StateRef<'_>, service: &Service, task: &TaskSpec, slot: u32) -> bool {
        self.held_volumes.iter().any(|name| cluster.intent.claims().uses_anonymous(service, task, slot, name))
    }
}
