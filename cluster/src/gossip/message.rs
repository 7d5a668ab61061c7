//! Messages: what nodes send each other, and their kinds on the wire.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::digest::{Digest, Request};
use crate::crdt::{Actor, Dot};
use crate::id::NodeId;
use crate::intent::Entry;
use crate::intent::key::Key;
use crate::intent::range::Range;
use crate::limits::MESSAGE_BYTES_MAX;
use crate::membership::MembershipMessage;
use crate::reports::{Head, ReportRange};
use crate::wire::{self, WireError};

/// All that one node says to another.
#[derive(Clone, Debug)]
pub enum Message {
    /// SWIM's own; kind 1.
    Membership(MembershipMessage),
    /// Opens or closes a round: hashes of what the sender has; kind 2.
    Summary(Summary),
    /// All that the sender knows, so that the receiver sends the rest; kind 3.
    Known(Known),
    /// What the receiver lacks; kind 4.
    Ranges(Ranges),
    /// New entries and reports in full: eager push; kind 5.
    Push(Push),
    /// A request of all entries, from a node that knows the same writes and yet differs; kind 6.
    RepairAsk(RepairAsk),
    /// The answer to [`Self::RepairAsk`]; kind 7.
    Repair(Repair),
    /// Which of the receiver's writes the sender has on disk; kind 8.
    Stored(ActorKnown),
    /// Writes that were removed and whose tombstones are forgotten; kind 9.
    Gone(Gone),
    /// A hash per bucket: the answer has what the receiver knows where they differ; kind 10.
    BucketHashes(BucketHashes),
    /// Digests of new entries and reports: lazy push; kind 11.
    IHave(Vec<Digest>),
    /// Requests of what the sender lacks, after [`Self::IHave`]; kind 12.
    IWant(Vec<Request>),
    /// The answer to [`Self::IWant`]; kind 13.
    Delta(Delta),
}

/// Hashes of what a node has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlaneHashes {
    /// Hash of its intent plane.
    #[serde(with = "crate::bytes::array")]
    pub intent: [u8; 32],
    /// Hash of its plan.
    #[serde(with = "crate::bytes::array")]
    pub plan: [u8; 32],
    /// Hash of which intent writes and which reports it knows.
    #[serde(with = "crate::bytes::array")]
    pub known: [u8; 32],
    /// Hash of which intent writes it knows.
    #[serde(with = "crate::bytes::array")]
    pub writes: [u8; 32],
}

/// Opens a round of anti-entropy, or closes it when both have the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// What the sender has.
    pub hashes: PlaneHashes,
    /// Whether the sender waits for an answer.
    pub asks: bool,
}

/// A span of node ids, both ends included: what a node knows may take several messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// The first id.
    pub first: NodeId,
    /// The last id.
    pub last: NodeId,
}

/// Some of the equal buckets into which the space of ids is divided; all of them if none is named.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Buckets {
    /// How many buckets there are: a power of two of at most [`BUCKETS_MAX`].
    pub of: u16,
    /// The numbers of those meant, ascending.
    pub numbers: Vec<u16>,
}

/// What a node knows, as a hash per bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketHashes {
    /// A hash of what is known of the nodes in each bucket; as many as a power of two of at most [`BUCKETS_MAX`].
    pub hashes: Vec<u32>,
}

/// Buckets in which the space of ids is divided, at most.
pub const BUCKETS_MAX: usize = 1_024;

/// What a node knows of the writes and reports of the nodes in a span, complete.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Known {
    /// What the sender has in all.
    pub hashes: PlaneHashes,
    /// The nodes that this is about,
    pub span: Span,
    /// as far as they are in one of these buckets.
    pub buckets: Buckets,
    /// Whether the receiver, if it lacks something, should send what it knows.
    pub asks: bool,
    /// The known writes of each actor.
    pub actors: Vec<ActorKnown>,
    /// How far the report of each node is known.
    pub reports: Vec<(NodeId, Head)>,
}

/// Which writes of one actor a node knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActorKnown {
    /// The author of the writes.
    pub actor: Actor,
    /// The last write up to which all are known.
    pub upto: u64,
    /// The known writes beyond a hole.
    pub ahead: BTreeSet<u64>,
}

/// What the receiver lacked, by its [`Known`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ranges {
    /// The nodes that this is about,
    pub span: Span,
    /// as far as they are in one of these buckets.
    pub buckets: Buckets,
    /// Writes.
    pub intent: Vec<Range>,
    /// Reports.
    pub reports: Vec<ReportRange>,
    /// Whether there is more: the receiver should send what it knows again.
    pub more: bool,
}

/// What is new at the sender.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Push {
    /// How often it may be forwarded.
    pub hops: u8,
    /// Writes.
    pub entries: Vec<Entry>,
    /// Reports.
    pub reports: Vec<ReportRange>,
}

/// What the receiver has requested.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delta {
    /// Writes.
    pub intent: Vec<Range>,
    /// Reports.
    pub reports: Vec<ReportRange>,
}

/// Requests every entry from a cursor on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairAsk {
    /// The cursor; from the first entry if absent.
    pub from: Option<Cursor>,
}

/// Some entries in order of key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repair {
    /// The entries.
    pub entries: Vec<Entry>,
    /// Where to continue, if there are more.
    pub next: Option<Cursor>,
}

/// The answer to a repair that would bring back what was removed: the receiver was away for longer than tombstones are
/// kept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gone {
    /// The removed writes, with the keys of their registers.
    pub writes: Vec<(Key, Dot)>,
}

