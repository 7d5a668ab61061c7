//! Digests, requests and deltas: how far a node knows something, what another lacks of it, and the answer. Pure.
//!
//! A digest takes some fifteen bytes and the change itself hundreds: so a node may get the digest from several
//! members, and the change from one. See `docs/protocol.md#lazy-push`.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::message::{Delta, Span};
use crate::crdt::{Actor, Dot};
use crate::id::NodeId;
use crate::intent::Entry;
use crate::limits::MESSAGE_BYTES_MAX;
use crate::plan::Planes;
use crate::reports::Head;
use crate::reports::item::Item;

/// Digests or requests in one message at most.
pub const DIGESTS_MAX: usize = 1_024;
/// Writes beyond a hole that one request names; those left out are at worst sent again.
pub const AHEAD_MAX: usize = 16;

const _: () =
    assert!(DIGESTS_MAX * (40 + AHEAD_MAX * 9) < MESSAGE_BYTES_MAX, "a message holds as many requests as digests");

/// The first bytes of a node's id. To find a key with given ones takes 2⁶⁴ tries; if two nodes were alike in them all
/// the same, a digest says only what its sender knows of both.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NodePrefix(#[serde(with = "crate::bytes::array")] pub [u8; 8]);

/// What a digest or a request is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// What a node wrote in one of its epochs.
    Writes(NodePrefix, u64),
    /// What a node reports.
    Report(NodePrefix),
}

/// How far the sender knows something.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Digest {
    /// What a node wrote in one of its epochs: all up to a counter, and the last known is so many further.
    Writes {
        /// The node.
        of: NodePrefix,
        /// Which epoch.
        epoch: u64,
        /// The last write up to which the sender knows all.
        upto: u64,
        /// By how much the last known write is further; 0 if none is beyond a hole.
        beyond: u64,
    },
    /// What a node reports.
    Report {
        /// The node.
        of: NodePrefix,
        /// Up to which change the sender knows it.
        head: Head,
    },
}

/// A request of what the sender lacks: everything beyond this.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// What a node wrote in one of its epochs.
    Writes {
        /// The node.
        of: NodePrefix,
        /// Which epoch.
        epoch: u64,
        /// The last write up to which the sender knows all.
        upto: u64,
        /// The writes that it knows beyond a hole, at most [`AHEAD_MAX`].
        ahead: BTreeSet<u64>,
    },
    /// What a node reports.
    Report {
        /// The node.
        of: NodePrefix,
        /// The change up to which the sender knows it.
        head: Head,
    },
}

impl NodePrefix {
    /// Returns the first bytes of an id.
    pub fn of(node: &NodeId) -> Self {
        Self(*node.0.first_chunk().expect("an id is longer"))
    }

    /// Returns the span of all ids with this prefix.
    fn span(self) -> Span {
        let all = |fill: u8| {
            let mut bytes = [fill; 32];
            bytes[..8].copy_from_slice(&self.0);
            NodeId(bytes)
        };
        Span { first: all(0), last: all(0xff) }
    }
}

impl Subject {
    /// Returns the writes of an actor.
    pub fn writes(actor: &Actor) -> Self {
        Self::Writes(NodePrefix::of(&actor.node), actor.epoch)
    }

    /// Returns the report of a node.
    pub fn report(node: &NodeId) -> Self {
        Self::Report(NodePrefix::of(node))
    }
}

impl Digest {
    /// Returns what it is about.
    pub fn subject(&self) -> Subject {
        match *self {
            Self::Writes { of, epoch, .. } => Subject::Writes(of, epoch),
            Self::Report { of, .. } => Subject::Report(of),
        }
    }

    /// Returns `true` if a node with this digest knows all that one with `other` does, of the same subject.
    pub fn covers(&self, other: &Self) -> bool {
        match (*self, *other) {
            (Self::Writes { upto, beyond, .. }, Self::Writes { upto: others, beyond: further, .. }) => {
                upto >= others && upto.saturating_add(beyond) >= others.saturating_add(further)
            }
            (Self::Report { head, .. }, Self::Report { head: others, .. }) => head >= others,
            (Self::Writes { .. }, Self::Report { .. }) | (Self::Report { .. }, Self::Writes { .. }) => false,
        }
    }
}

impl Request {
    /// Returns what it is about.
    pub fn subject(&self) -> Subject {
        match *self {
            Self::Writes { of, epoch, .. } => Subject::Writes(of, epoch),
            Self::Report { of, .. } => Subject::Report(of),
        }
    }
}

