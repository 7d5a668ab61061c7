//! Tracks the requests for changes that other members have announced.
//!
//! Each subject is requested from one member at a time. If that member does not respond, the request goes to another
//! member that has announced the subject. Anti-entropy recovers the changes that no member sends.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::time::Duration;

use super::digest::{Digest, Subject};
use crate::clock::Instant;
use crate::id::NodeId;

/// The timeout of a request. It exceeds the round-trip time of a slow link.
const TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum number of attempts per subject.
const TRIES_MAX: u32 = 4;
/// The maximum number of members that are remembered as sources of one subject.
const OFFERS_MAX: usize = 4;
/// The maximum number of pending requests.
pub const REQUESTS_MAX: usize = 4_096;
/// The maximum number of pending requests to one member.
pub const REQUESTS_PER_MEMBER_MAX: usize = 1_024;

/// The pending requests of one node.
#[derive(Clone, Debug, Default)]
pub struct Requests {
    pending: BTreeMap<Subject, Pending>,
    /// The pending requests in order of timeout.
    due: BTreeSet<(Instant, Subject)>,
    /// The number of pending requests to each member.
    loads: BTreeMap<NodeId, usize>,
}

#[derive(Clone, Debug)]
struct Pending {
    asked: NodeId,
    until: Instant,
    tries: u32,
    /// The members that have announced the subject, including `asked`, with their digests.
    offers: Vec<(NodeId, Digest)>,
}

impl Requests {
    /// Records that a member has announced a change that this node lacks. Returns `true` if it should be requested
    /// now.
    pub fn offered(&mut self, now: Instant, from: NodeId, digest: Digest) -> bool {
        let subject = digest.subject();
        if let Some(ask) = self.pending.get_mut(&subject) {
            if let Some((_, offered)) = ask.offers.iter_mut().find(|(member, _)| *member == from) {
                *offered = digest;
            } else if ask.offers.len() < OFFERS_MAX {
                ask.offers.push((from, digest));
            }
            return false;
        }

        let member_is_busy = self.loads.get(&from).is_some_and(|load| *load >= REQUESTS_PER_MEMBER_MAX);
        if self.pending.len() >= REQUESTS_MAX || member_is_busy {
            return false;
        }

        self.ask(now, subject, from, 1, alloc::vec![(from, digest)]);
        true
    }

    /// Records a response. Returns the next member to ask if one has announced more than this node has now.
    ///
    /// A response that brought new data may have been truncated, so its sender can be asked again, and it does not
    /// count as an attempt.
    pub fn answered(
        &mut self,
        now: Instant,
        from: NodeId,
        subject: Subject,
        brought_new_data: bool,
        lacks: impl Fn(&Digest) -> bool,
    ) -> Option<NodeId> {
        if self.pending.get(&subject)?.asked != from {
            return None;
        }

        let ask = self.remove(&subject)?;
        let mut offers = ask.offers;
        offers.retain(|(member, digest)| (brought_new_data || *member != from) && lacks(digest));
        self.ask_next(now, subject, ask.tries - u32::from(brought_new_data), offers)
    }

    /// Returns the subjects whose requests have timed out, each with the member to ask next.
    ///
    /// `lacks` checks whether this node still lacks something that a digest announces.
    pub fn overdue(
        &mut self,
        now: Instant,
        lacks: impl Fn(&Digest) -> bool,
        is_up: impl Fn(&NodeId) -> bool,
    ) -> Vec<(NodeId, Subject)> {
        let mut again = Vec::new();
        while let Some((_, subject)) = self.due.first().copied().filter(|(until, _)| *until <= now) {
            let Some(ask) = self.remove(&subject) else { continue };

            // The member that was asked last is tried last. It stays a candidate because its response may have been
            // lost.
            let mut offers = ask.offers;
            offers.sort_by_key(|(member, _)| *member == ask.asked);
            offers.retain(|(member, digest)| is_up(member) && lacks(digest));

            if let Some(member) = self.ask_next(now, subject, ask.tries, offers) {
                again.push((member, subject));
            }
        }
        again
    }

    /// Returns the time at which the next request times out.
    pub fn deadline(&self) -> Option<Instant> {
        self.due.first().map(|(until, _)| *until)
    }

    pub fn len(&self) -> usize {
        self.pending.len()
    }

    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    fn ask_next(
        &mut self,
        now: Instant,
        subject: Subject,
        tries: u32,
        offers: Vec<(NodeId, Digest)>,
    ) -> Option<NodeId> {
        let (next, _) = *offers.first().filter(|_| tries < TRIES_MAX)?;
        self.ask(now, subject, next, tries + 1, offers);
        Some(next)
    }

