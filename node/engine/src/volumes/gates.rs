//! Keeps tasks from starting on a volume during a snapshot, and backups from completing during a restore.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use shoal_cluster::intent::model::service::container::VolumeName;
use tokio::sync::{MutexGuard, OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};

/// One lock per volume. Starting tasks share it, and a snapshot holds it exclusively.
#[derive(Debug, Default)]
pub struct Gates {
    locks: Mutex<BTreeMap<VolumeName, Weak<RwLock<()>>>>,
    turn: tokio::sync::Mutex<()>,
}

/// Keeps tasks from starting on a volume until it is dropped.
pub type Closed = OwnedRwLockWriteGuard<()>;

impl Gates {
    /// Waits until no snapshot holds these volumes. The caller keeps the result until its container is running.
    pub async fn enter(&self, names: &BTreeSet<VolumeName>) -> Vec<OwnedRwLockReadGuard<()>> {
        let mut guards = Vec::new();
        for name in names {
            guards.push(self.lock(name).read_owned().await);
        }
        guards
    }

    /// Waits for the tasks that are starting on these volumes, and keeps other tasks from starting.
    pub async fn close(&self, names: &BTreeSet<VolumeName>) -> BTreeMap<VolumeName, Closed> {
        // Both functions lock in the order of the names, so they cannot deadlock.
        let mut guards = BTreeMap::new();
        for name in names {
            guards.insert(name.clone(), self.lock(name).write_owned().await);
        }
        guards
    }

    pub fn is_closed(&self, name: &VolumeName) -> bool {
        self.lock(name).try_read().is_err()
    }

    /// Waits until no other snapshot is being taken. Two snapshots would count on the same free disk space.
    pub async fn turn(&self) -> MutexGuard<'_, ()> {
        self.turn.lock().await
    }

    fn lock(&self, name: &VolumeName) -> Arc<RwLock<()>> {
        let mut locks = self.locks.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);

        let lock = locks.get(name).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(name.clone(), Arc::downgrade(&lock));
        lock
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn snapshots_and_starts_exclude_each_other() {
        let gates = Gates::default();
        let [data, other] = ["data", "other"].map(|name| BTreeSet::from([VolumeName::new(name).unwrap()]));

        let starting = gates.enter(&data).now_or_never().unwrap();
        assert!(gates.enter(&data).now_or_never().is_some());
        assert!(gates.close(&data).now_or_never().is_none());
        drop(starting);

        let closed = gates.close(&data).now_or_never().unwrap();
        assert!(gates.enter(&data).now_or_never().is_none());
        assert!(gates.enter(&other).now_or_never().is_some());
        drop(closed);
        assert!(gates.enter(&data).now_or_never().is_some());
    }
}
