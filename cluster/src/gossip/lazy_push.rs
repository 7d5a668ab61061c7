//! Lazy push: which digests this node has yet to send to its neighbours, when, and who the neighbours are.
//!
//! Input: what was learnt or written, and who has it anyway. Output: subjects to send digests of, at intervals. Each
//! of several rings has all members in an order of its own, and a node's neighbours are those after it: each member
//! has as many that send to it as it sends to, and no two are far apart. See `docs/protocol.md#gossip`.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use super::digest::Subject;
use crate::clock::Instant;
use crate::hash;
use crate::id::NodeId;

/// Rings, and so neighbours in a large shoal.
const RINGS: u64 = 3;
/// Members that are remembered to have one change.
const HAVE_MAX: usize = 8;
/// The time between two pushes grows by one interval for each so many others: larger shoals have more changes, and
/// save more by gathering digests in a message.
const OTHERS_PER_INTERVAL: u32 = 2_000;

/// The digests that one node has yet to send.
#[derive(Clone, Debug)]
pub struct LazyPush {
    interval: Duration,
    /// What has changed, and who has it.
    pending: BTreeMap<Subject, Vec<NodeId>>,
    /// When to send it at the earliest.
    next: Instant,
    /// This node's neighbours, and the changes of the members for which they hold.
    neighbours: (u64, Vec<NodeId>),
}

impl LazyPush {
    /// Makes one with nothing to send.
    pub fn new(interval: Duration, now: Instant) -> Self {
        Self { interval, pending: BTreeMap::new(), next: now, neighbours: (0, Vec::new()) }
    }

    /// Adds what was written or learnt, and who has it.
    pub fn add(&mut self, subject: Subject, have: Vec<NodeId>) {
        self.pending.insert(subject, have);
    }

    /// Records that another member has it too.
    pub fn has(&mut self, subject: &Subject, member: NodeId) {
        if let Some(have) = self.pending.get_mut(subject).filter(|have| have.len() < HAVE_MAX) {
            have.push(member);
        }
    }

    /// Returns `true` if a digest of this is yet to be sent.
    pub fn is_pending(&self, subject: &Subject) -> bool {
        self.pending.contains_key(subject)
    }

    /// Takes what has changed, each with those who have it, if it is time; `others` is how many other members are up.
    pub fn take(&mut self, now: Instant, others: usize) -> BTreeMap<Subject, Vec<NodeId>> {
        if now < self.next || self.pending.is_empty() {
            return BTreeMap::new();
        }
        let others = u32::try_from(others).unwrap_or(u32::MAX);
        self.next = now + self.interval + self.interval.saturating_mul(others) / OTHERS_PER_INTERVAL;
        core::mem::take(&mut self.pending)
    }

    /// Returns when [`Self::take`] has something to return.
    pub fn deadline(&self) -> Option<Instant> {
        (!self.pending.is_empty()).then_some(self.next)
    }

    /// Returns the neighbours among `others`, which are in order; `member_changes` is a number that changes whenever
    /// they do.
    pub fn neighbours(&mut self, own: NodeId, member_changes: u64, others: &[NodeId]) -> &[NodeId] {
        if self.neighbours.0 != member_changes {
            let mut found: Vec<NodeId> = (0..RINGS).filter_map(|ring| after(ring, own, others)).collect();
            found.sort_unstable();
            found.dedup();
            self.neighbours = (member_changes, found);
        }
        &self.neighbours.1
    }
}

/// Returns who comes after a node on one ring.
fn after(ring: u64, own: NodeId, others: &[NodeId]) -> Option<NodeId> {
    let place = |node: &NodeId| (hash::quick(core::iter::once(ring).chain(node.words())), *node);
    let own = place(&own);
    let ahead = |node: &NodeId| {
        let place = place(node);
        (place < own, place)
    };
    others.iter().copied().min_by_key(ahead)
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
    fn everybody_is_told_by_as_many_as_it_tells_and_all_are_reached_within_few_steps() {
        let all = nodes(1_000);
        let mut told: BTreeMap<NodeId, Vec<NodeId>> = BTreeMap::new();
        for own in &all {
            for neighbour in neighbours(*own, &all) {
                assert_ne!(neighbour, *own);
                told.entry(neighbour).or_default().push(*own);
            }
        }
        assert!(told.values().all(|by| by.len() <= RINGS as usize));
        assert!(told.values().filter(|by| by.len() == RINGS as usize).count() > 980, "rings hardly ever coincide");
        let mut reached: BTreeSet<NodeId> = BTreeSet::from([all[0]]);
        let mut steps = 0;
        while reached.len() < all.len() {
            reached = reached.iter().flat_map(|node| neighbours(*node, &all)).chain(reached.iter().copied()).collect();
            steps += 1;
        }
        assert!(steps <= 12, "{steps}");
    }

    #[test]
    fn in_a_small_shoal_everybody_is_reached_too() {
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
    fn the_first_news_after_a_pause_is_told_at_once_and_what_follows_is_gathered() {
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
        assert_eq!(lazy.deadline(), Some(at(255)), "it takes longer among many");
    }

    #[test]
    fn who_has_an_older_state_is_told_of_the_newer_one() {
        let (subject, one, two) = (Subject::Report(NodePrefix([1; 8])), NodeId([1; 32]), NodeId([2; 32]));
        let mut lazy = LazyPush::new(Duration::ZERO, Instant::default());
        lazy.add(subject, alloc::vec![one]);
        lazy.add(subject, Vec::new());
        lazy.has(&subject, two);
        assert_eq!(lazy.take(Instant::default(), 2)[&subject], [two]);
    }
}