    fn ask(&mut self, now: Instant, subject: Subject, asked: NodeId, tries: u32, offers: Vec<(NodeId, Digest)>) {
        let until = now + TIMEOUT;
        self.pending.insert(subject, Pending { asked, until, tries, offers });
        self.due.insert((until, subject));
        *self.loads.entry(asked).or_default() += 1;
    }

    fn remove(&mut self, subject: &Subject) -> Option<Pending> {
        let ask = self.pending.remove(subject)?;
        self.due.remove(&(ask.until, *subject));

        if let Some(load) = self.loads.get_mut(&ask.asked) {
            *load -= 1;
            if *load == 0 {
                self.loads.remove(&ask.asked);
            }
        }
        Some(ask)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gossip::digest::NodePrefix;
    use crate::reports::Head;

    fn digest(number: u32, seq: u64) -> Digest {
        let mut of = [0; 8];
        of[..4].copy_from_slice(&number.to_be_bytes());
        Digest::Report { of: NodePrefix(of), head: Head { epoch: 1, edition: 0, seq } }
    }

    fn node(number: u8) -> NodeId {
        NodeId([number; 32])
    }

    fn at(millis: u64) -> Instant {
        Instant::from_micros(millis * 1_000)
    }

    #[test]
    fn silent_member_is_replaced() {
        let mut requests = Requests::default();
        assert!(requests.offered(at(0), node(1), digest(7, 1)));
        assert!(!requests.offered(at(1), node(2), digest(7, 1)));
        assert!(!requests.offered(at(1), node(3), digest(7, 1)));

        let subject = digest(7, 1).subject();
        assert_eq!(requests.deadline(), Some(at(500)));
        assert_eq!(requests.overdue(at(499), |_| true, |_| true), []);
        assert_eq!(requests.overdue(at(500), |_| true, |member| *member != node(2)), [(node(3), subject)]);
        assert_eq!(requests.overdue(at(1_000), |_| true, |_| true), [(node(1), subject)]);
        assert_eq!(requests.overdue(at(1_500), |_| true, |_| true), [(node(3), subject)]);
        assert_eq!(requests.overdue(at(2_000), |_| true, |_| true), [], "the rest is left to anti-entropy");
        assert!(requests.is_empty() && requests.loads.is_empty() && requests.due.is_empty());
    }

    #[test]
    fn member_with_newer_data_is_asked_next() {
        let mut requests = Requests::default();
        let subject = digest(7, 1).subject();

        requests.offered(at(0), node(1), digest(7, 1));
        requests.offered(at(0), node(2), digest(7, 1));
        requests.offered(at(0), node(3), digest(7, 2));

        let lacks = |offered: &Digest| *offered > digest(7, 1);
        assert_eq!(requests.answered(at(1), node(2), subject, false, lacks), None, "this member was not asked");
        assert_eq!(requests.answered(at(1), node(1), subject, false, lacks), Some(node(3)));
        assert_eq!(requests.answered(at(2), node(3), subject, true, |_| false), None);
        assert!(requests.is_empty() && requests.loads.is_empty() && requests.due.is_empty());
    }

    #[test]
    fn received_change_is_not_requested_again() {
        let mut requests = Requests::default();
        requests.offered(at(0), node(1), digest(7, 1));
        assert_eq!(requests.overdue(at(500), |_| false, |_| true), []);
        assert!(requests.is_empty());
    }

    #[test]
    fn pending_requests_are_limited() {
        let mut requests = Requests::default();
        for member in 1..=20 {
            for number in 0..5_000 {
                requests.offered(at(0), node(member), digest(u32::from(member) << 16 | number, 1));
                requests.offered(at(0), node(member), digest(number, 1));
            }
        }

        assert_eq!(requests.len(), REQUESTS_MAX);
        assert!(requests.loads.values().all(|load| *load <= REQUESTS_PER_MEMBER_MAX));
        assert!(requests.pending.values().all(|ask| ask.offers.len() <= OFFERS_MAX));
        assert_eq!(requests.loads.values().sum::<usize>(), REQUESTS_MAX);

        for round in 1..10 {
            requests.overdue(at(500 * round), |_| true, |_| true);
        }
        assert!(requests.is_empty() && requests.loads.is_empty() && requests.due.is_empty());
    }
}
