//! Copies: which members have this node's own writes on disk, and when to push them again.
//!
//! Input: own writes, and what members have stored. Output: how many members have a write on disk. They acknowledge a
//! write only after they made it durable.

use alloc::collections::BTreeMap;
use core::time::Duration;

use super::message::ActorKnown;
use crate::clock::Instant;
use crate::id::NodeId;

/// Time between attempts to have a write stored elsewhere.
const RETRY: Duration = Duration::from_millis(250);
/// Attempts before the rest is left to anti-entropy.
const TRIES_MAX: u32 = 12;

/// What others have of this node's writes in this epoch.
#[derive(Clone, Debug, Default)]
pub struct WriteAcks {
    by_member: BTreeMap<NodeId, ActorKnown>,
    /// The last write, while not all up to it are known to be on another disk; when to push them again, and how often
    /// that was done.
    waiting: Option<(u64, Instant, u32)>,
}

impl WriteAcks {
    /// Records a write of this node, which was pushed just now.
    pub fn wrote(&mut self, now: Instant, counter: u64) {
        self.waiting = Some((counter, now + RETRY, 0));
    }

    /// Records what a member has made durable.
    pub fn stored(&mut self, member: NodeId, known: &ActorKnown) {
        let before = self.by_member.get(&member);
        if before.is_none_or(|before| before.upto <= known.upto) {
            self.by_member.insert(member, known.clone());
        }
        if self.waiting.is_some_and(|(counter, ..)| self.upto() >= counter) {
            self.waiting = None;
        }
    }

    /// Returns how many other nodes are known to have a write on disk.
    pub fn count(&self, counter: u64) -> usize {
        self.by_member.values().filter(|known| known.upto >= counter || known.ahead.contains(&counter)).count()
    }

    /// Returns up to which write all are on another disk.
    pub fn upto(&self) -> u64 {
        self.by_member.values().map(|known| known.upto).max().unwrap_or_default()
    }

    /// Returns `true` if it is time to push again.
    pub fn is_due(&mut self, now: Instant) -> bool {
        let Some((counter, at, tries)) = self.waiting.filter(|(_, at, _)| *at <= now) else { return false };
        self.waiting = (tries + 1 < TRIES_MAX).then_some((counter, at.max(now) + RETRY, tries + 1));
        true
    }

    /// Returns when [`Self::is_due`] becomes true.
    pub fn deadline(&self) -> Option<Instant> {
        self.waiting.map(|(_, at, _)| at)
    }
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeSet;

    use super::*;
    use crate::crdt::Actor;

    fn known(upto: u64, ahead: &[u64]) -> ActorKnown {
        let actor = Actor { node: NodeId([0; 32]), epoch: 1 };
        ActorKnown { actor, upto, ahead: ahead.iter().copied().collect::<BTreeSet<_>>() }
    }

    #[test]
    fn a_write_is_told_again_until_somebody_has_stored_it() {
        let mut copies = WriteAcks::default();
        let at = |millis: u64| Instant::from_micros(millis * 1_000);
        copies.wrote(at(0), 5);
        assert!(!copies.is_due(at(249)) && copies.is_due(at(250)) && !copies.is_due(at(300)) && copies.is_due(at(500)));
        copies.stored(NodeId([1; 32]), &known(3, &[5]));
        assert_eq!((copies.count(4), copies.count(5)), (0, 1));
        assert_eq!(copies.deadline(), Some(at(750)), "a secret without one of its parts is none");
        copies.stored(NodeId([2; 32]), &known(5, &[]));
        assert_eq!(copies.deadline(), None);
        copies.stored(NodeId([2; 32]), &known(4, &[]));
        assert_eq!((copies.count(4), copies.count(5), copies.upto()), (1, 2, 5));
        copies.wrote(at(0), 6);
        assert_eq!((1..100).filter(|second| copies.is_due(at(second * 1_000))).count(), TRIES_MAX as usize);
    }
}
