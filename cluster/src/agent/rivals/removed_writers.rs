//! Makes a task wait for the tasks of removed services that write to the same storage.
//!
//! A stack that is removed and deployed again gets new services, while its old tasks may still be shutting down.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use crate::agent::tasks::Tasks;
use crate::agent::turn::Turn;
use crate::clock::{Instant, Now};
use crate::id::ServiceId;
use crate::intent::model::service::{Service, TaskSpec};
use crate::mutation::{self, Mutation};
use crate::plan::StateRef;
use crate::reports::task::{TaskReport, TaskState};
use crate::view::Services;

/// How long after its start a daemon assumes that a service which it has never seen writes to all storage.
const UNKNOWN: Duration = Duration::from_mins(1);

/// Remembers the specs of removed services, because reports do not list the mounts of tasks.
#[derive(Clone, Debug, Default)]
pub(crate) struct RemovedWriters {
    /// The services at the last update.
    current: Services,
    /// The removed services whose tasks have not all exited.
    removed: BTreeMap<ServiceId, Service>,
    /// The change counter of the specs at the last update.
    seen: Option<u64>,
    /// The time of the first update.
    began: Option<Instant>,
}

impl RemovedWriters {
    pub(crate) fn update(&mut self, now: Now, cluster: StateRef<'_>) {
        self.began.get_or_insert(now.mono);
        let changes = cluster.intent.spec_changes();
        if self.seen.replace(changes) == Some(changes) {
            return;
        }

        let earlier = self.current.clone();
        self.current.follow(cluster.intent);

        let is_needed = |id: ServiceId| cluster.intent.service(&id).is_none() && has_live_task(cluster, id);
        self.removed.retain(|id, _| is_needed(*id));
        for service in self.current.changes(&earlier).filter_map(|change| change.before) {
            if is_needed(service.id) {
                self.removed.insert(service.id, service.clone());
            }
        }
    }

    /// Returns `true` if a task on another node belongs to a removed service and may write to the storage of `spec`.
    pub(crate) fn includes(&self, now: Now, cluster: StateRef<'_>, task: &TaskReport, spec: &TaskSpec) -> bool {
        if cluster.intent.service(&task.service).is_some() || cluster.intent.is_frozen(&task.service) {
            return false;
        }
        let Some(removed) = self.removed.get(&task.service).or_else(|| self.current.get(&task.service)) else {
            return self.began.is_some_and(|began| now.mono.since(began) < UNKNOWN);
        };

        let written = removed.spec_of(task.revision).unwrap_or(&removed.spec).task.written_storage();
        spec.written_storage().iter().any(|storage| written.contains(storage))
    }
}

fn has_live_task(cluster: StateRef<'_>, service: ServiceId) -> bool {
    let mut tasks = cluster.reports.iter().flat_map(|(_, report)| report.tasks_in(service, 0..=u32::MAX));
    tasks.any(|task| !task.state.is_final())
}

/// Returns `true` if a task of a removed service is stopping on this node and writes to the storage of a slot.
pub(crate) fn awaits_removed_writer(turn: &Turn<'_>, tasks: &Tasks, slot: u32, spec: &TaskSpec) -> bool {
    let cluster = turn.cluster;
    let stopping = tasks.values().filter(|task| task.report.state == TaskState::Stopping);
    let removed = stopping.filter(|task| cluster.intent.service(&task.report.service).is_none());
    let busy: Vec<_> = removed.flat_map(|task| &task.written).collect();

    !busy.is_empty()
        && !mutation::on(Mutation::RemovedWritersIgnored)
        && turn.with_volume_names(slot, spec).written_storage().iter().any(|it| busy.contains(&it))
}
