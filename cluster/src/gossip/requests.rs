//! Requests: what members have and this node lacks, which member it was requested from, and which is next.
//!
//! Input: digests, answers, and time. Output: requests and their receivers. Each subject is requested from one member
//! at a time; if that one does not answer, another is asked that has it too. What nobody sends is left to
//! anti-entropy.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::time::Duration;

use super::digest::{Digest, Subject};
use crate::clock::Instant;
use crate::id::NodeId;

/// How long an answer may take: longer than the round trip of a slow link.
const TIMEOUT: Duration = Duration::from_millis(500);
/// How often one subject is requested.
const TRIES_MAX: u32 = 4;
/// Members that are remembered to have one subject.
const OFFERS_MAX: usize = 4;
/// Subjects that are requested at a time.
pub const REQUESTS_MAX: usize = 4_096;
/// Subjects that are requested from one member at a time.
pub const REQUESTS_PER_MEMBER_MAX: usize = 1_024;

/// The requests of one node that have no answer yet.
#[derive(Clone, Debug, Default)]
pub struct Requests {
    pending: BTreeMap<Subject, Pending>,
    /// When to ask another member.
    due: BTreeSet<(Instant, Subject)>,
    /// How many subjects are requested from each member.
    loads: BTreeMap<NodeId, usize>,
}

#[derive(Clone, Debug)]
struct Pending {
    asked: NodeId,
    until: Instant,
    tries: u32,
    /// The digests of the members that have it, `asked` among them.
    offers: Vec<(NodeId, Digest)>,
}

impl Requests {
    /// Records that a member has something that this node lacks. Returns `true` if it is to be requested now.
    pub fn offered(&mut self, now: Instant, from: NodeId, digest: Digest) -> bool {
        let subject = digest.subject();
        if let Some(ask) = self.pending.get_mut(&subject) {
            if let Some((_, told)) = ask.offers.iter_mut().find(|(member, _)| *member == from) {
                *told = digest;
            } else if ask.offers.len() < OFFERS_MAX {
                ask.offers.push((from, digest));
            }
            return false;
        }
        if self.pending.len() >= REQUESTS_MAX
            || self.loads.get(&from).is_some_and(|load| *load >= REQUESTS_PER_MEMBER_MAX)
        {
            return false;
        }
        self.ask(now, subject, from, 1, alloc::vec![(from, digest)]);
        true
    }

    /// Records an answer. Returns another member to ask, if one has more than this node has now.
    pub fn answered(
        &mut self,
        now: Instant,
        from: NodeId,
        subject: Subject,
        lacks: impl Fn(&Digest) -> bool,
    ) -> Option<NodeId> {
        self.pending.get(&subject).filter(|ask| ask.asked == from)?;
        let ask = self.remove(&subject)?;
        let others = ask.offers.into_iter().filter(|(member, digest)| *member != from && lacks(digest)).collect();
        self.ask_next(now, subject, ask.tries, others)
    }

    /// Returns the members to ask now for what was not answered in time. `lacks` says whether this node still lacks
    /// something of a digest, `is_up` whether a member is up.
    pub fn overdue(
        &mut self,
        now: Instant,
        lacks: impl Fn(&Digest) -> bool,
        is_up: impl Fn(&NodeId) -> bool,
    ) -> Vec<(NodeId, Subject)> {
        let mut again = Vec::new();
        while let Some((_, subject)) = self.due.first().copied().filter(|(until, _)| *until <= now) {
            let Some(ask) = self.remove(&subject) else { continue };
            let mut offers = ask.offers;
            // The member that was asked last is the last choice: its answer may only have been lost.
            offers.sort_by_key(|(member, _)| *member == ask.asked);
            offers.retain(|(member, digest)| is_up(member) && lacks(digest));
            again.extend(self.ask_next(now, subject, ask.tries, offers).map(|member| (member, subject)));
        }
        again
    }

    /// Returns when [`Self::overdue`] has something to do.
    pub fn deadline(&self) -> Option<Instant> {
        self.due.first().map(|(until, _)| *until)
    }

    /// Returns how many subjects are requested.
    pub fn len(&self) -> usize {
        self.pending.len()
    }

    /// Returns `true` if nothing is requested.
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
    fn one_is_asked_at_a_time_and_a_silent_one_is_replaced() {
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
    fn whoever_told_of_more_than_was_given_is_asked_too() {
        let mut requests = Requests::default();
        let subject = digest(7, 1).subject();
        requests.offered(at(0), node(1), digest(7, 1));
        requests.offered(at(0), node(2), digest(7, 1));
        requests.offered(at(0), node(3), digest(7, 2));
        let lacks = |told: &Digest| *told > digest(7, 1);
        assert_eq!(requests.answered(at(1), node(2), subject, lacks), None, "it was not asked");
        assert_eq!(requests.answered(at(1), node(1), subject, lacks), Some(node(3)));
        assert_eq!(requests.answered(at(2), node(3), subject, |_| false), None);
        assert!(requests.is_empty() && requests.loads.is_empty() && requests.due.is_empty());
    }

    #[test]
    fn what_came_another_way_is_not_asked_for_again() {
        let mut requests = Requests::default();
        requests.offered(at(0), node(1), digest(7, 1));
        assert_eq!(requests.overdue(at(500), |_| false, |_| true), []);
        assert!(requests.is_empty());
    }

    #[test]
    fn requests_are_bounded_whatever_members_offer() {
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
