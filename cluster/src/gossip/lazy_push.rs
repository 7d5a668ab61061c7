//! Collects digests of changes and sends them to this node's neighbours at intervals.
//!
//! All members are arranged on several rings, each in a different order. A node's neighbours are its successors on
//! these rings. Each member therefore receives from as many members as it sends to, and any two members are only a few
//! hops apart. See `docs/internals/replication.md#gossip`.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use super::digest::Subject;
use crate::clock::Instant;
use crate::hash;
use crate::id::NodeId;

/// The number of rings, which is also the number of neighbours in a large cluster.
const RINGS: u64 = 3;
/// The maximum number of members that are remembered as already having a change.
const HAVE_MAX: usize = 8;
/// The time between two pushes grows by one interval for each group of this many other members. Larger clusters have
/// more changes, so batching digests saves more.
const OTHERS_PER_INTERVAL: u32 = 2_000;

/// The digests that this node has not sent yet.
#[derive(Clone, Debug)]
pub struct LazyPush {
    interval: Duration,
    /// The subjects that have changed, each with the members that already have the change.
    pending: BTreeMap<Subject, Vec<NodeId>>,
    /// The earliest time for the next push.
    next: Instant,
    neighbours: Vec<NodeId>,
    /// The membership change counter for which `neighbours` was computed.
    member_changes: u64,
}

impl LazyPush {
    pub fn new(interval: Duration, now: Instant) -> Self {
        Self { interval, pending: BTreeMap::new(), next: now, neighbours: Vec::new(), member_changes: 0 }
    }

    /// Adds a changed subject. The members in `have` already have the change.
    pub fn add(&mut self, subject: Subject, have: Vec<NodeId>) {
        self.pending.insert(subject, have);
    }

    /// Records that another member already has the change.
    pub fn has(&mut self, subject: &Subject, member: NodeId) {
        if let Some(have) = self.pending.get_mut(subject).filter(|have| have.len() < HAVE_MAX) {
            have.push(member);
        }
    }

    /// Returns `true` if a digest of this subject is waiting to be sent.
    pub fn is_pending(&self, subject: &Subject) -> bool {
        self.pending.contains_key(subject)
    }

    /// Removes and returns the pending changes if a push is due. `others` is the number of other members that are up.
    pub fn take(&mut self, now: Instant, others: usize) -> BTreeMap<Subject, Vec<NodeId>> {
        if now < self.next || self.pending.is_empty() {
            return BTreeMap::new();
        }

        let others = u32::try_from(others).unwrap_or(u32::MAX);
        self.next = now + self.interval + self.interval.saturating_mul(others) / OTHERS_PER_INTERVAL;
        core::mem::take(&mut self.pending)
    }

    /// Returns the time at which the next push is due.
    pub fn deadline(&self) -> Option<Instant> {
        (!self.pending.is_empty()).then_some(self.next)
    }

    /// Returns this node's neighbours among `others`, which must be sorted.
    ///
    /// The result is cached until `member_changes` changes.
    pub fn neighbours(&mut self, own: NodeId, member_changes: u64, others: &[NodeId]) -> &[NodeId] {
        if self.member_changes != member_changes {
            self.neighbours = (0..RINGS).filter_map(|ring| successor(ring, own, others)).collect();
            self.neighbours.sort_unstable();
            self.neighbours.dedup();
            self.member_changes = member_changes;
        }
        &self.neighbours
    }
}

/// Returns the member that follows `own` on one ring.
fn successor(ring: u64, own: NodeId, others: &[NodeId]) -> Option<NodeId> {
    let position = |node: &NodeId| (hash::quick(core::iter::once(ring).chain(node.words())), *node);
    let own_position = position(&own);

    others.iter().copied().min_by_key(|node| {
        let position = position(node);
        let wraps_around = position < own_position;
        (wraps_around, position)
    })
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeSet;

    use super::*;
    use crate::gossip::digest::NodePrefix;

    fn nodes(count: u32) -> Vec<NodeId> {
        let node = |number: u32| {
            let mut bytes = [0; 32];
            bytes[..4].copy_from_slice(&number.to_be_bytes());
            NodeId(bytes)
        };
        (0..count).map(node).collect()
    }

    fn neighbours(own: NodeId, all: &[NodeId]) -> Vec<NodeId> {
        let others: Vec<NodeId> = all.iter().copied().filter(|node| *node != own).collect();
        LazyPush::new(Duration::ZERO, Instant::default()).neighbours(own, 1, &others).to_vec()
    }

    #[test]
    fn rings_are_balanced_and_well_connected() {
        let all = nodes(1_000);
        let mut senders: BTreeMap<NodeId, Vec<NodeId>> = BTreeMap::new();
        for own in &all {
            for neighbour in neighbours(*own, &all) {
                assert_ne!(neighbour, *own);
                senders.entry(neighbour).or_default().push(*own);
            }
        }
        assert!(senders.values().all(|from| from.len() <= RINGS as usize));
        assert!(senders.values().filter(|from| from.len() == RINGS as usize).count() > 980, "rings rarely coincide");

        let mut reached: BTreeSet<NodeId> = BTreeSet::from([all[0]]);
        let mut steps = 0;
        while reached.len() < all.len() {
            reached = reached.iter().flat_map(|node| neighbours(*node, &all)).chain(reached.iter().copied()).collect();
            steps += 1;
        }
        assert!(steps <= 12, "{steps}");
    }

    #[test]
    fn small_cluster_is_fully_connected() {
        for count in 1..12 {
            let all = nodes(count);
            let mut reached: BTreeSet<NodeId> = BTreeSet::from([all[0]]);
            for _ in 0..count {
                reached =
                    reached.iter().flat_map(|node| neighbours(*node, &all)).chain(reached.iter().copied()).collect();
            }
            assert_eq!(reached.len(), all.len());
        }
    }

    #[test]
    fn first_change_is_not_delayed() {
        let subject = |number: u8| Subject::Report(NodePrefix([number; 8]));
        let at = |millis: u64| Instant::from_micros(millis * 1_000);
        let mut lazy = LazyPush::new(Duration::from_millis(100), at(0));
        assert_eq!(lazy.deadline(), None);

        lazy.add(subject(1), Vec::new());
        assert_eq!(lazy.take(at(5), 0).len(), 1);

        lazy.add(subject(2), Vec::new());
        lazy.add(subject(3), Vec::new());
        assert_eq!((lazy.deadline(), lazy.take(at(104), 10).len()), (Some(at(105)), 0));
        assert_eq!(lazy.take(at(105), 1_000).len(), 2);

        lazy.add(subject(1), Vec::new());
        assert_eq!(lazy.deadline(), Some(at(255)), "the interval is longer in a large cluster");
    }

    #[test]
    fn newer_change_resets_known_holders() {
        let subject = Subject::Report(NodePrefix([1; 8]));
        let one = NodeId([1; 32]);
        let two = NodeId([2; 32]);
        let mut lazy = LazyPush::new(Duration::ZERO, Instant::default());

        lazy.add(subject, alloc::vec![one]);
        lazy.add(subject, Vec::new());
        lazy.has(&subject, two);
        assert_eq!(lazy.take(Instant::default(), 2)[&subject], [two]);
    }
}