/// A place among all entries.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cursor {
    /// The key of the next entry.
    pub key: Key,
    /// How many versions of it come before.
    pub versions: u16,
}

impl Message {
    /// Returns the bytes to send.
    pub fn encode(&self) -> Vec<u8> {
        let message = match self {
            Self::Membership(body) => wire::encode_envelope(1, body),
            Self::Summary(body) => wire::encode_envelope(2, body),
            Self::Known(body) => wire::encode_envelope(3, body),
            Self::Ranges(body) => wire::encode_envelope(4, body),
            Self::Push(body) => wire::encode_envelope(5, body),
            Self::RepairAsk(body) => wire::encode_envelope(6, body),
            Self::Repair(body) => wire::encode_envelope(7, body),
            Self::Stored(body) => wire::encode_envelope(8, body),
            Self::Gone(body) => wire::encode_envelope(9, body),
            Self::BucketHashes(body) => wire::encode_envelope(10, body),
            Self::IHave(body) => wire::encode_envelope(11, body),
            Self::IWant(body) => wire::encode_envelope(12, body),
            Self::Delta(body) => wire::encode_envelope(13, body),
        };
        debug_assert!(message.len() <= MESSAGE_BYTES_MAX, "a message of {} bytes", message.len());
        message
    }

    /// Decodes received bytes; none if they are of a kind that only newer nodes know.
    pub fn decode(bytes: &[u8]) -> Result<Option<Self>, WireError> {
        let envelope = wire::open_envelope(bytes, MESSAGE_BYTES_MAX)?;
        Ok(Some(match envelope.kind {
            1 => Self::Membership(envelope.read()?),
            2 => Self::Summary(envelope.read()?),
            3 => Self::Known(envelope.read()?),
            4 => Self::Ranges(envelope.read()?),
            5 => Self::Push(envelope.read()?),
            6 => Self::RepairAsk(envelope.read()?),
            7 => Self::Repair(envelope.read()?),
            8 => Self::Stored(envelope.read()?),
            9 => Self::Gone(envelope.read()?),
            10 => Self::BucketHashes(envelope.read()?),
            11 => Self::IHave(envelope.read()?),
            12 => Self::IWant(envelope.read()?),
            13 => Self::Delta(envelope.read()?),
            _ => return Ok(None),
        }))
    }
}

impl Span {
    /// All nodes.
    pub const ALL: Self = Self { first: NodeId([0; 32]), last: NodeId([0xff; 32]) };

    /// Returns the span of one node.
    pub fn only(node: NodeId) -> Self {
        Self { first: node, last: node }
    }

    /// Returns `true` if the node is in it.
    pub fn contains(&self, node: &NodeId) -> bool {
        self.first <= *node && *node <= self.last
    }
}

impl Buckets {
    /// Returns the number of the bucket that a node is in.
    pub fn number(of: u16, node: &NodeId) -> u16 {
        let high = u32::from(u16::from_be_bytes([node.0[0], node.0[1]]));
        u16::try_from((high * u32::from(of)) >> 16).unwrap_or(u16::MAX)
    }

    /// Returns `true` if this means all nodes.
    pub fn is_all(&self) -> bool {
        self.numbers.is_empty()
    }

    /// Returns the parts of `span` that these buckets cover, in order.
    pub fn spans(&self, span: Span) -> impl Iterator<Item = Span> {
        let all = self.is_all().then_some(Span::ALL).into_iter();
        // Peers may send them in any order, and several times.
        let numbers: BTreeSet<u16> = self.numbers.iter().copied().collect();
        let buckets = all.chain(numbers.into_iter().filter_map(|number| self.span(number)));
        let cut = move |bucket: Span| Span { first: bucket.first.max(span.first), last: bucket.last.min(span.last) };
        buckets.map(cut).filter(|bucket| bucket.first <= bucket.last)
    }

    /// Returns the span of one bucket: the ids whose first bytes have that [number](Self::number).
    fn span(&self, number: u16) -> Option<Span> {
        let (number, of) = (u32::from(number), u32::from(self.of));
        let begins = |number: u32| (number << 16).div_ceil(of);
        let id = |high: u32, others: u8| {
            let mut id = [others; 32];
            id[..2].copy_from_slice(&(high as u16).to_be_bytes());
            NodeId(id)
        };
        let (first, next) = (number < of).then(|| (begins(number), begins(number + 1)))?;
        (next > first).then(|| Span { first: id(first, 0), last: id(next - 1, 0xff) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_have_the_nodes_of_their_buckets_and_no_others() {
        let ids = (0..=u16::MAX).step_by(7).map(|high| {
            let mut id = [high as u8; 32];
            id[..2].copy_from_slice(&high.to_be_bytes());
            NodeId(id)
        });
        let ids: Vec<NodeId> = ids.collect();
        let half = Span { first: ids[0], last: ids[ids.len() / 2] };
        for (of, numbers) in [(1, &[0][..]), (64, &[63, 0, 7, 7, 31]), (1_000, &[999, 1_000, 3]), (0, &[0]), (0, &[])] {
            let buckets = Buckets { of, numbers: numbers.to_vec() };
            let spans: Vec<Span> = buckets.spans(half).collect();
            for id in &ids {
                let told = buckets.is_all() || of > 0 && buckets.numbers.contains(&Buckets::number(of, id));
                let found = spans.iter().filter(|span| span.contains(id)).count();
                assert_eq!(found, usize::from(told && half.contains(id)), "{buckets:?} {id}");
            }
        }
    }
}
