//! Decides which files of logs and events a node deletes. See `docs/internals/engine.md#log-retention`.

use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use shoal_cluster::Views;
use shoal_cluster::knowledge::{Knowledge, Step};
use tokio::sync::watch;

use crate::clock::CheckedClock;

/// The time between two checks of the limits.
pub(crate) const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// A disk that something else has filled must not erase all evidence of that, so this much is always kept.
const KEPT_BYTES_MIN: u64 = 16 << 20;

/// The wall clock by which files expire.
#[derive(Debug)]
pub struct ExpiryClock {
    /// `None` on a node that is not in a cluster, and so has no other clock to compare.
    views: Option<watch::Receiver<Arc<Views>>>,
    clock: CheckedClock,
}

impl ExpiryClock {
    pub fn new(views: Option<watch::Receiver<Arc<Views>>>) -> Self {
        Self { views, clock: CheckedClock::default() }
    }

    /// Returns the time, or `None` if this node must not delete anything by its age now.
    pub(crate) fn now(&mut self) -> Option<SystemTime> {
        let knowledge = self.views.as_ref().map_or(Knowledge::ALONE, |views| views.borrow().knowledge);
        self.clock.read(knowledge, Step::ByClock)
    }
}

/// The limits of one node.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    pub age_max: Duration,
    pub bytes_max: u64,
}

/// Something that can be deleted.
#[derive(Debug)]
pub(crate) struct Candidate<T> {
    pub(crate) item: T,
    /// The service that is charged for the space.
    pub(crate) owner: String,
    pub(crate) bytes: u64,
    pub(crate) modified: SystemTime,
    /// Whether the owner's other candidates are deleted first when space is needed.
    pub(crate) has_priority: bool,
}

/// The candidates of one owner, in the order of their deletion.
type Queue<T> = VecDeque<Candidate<T>>;

impl Retention {
    /// Returns the items to delete: all that are too old, and then the oldest of whichever owner uses the most space.
    ///
    /// Without `now`, nothing is too old. `spare_bytes` is the space that the disk can still give, or needs back if
    /// it is negative.
    pub(crate) fn surplus<T>(
        &self,
        mut candidates: Vec<Candidate<T>>,
        now: Option<SystemTime>,
        spare_bytes: Option<i64>,
    ) -> Vec<T> {
        let mut total: u64 = candidates.iter().map(|candidate| candidate.bytes).sum();
        let available = spare_bytes.map_or(u64::MAX, |spare| total.saturating_add_signed(spare));
        let budget = self.bytes_max.min(available.max(KEPT_BYTES_MIN));

        let mut surplus = Vec::new();
        let mut by_owner: BTreeMap<String, Queue<T>> = BTreeMap::new();
        candidates.sort_by_key(|candidate| (candidate.has_priority, candidate.modified));
        for candidate in candidates {
            let age = now.and_then(|now| now.duration_since(candidate.modified).ok());
            if age.is_some_and(|age| age > self.age_max) {
                total -= candidate.bytes;
                surplus.push(candidate.item);
            } else {
                by_owner.entry(candidate.owner.clone()).or_default().push_back(candidate);
            }
        }

        let mut queues: Vec<Queue<T>> = by_owner.into_values().collect();
        let mut largest = BinaryHeap::new();
        for (index, queue) in queues.iter().enumerate() {
            largest.push((queue.iter().map(|candidate| candidate.bytes).sum::<u64>(), index));
        }
        while total > budget
            && let Some((bytes, index)) = largest.pop()
        {
            let Some(oldest) = queues[index].pop_front() else { continue };
            total -= oldest.bytes;
            largest.push((bytes - oldest.bytes, index));
            surplus.push(oldest.item);
        }
        surplus
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Has one file of 10 MiB for each of the seconds 0 to 9. File 0 is of a quiet service, and file 1 has priority.
    fn deleted(age_s: u64, size_mib: u64, spare_mib: i64) -> Vec<u64> {
        let candidates = (0..10).map(|second| Candidate {
            item: second,
            owner: if second == 0 { "quiet" } else { "noisy" }.to_owned(),
            bytes: 10 * MIB,
            modified: SystemTime::UNIX_EPOCH + Duration::from_secs(second),
            has_priority: second == 1,
        });
        let retention = Retention { age_max: Duration::from_secs(age_s), bytes_max: size_mib * MIB };
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(10);
        retention.surplus(candidates.collect(), Some(now), Some(spare_mib << 20))
    }

    #[test]
    fn noisy_service_loses_its_own_oldest_files() {
        assert_eq!(deleted(60, 100, 0), [0_u64; 0]);
        assert_eq!(deleted(60, 70, 0), [2, 3, 4]);
    }

    #[test]
    fn clock_is_not_trusted_in_doubt() {
        let (sender, views) = watch::channel(Arc::new(crate::testing::views()));
        let mut clock = ExpiryClock::new(Some(views));
        assert!(clock.now().is_some());
        sender.send_modify(|views| Arc::make_mut(views).knowledge.has_clock_jumped = true);
        assert_eq!(clock.now(), None);
    }

    #[test]
    fn only_the_size_applies_without_a_clock() {
        let modified = SystemTime::UNIX_EPOCH;
        let old = |item| Candidate { item, owner: String::new(), bytes: MIB, modified, has_priority: false };
        let retention = Retention { age_max: Duration::from_secs(1), bytes_max: 2 * MIB };
        assert_eq!(retention.surplus((0..3).map(old).collect(), None, None), [0]);
    }

    #[test]
    fn age_applies_to_every_file() {
        assert_eq!(deleted(8, 70, 0), [0, 1, 2]);
    }

    #[test]
    fn full_disk_gets_space_back_but_not_everything() {
        assert_eq!(deleted(60, 100, -15), [2, 3]);
        assert_eq!(deleted(60, 100, -1_000).len(), 9);
    }
}
