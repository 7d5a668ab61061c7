//! Digests announce a change, requests ask for it, and deltas deliver it. Nothing in this module has side effects.
//!
//! A digest needs about 15 bytes, while the change itself needs hundreds. A node can therefore receive the digest from
//! several members and fetch the change from only one. See `docs/internals/replication.md#lazy-push`.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::message::{Delta, Span};
use super::{report_range_weight, write_range_weight};
use crate::crdt::{Actor, Dot};
use crate::id::NodeId;
use crate::limits::MESSAGE_BYTES_MAX;
use crate::plan::StateRef;
use crate::reports::Head;

/// The maximum number of digests or requests in one message.
pub const DIGESTS_MAX: usize = 1_024;

/// The maximum number of writes beyond a gap that one request lists. At worst, omitted writes are sent again.
pub const AHEAD_MAX: usize = 16;

const _: () =
    assert!(DIGESTS_MAX * (40 + AHEAD_MAX * 9) < MESSAGE_BYTES_MAX, "DIGESTS_MAX requests must fit in one message");

/// The first eight bytes of a node id.
///
/// Finding a key with a given prefix takes 2⁶⁴ attempts. If two nodes share a prefix anyway, a digest announces only
/// the state that its sender has for both.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NodePrefix(#[serde(with = "crate::byte_array")] pub [u8; 8]);

/// The data that a digest or a request refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// The writes of a node in one epoch.
    Writes(NodePrefix, u64),
    /// The report of a node.
    Report(NodePrefix),
}

/// Announces how much of a subject the sender has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Digest {
    /// The writes of a node in one epoch.
    Writes {
        of: NodePrefix,
        epoch: u64,
        /// The sender has all writes up to this counter.
        upto: u64,
        /// The distance from `upto` to the sender's last write, or 0 if there is no gap.
        beyond: u64,
    },
    /// The report of a node.
    Report {
        of: NodePrefix,
        /// The last change that the sender has.
        head: Head,
    },
}

/// Requests everything about a subject that the sender does not have yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// The writes of a node in one epoch.
    Writes {
        of: NodePrefix,
        epoch: u64,
        /// The sender has all writes up to this counter.
        upto: u64,
        /// Up to [`AHEAD_MAX`] writes that the sender has beyond a gap.
        ahead: BTreeSet<u64>,
    },
    /// The report of a node.
    Report {
        of: NodePrefix,
        /// The last change that the sender has.
        head: Head,
    },
}

impl NodePrefix {
    pub fn of(node: &NodeId) -> Self {
        Self(*node.0.first_chunk().expect("a node id is longer than its prefix"))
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
    pub fn writes(actor: &Actor) -> Self {
        Self::Writes(NodePrefix::of(&actor.node), actor.epoch)
    }

    pub fn report(node: &NodeId) -> Self {
        Self::Report(NodePrefix::of(node))
    }
}

impl Digest {
    pub fn subject(&self) -> Subject {
        match *self {
            Self::Writes { of, epoch, .. } => Subject::Writes(of, epoch),
            Self::Report { of, .. } => Subject::Report(of),
        }
    }

    /// Returns `true` if this digest includes everything in `other`. Both must have the same subject.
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
    pub fn subject(&self) -> Subject {
        match *self {
            Self::Writes { of, epoch, .. } => Subject::Writes(of, epoch),
            Self::Report { of, .. } => Subject::Report(of),
        }
    }
}

impl StateRef<'_> {
    /// Returns this node's digest of a subject, or `None` if it has no data for the subject.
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

    /// Returns a request for the part of a subject that this node lacks.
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

