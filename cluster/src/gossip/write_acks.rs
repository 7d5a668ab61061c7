//! Tracks which members have stored this node's writes on disk, and when to push the writes again.
//!
//! A member acknowledges a write only after it has persisted the write.

use alloc::collections::BTreeMap;
use core::time::Duration;

use super::message::ActorKnown;
use crate::clock::Instant;
use crate::id::NodeId;

/// The time between attempts to replicate a write.
const RETRY: Duration = Duration::from_millis(250);
/// The number of attempts after which replication is left to anti-entropy.
const TRIES_MAX: u32 = 12;

/// The acknowledgements of this node's writes in the current epoch.
#[derive(Clone, Debug, Default)]
pub struct WriteAcks {
    by_member: BTreeMap<NodeId, ActorKnown>,
    /// Set while some writes are not known to be on another node's disk.
    retry: Option<Retry>,
}

#[derive(Clone, Copy, Debug)]
struct Retry {
    /// The counter of this node's last write.
    counter: u64,
    due: Instant,
    tries: u32,
}

impl WriteAcks {
    /// Records that this node has just pushed a new write.
    pub fn wrote(&mut self, now: Instant, counter: u64) {
        self.retry = Some(Retry { counter, due: now + RETRY, tries: 0 });
    }

    /// Records which writes a member has stored.
    pub fn stored(&mut self, member: NodeId, known: &ActorKnown) {
        let before = self.by_member.get(&member);
        if before.is_none_or(|before| before.upto <= known.upto) {
            self.by_member.insert(member, known.clone());
        }

        if self.retry.is_some_and(|retry| self.upto() >= retry.counter) {
            self.retry = None;
        }
    }

    /// Returns how many other nodes are known to have a write on disk.
    pub fn count(&self, counter: u64) -> usize {
        self.by_member.values().filter(|known| known.upto >= counter || known.ahead.contains(&counter)).count()
    }

    /// Returns the counter up to which all writes are on another node's disk.
    pub fn upto(&self) -> u64 {
        self.by_member.values().map(|known| known.upto).max().unwrap_or_default()
    }

    /// Returns `true` if the writes should be pushed again now, and schedules the next attempt.
    pub fn is_due(&mut self, now: Instant) -> bool {
        let Some(retry) = self.retry.filter(|retry| retry.due <= now) else { return false };

        let tries = retry.tries + 1;
        self.retry = (tries < TRIES_MAX).then_some(Retry { due: now + RETRY, tries, ..retry });
        true
    }

    /// Returns the time of the next attempt.
    pub fn deadline(&self) -> Option<Instant> {
        self.retry.map(|retry| retry.due)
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
    fn write_is_retried_until_stored() {
        let mut acks = WriteAcks::default();
        let at = |millis: u64| Instant::from_micros(millis * 1_000);

        acks.wrote(at(0), 5);
        assert!(!acks.is_due(at(249)));
        assert!(acks.is_due(at(250)));
        assert!(!acks.is_due(at(300)));
        assert!(acks.is_due(at(500)));

        acks.stored(NodeId([1; 32]), &known(3, &[5]));
        assert_eq!((acks.count(4), acks.count(5)), (0, 1));
        assert_eq!(acks.deadline(), Some(at(750)), "earlier writes, such as the parts of a secret, are needed too");

        acks.stored(NodeId([2; 32]), &known(5, &[]));
        assert_eq!(acks.deadline(), None);
        acks.stored(NodeId([2; 32]), &known(4, &[]));
        assert_eq!((acks.count(4), acks.count(5), acks.upto()), (1, 2, 5));

        acks.wrote(at(0), 6);
        assert_eq!((1..100).filter(|second| acks.is_due(at(second * 1_000))).count(), TRIES_MAX as usize);
    }
}
