//! The tasks that a node had when a recovery began. See `docs/internals/placement.md#recovery`.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::item::{Item, ItemKey};
use super::task::{PinnedTask, TaskState};
use super::{NodeReport, Reports};
use crate::id::ServiceId;
use crate::limits::ITEM_BYTES_MAX;
use crate::wire::extension::{self, Extensible};

/// The maximum number of tasks in a snapshot. A node has fewer addresses than this.
pub(super) const SNAPSHOT_TASKS_MAX: usize = 256;
const _: () = assert!(ITEM_BYTES_MAX > 15 * SNAPSHOT_TASKS_MAX + 64, "a snapshot must fit in one item");

/// Identifies the nodes and services to which a recovery applies.
pub type RecoveryId = u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SnapshotKey {
    /// The recovery has ended. This snapshot has no tasks.
    End,
    Service(ServiceId),
}

/// The tasks of one service on one node, before the node has acted on a recovery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    pub recovery: RecoveryId,
    pub tasks: Vec<SnapshotTask>,
}

/// A [`PinnedTask`] without its service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotTask {
    pub slot: u32,
    pub state: TaskState,
    pub since_ms: u64,
}

impl Extensible for Snapshot {}

impl NodeReport {
    pub(crate) fn has_snapshot(&self, key: SnapshotKey, recovery: RecoveryId) -> bool {
        self.snapshots.get(&key).is_some_and(|snapshot| snapshot.recovery == recovery)
    }

    /// Like [`Self::pinned`], but returns the earlier tasks of each service that has a snapshot for `recovery`.
    pub(crate) fn pinned_before(&self, recovery: Option<RecoveryId>) -> Vec<PinnedTask> {
        let mut tasks = self.pinned().to_vec();
        let Some(recovery) = recovery else { return tasks };
        tasks.retain(|task| !self.has_snapshot(SnapshotKey::Service(task.service), recovery));

        for (key, snapshot) in self.snapshots.iter().filter(|(_, snapshot)| snapshot.recovery == recovery) {
            let SnapshotKey::Service(service) = *key else { continue };
            for &SnapshotTask { slot, state, since_ms } in &snapshot.tasks {
                tasks.push(PinnedTask { service, slot, state, since_ms, is_stand_in: false });
            }
        }
        tasks
    }
}

impl Reports {
    /// Adds a snapshot of this node's current tasks to its report.
    pub fn report_snapshot(&mut self, key: SnapshotKey, recovery: RecoveryId) {
        let own = self.own();
        let tasks = own.pinned().iter().filter(|task| key == SnapshotKey::Service(task.service));
        let tasks = tasks.map(|task| SnapshotTask { slot: task.slot, state: task.state, since_ms: task.since_ms });
        let snapshot = Snapshot { recovery, tasks: tasks.take(SNAPSHOT_TASKS_MAX).collect() };

        let effect = own.put(&Item::make(0, &ItemKey::Snapshot(key), Some(extension::encode(&snapshot))));
        self.count_change(self.own, effect);
    }

    pub(crate) fn withdraw_snapshot(&mut self, key: SnapshotKey) {
        if let Some(effect) = self.own().withdraw(&ItemKey::Snapshot(key)) {
            self.count_change(self.own, effect);
        }
    }
}