    /// Answers as many requests as fit in one message. Returns `None` if there is nothing to send.
    pub fn delta(&self, requests: &[Request], batch: usize) -> Option<Delta> {
        let mut delta = Delta { intent: Vec::new(), reports: Vec::new() };
        let mut budget = batch;

        for request in requests.iter().take(DIGESTS_MAX) {
            match request {
                Request::Writes { of, epoch, upto, ahead } => {
                    for actor in self.actors_of(*of, *epoch) {
                        let Some((range, _)) = self.intent.range(actor, *upto, ahead, budget) else { continue };
                        budget = budget.saturating_sub(write_range_weight(&range));
                        delta.intent.push(range);
                    }
                }
                Request::Report { of, head } => {
                    for (node, _) in self.heads_of(*of) {
                        let Some(range) = self.reports.range(&node, *head, budget) else { continue };
                        budget = budget.saturating_sub(report_range_weight(&range));
                        delta.reports.push(range);
                    }
                }
            }
            if budget == 0 {
                break;
            }
        }

        self.intent.restore_omitted(&mut delta.intent);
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
    use crate::intent::key::Key;
    use crate::intent::{Entry, Intent};
    use crate::limits::BATCH_BYTES_MAX;
    use crate::plan::{self, Plan};
    use crate::reports::Reports;
    use crate::signer::{AuthorProof, HashSigner};

    const OWN: NodeId = NodeId([1; 32]);
    const OTHER: Actor = Actor { node: NodeId([7; 32]), epoch: 5 };
    /// Has the same prefix as `OTHER`.
    const SAME_PREFIX: Actor = Actor {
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

    fn with<T>(writes: &[(Actor, u64)], question: impl FnOnce(&StateRef<'_>) -> T) -> T {
        let intent = intent(writes);
        let reports = Reports::new(OWN, 1);
        let membership = plan::tests::membership(&[]);
        let plan = Plan::default();

        question(&StateRef { intent: &intent, membership: &membership, reports: &reports, plan: &plan })
    }

    fn digest(upto: u64, beyond: u64) -> Digest {
        Digest::Writes { of: NodePrefix([7; 8]), epoch: 5, upto, beyond }
    }

    #[test]
    fn gap_is_announced_and_filled() {
        let subject = Subject::writes(&OTHER);
        let all: Vec<_> = (1..=4).map(|counter| (OTHER, counter)).collect();
        assert_eq!(with(&[], |cluster| cluster.digest(&subject)), None);
        assert_eq!(with(&all, |cluster| cluster.digest(&subject)), Some(digest(4, 0)));

        let with_gap = [(OTHER, 1), (OTHER, 3)];
        assert_eq!(with(&with_gap, |cluster| cluster.digest(&subject)), Some(digest(1, 2)));
        for (theirs, lacks) in
            [(digest(0, 0), false), (digest(1, 2), false), (digest(2, 0), true), (digest(1, 3), true)]
        {
            assert_eq!(with(&with_gap, |cluster| cluster.lacks(&theirs)), lacks, "{theirs:?}");
            assert_eq!(with(&[], |cluster| cluster.lacks(&theirs)), theirs != digest(0, 0), "{theirs:?}");
        }

        let request = with(&with_gap, |cluster| cluster.request(&subject));
        let delta =
            with(&all, |cluster| cluster.delta(&[request], BATCH_BYTES_MAX)).expect("there is something to send");
        let counters: Vec<u64> = delta.intent[0].entries.iter().map(|entry| entry.version.dot.counter).collect();
        assert_eq!((counters, delta.intent[0].after, delta.intent[0].upto), (alloc::vec![2, 3, 4], 1, 4));
    }

    #[test]
    fn digest_covers_smaller_digests() {
        assert!(digest(3, 0).covers(&digest(3, 0)));
        assert!(digest(3, 2).covers(&digest(2, 3)));
        assert!(digest(4, 0).covers(&digest(2, 2)));
        assert!(digest(u64::MAX, u64::MAX).covers(&digest(u64::MAX, 1)));

        assert!(!digest(3, 0).covers(&digest(2, 2)));
        assert!(!digest(2, 9).covers(&digest(3, 0)));
    }

    #[test]
    fn node_never_lacks_own_current_writes() {
        let writes = Digest::Writes { of: NodePrefix::of(&OWN), epoch: 1, upto: 9, beyond: 0 };
        assert!(!with(&[], |cluster| cluster.lacks(&writes)));

        let report = Digest::Report { of: NodePrefix::of(&OWN), head: Head { epoch: 9, ..Head::default() } };
        assert!(!with(&[], |cluster| cluster.lacks(&report)));

        let earlier = Digest::Writes { of: NodePrefix::of(&OWN), epoch: 0, upto: 9, beyond: 0 };
        assert!(with(&[], |cluster| cluster.lacks(&earlier)), "a node can lack its writes from a lost epoch");
    }

    #[test]
    fn shared_prefix_announces_the_minimum() {
        let subject = Subject::writes(&OTHER);
        assert_eq!(subject, Subject::writes(&SAME_PREFIX));

        let both = [(OTHER, 1), (OTHER, 2), (SAME_PREFIX, 1)];
        assert_eq!(with(&both, |cluster| cluster.digest(&subject)), Some(digest(1, 0)));
        assert!(with(&[(OTHER, 1), (OTHER, 2)], |cluster| !cluster.lacks(&digest(2, 0))));
        assert!(with(&both, |cluster| cluster.lacks(&digest(2, 0))));

        let request = Request::Writes { of: NodePrefix([7; 8]), epoch: 5, upto: 0, ahead: BTreeSet::new() };
        let delta = with(&both, |cluster| cluster.delta(&[request], BATCH_BYTES_MAX));
        assert_eq!(delta.map(|delta| delta.intent.len()), Some(2), "the response covers both nodes");
    }

    #[test]
    fn impossible_requests_get_no_response() {
        let requests = [
            Request::Writes { of: NodePrefix([7; 8]), epoch: 5, upto: u64::MAX, ahead: BTreeSet::from([0, u64::MAX]) },
            Request::Writes { of: NodePrefix([8; 8]), epoch: 5, upto: 0, ahead: BTreeSet::new() },
            Request::Report { of: NodePrefix([8; 8]), head: Head::default() },
        ];
        assert_eq!(with(&[(OTHER, 1)], |cluster| cluster.delta(&requests, BATCH_BYTES_MAX)), None);
    }
}