impl Planes<'_> {
    /// Returns how far a subject is known here; none if nothing is known of it.
    pub fn digest(&self, subject: &Subject) -> Option<Digest> {
        match *subject {
            Subject::Writes(of, epoch) => {
                let vector = self.intent.vector();
                let known = self.actors_of(of, epoch).into_iter().map(|actor| {
                    let upto = vector.counter(&actor);
                    (upto, vector.ahead(&actor).and_then(BTreeSet::last).map_or(upto, |last| upto.max(*last)))
                });
                let (upto, last) = known.reduce(|one, other| (one.0.min(other.0), one.1.min(other.1)))?;
                Some(Digest::Writes { of, epoch, upto, beyond: last.saturating_sub(upto) })
            }
            Subject::Report(of) => {
                self.heads_of(of).map(|(_, head)| head).min().map(|head| Digest::Report { of, head })
            }
        }
    }

    /// Returns `true` if this node lacks something that the sender of a digest has.
    pub fn lacks(&self, digest: &Digest) -> bool {
        let own = self.intent.actor();
        match *digest {
            Digest::Writes { of, epoch, upto, beyond } => {
                let last = upto.saturating_add(beyond);
                let actors = self.actors_of(of, epoch);
                if Subject::writes(&own) == digest.subject() && actors.len() <= 1 {
                    return false;
                }
                let vector = self.intent.vector();
                let knows = |actor: &Actor| vector.counter(actor) >= upto && vector.knows(&Dot::new(*actor, last));
                last > 0 && (actors.is_empty() || !actors.iter().all(knows))
            }
            Digest::Report { of, head } if of == NodePrefix::of(&own.node) => {
                self.heads_of(of).any(|(node, known)| node != own.node && known < head)
            }
            Digest::Report { of, head } => self.heads_of(of).map(|(_, known)| known).min().unwrap_or_default() < head,
        }
    }

    /// Returns a request of what this node lacks of a subject.
    pub fn request(&self, subject: &Subject) -> Request {
        match *subject {
            Subject::Writes(of, epoch) => {
                let vector = self.intent.vector();
                let actors = self.actors_of(of, epoch);
                let upto = actors.iter().map(|actor| vector.counter(actor)).min().unwrap_or_default();
                let ahead = actors.first().filter(|_| actors.len() == 1).and_then(|actor| vector.ahead(actor));
                let ahead = ahead.into_iter().flatten().copied().take(AHEAD_MAX).collect();
                Request::Writes { of, epoch, upto, ahead }
            }
            Subject::Report(of) => {
                Request::Report { of, head: self.heads_of(of).map(|(_, head)| head).min().unwrap_or_default() }
            }
        }
    }

    /// Returns the answer to requests, cut to one message; none if this node has nothing to send.
    pub fn delta(&self, requests: &[Request], batch: usize) -> Option<Delta> {
        let mut delta = Delta { intent: Vec::new(), reports: Vec::new() };
        let mut budget = batch;
        for request in requests.iter().take(DIGESTS_MAX) {
            match request {
                Request::Writes { of, epoch, upto, ahead } => {
                    for actor in self.actors_of(*of, *epoch) {
                        let Some((range, _)) = self.intent.range(actor, *upto, ahead, budget) else { continue };
                        budget = budget.saturating_sub(64 + range.entries.iter().map(Entry::weight).sum::<usize>());
                        delta.intent.push(range);
                    }
                }
                Request::Report { of, head } => {
                    for (node, _) in self.heads_of(*of) {
                        let Some(range) = self.reports.range(&node, *head, budget) else { continue };
                        budget = budget.saturating_sub(96 + range.items.iter().map(Item::weight).sum::<usize>());
                        delta.reports.push(range);
                    }
                }
            }
            if budget == 0 {
                break;
            }
        }
        (!delta.intent.is_empty() || !delta.reports.is_empty()).then_some(delta)
    }

    fn actors_of(&self, of: NodePrefix, epoch: u64) -> Vec<Actor> {
        let Span { first, last } = of.span();
        let actors = self.intent.vector().within(first, last).map(|(actor, ..)| actor);
        actors.filter(|actor| actor.epoch == epoch).collect()
    }

    fn heads_of(&self, of: NodePrefix) -> impl Iterator<Item = (NodeId, Head)> {
        let Span { first, last } = of.span();
        self.reports.within(first, last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crdt::{Context, Version};
    use crate::intent::Intent;
    use crate::intent::key::Key;
    use crate::limits::BATCH_BYTES_MAX;
    use crate::plan::{self, Plan};
    use crate::reports::Reports;
    use crate::signer::{AuthorProof, HashSigner};

    const OWN: NodeId = NodeId([1; 32]);
    const OTHER: Actor = Actor { node: NodeId([7; 32]), epoch: 5 };
    /// Alike in as many bytes as digests name nodes by.
    const ALIKE: Actor = Actor {
        node: NodeId([7, 7, 7, 7, 7, 7, 7, 7, 0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 0, 1, 2, 3]),
        epoch: 5,
    };

    fn intent(writes: &[(Actor, u64)]) -> Intent {
        let mut intent = Intent::new(Actor { node: OWN, epoch: 1 }, HashSigner::manager());
        for (actor, counter) in writes {
            let version = Version {
                dot: Dot::new(*actor, *counter),
                context: Context::default(),
                stamp: Default::default(),
                value: Some(alloc::vec![1]),
                proof: AuthorProof::default(),
            };
            let name = alloc::format!("{counter}-{}", actor.node.0[9]);
            intent.restore(Entry { key: Key { kind: 9, name }, version });
        }
        intent
    }

    fn with<T>(writes: &[(Actor, u64)], question: impl FnOnce(&Planes<'_>) -> T) -> T {
        let (intent, reports) = (intent(writes), Reports::new(OWN, 1));
        let (membership, plan) = (plan::tests::membership(&[]), Plan::default());
        question(&Planes { intent: &intent, membership: &membership, reports: &reports, plan: &plan })
    }

    fn digest(upto: u64, beyond: u64) -> Digest {
        Digest::Writes { of: NodePrefix([7; 8]), epoch: 5, upto, beyond }
    }

    #[test]
    fn a_hole_shows_in_the_digest_and_is_filled_with_nothing_that_is_known() {
        let subject = Subject::writes(&OTHER);
        let all: Vec<_> = (1..=4).map(|counter| (OTHER, counter)).collect();
        assert_eq!(with(&[], |planes| planes.digest(&subject)), None);
        assert_eq!(with(&all, |planes| planes.digest(&subject)), Some(digest(4, 0)));
        let holey = [(OTHER, 1), (OTHER, 3)];
        assert_eq!(with(&holey, |planes| planes.digest(&subject)), Some(digest(1, 2)));
        for (told, lacks) in [(digest(0, 0), false), (digest(1, 2), false), (digest(2, 0), true), (digest(1, 3), true)]
        {
            assert_eq!(with(&holey, |planes| planes.lacks(&told)), lacks, "{told:?}");
            assert_eq!(with(&[], |planes| planes.lacks(&told)), told != digest(0, 0), "{told:?}");
        }
        let request = with(&holey, |planes| planes.request(&subject));
        let delta = with(&all, |planes| planes.delta(&[request], BATCH_BYTES_MAX)).expect("there is something to send");
        let counters: Vec<u64> = delta.intent[0].entries.iter().map(|entry| entry.version.dot.counter).collect();
        assert_eq!((counters, delta.intent[0].after, delta.intent[0].upto), (alloc::vec![2, 4], 1, 4));
    }

    #[test]
    fn a_digest_covers_what_goes_no_further_in_any_way() {
        assert!(
            digest(3, 0).covers(&digest(3, 0))
                && digest(3, 2).covers(&digest(2, 3))
                && digest(4, 0).covers(&digest(2, 2))
        );
        assert!(!digest(3, 0).covers(&digest(2, 2)) && !digest(2, 9).covers(&digest(3, 0)));
        assert!(digest(u64::MAX, u64::MAX).covers(&digest(u64::MAX, 1)));
    }

    #[test]
    fn what_a_node_wrote_itself_it_never_lacks() {
        let told = Digest::Writes { of: NodePrefix::of(&OWN), epoch: 1, upto: 9, beyond: 0 };
        assert!(!with(&[], |planes| planes.lacks(&told)));
        assert!(!with(&[], |planes| planes
            .lacks(&Digest::Report { of: NodePrefix::of(&OWN), head: Head { epoch: 9, ..Head::default() } })));
        let earlier = Digest::Writes { of: NodePrefix::of(&OWN), epoch: 0, upto: 9, beyond: 0 };
        assert!(with(&[], |planes| planes.lacks(&earlier)), "what it wrote in an epoch that it lost it may lack");
    }

    #[test]
    fn of_two_that_are_alike_no_more_is_told_than_is_known_of_both() {
        let subject = Subject::writes(&OTHER);
        assert_eq!(subject, Subject::writes(&ALIKE));
        let both = [(OTHER, 1), (OTHER, 2), (ALIKE, 1)];
        assert_eq!(with(&both, |planes| planes.digest(&subject)), Some(digest(1, 0)));
        assert!(with(&[(OTHER, 1), (OTHER, 2)], |planes| !planes.lacks(&digest(2, 0))));
        assert!(with(&both, |planes| planes.lacks(&digest(2, 0))));
        let delta = with(&both, |planes| {
            planes.delta(
                &[Request::Writes { of: NodePrefix([7; 8]), epoch: 5, upto: 0, ahead: BTreeSet::new() }],
                BATCH_BYTES_MAX,
            )
        });
        assert_eq!(delta.map(|delta| delta.intent.len()), Some(2), "whoever asks gets both");
    }

    #[test]
    fn requests_for_the_impossible_are_answered_with_nothing() {
        let requests = [
            Request::Writes { of: NodePrefix([7; 8]), epoch: 5, upto: u64::MAX, ahead: BTreeSet::from([0, u64::MAX]) },
            Request::Writes { of: NodePrefix([8; 8]), epoch: 5, upto: 0, ahead: BTreeSet::new() },
            Request::Report { of: NodePrefix([8; 8]), head: Head::default() },
        ];
        assert_eq!(with(&[(OTHER, 1)], |planes| planes.delta(&requests, BATCH_BYTES_MAX)), None);
    }
}
