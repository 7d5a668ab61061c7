//! The messages that nodes exchange, and their kind numbers on the wire.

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

/// The kind of the empty message with which a daemon says that its disk hangs. It bypasses the core, which may be
/// waiting for that disk.
pub const DISK_STALLED: u16 = 14;

#[derive(Clone, Debug)]
pub enum Message {
    /// Kind 1. A message of the membership protocol.
    Membership(MembershipMessage),
    /// Kind 2. Starts or ends an anti-entropy round.
    Summary(Summary),
    /// Kind 3. Lists what the sender has, so that the receiver can send the rest.
    Known(Known),
    /// Kind 4. The response to [`Self::Known`].
    Ranges(Ranges),
    /// Kind 5. An eager push of new entries and reports.
    Push(Push),
    /// Kind 6. Requests all entries, because both nodes know the same writes but their intent differs.
    RepairAsk(RepairAsk),
    /// Kind 7. The response to [`Self::RepairAsk`].
    Repair(Repair),
    /// Kind 8. Acknowledges the receiver's writes that the sender has stored on disk.
    Stored(ActorKnown),
    /// Kind 9. Lists removed writes whose tombstones have been collected.
    Gone(Gone),
    /// Kind 10. The receiver responds with [`Self::Known`] for the buckets whose hashes differ.
    BucketHashes(BucketHashes),
    /// Kind 11. A lazy push, which announces new entries and reports as digests.
    IHave(Vec<Digest>),
    /// Kind 12. Requests changes that [`Self::IHave`] has announced.
    IWant(Vec<Request>),
    /// Kind 13. The response to [`Self::IWant`].
    Delta(Delta),
}

/// Hashes of a node's state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateHashes {
    /// The hash of the contents of intent.
    #[serde(with = "crate::byte_array")]
    pub intent: [u8; 32],
    /// The hash of the plan.
    #[serde(with = "crate::byte_array")]
    pub plan: [u8; 32],
    /// The hash of the version vector and the report heads.
    #[serde(with = "crate::byte_array")]
    pub known: [u8; 32],
    /// The hash of the version vector alone.
    #[serde(with = "crate::byte_array")]
    pub writes: [u8; 32],
}

/// Starts an anti-entropy round, or ends it if both nodes have the same state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    pub hashes: StateHashes,
    /// Whether the sender expects a response.
    pub asks: bool,
}

/// An inclusive range of node ids. Spans let a node list its state in several messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    pub first: NodeId,
    pub last: NodeId,
}

/// A selection from the equally sized buckets into which node ids are divided. An empty selection means all buckets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Buckets {
    /// The total number of buckets, which is a power of two up to [`BUCKETS_MAX`].
    pub of: u16,
    /// The numbers of the selected buckets, in ascending order.
    pub numbers: Vec<u16>,
}

/// A node's version vector and report heads, as one hash per bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketHashes {
    /// The number of hashes is a power of two up to [`BUCKETS_MAX`].
    pub hashes: Vec<u32>,
}

/// The maximum number of buckets into which node ids are divided.
pub const BUCKETS_MAX: usize = 1_024;

/// The sender's complete version vector and report heads for the nodes that are in both `span` and `buckets`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Known {
    /// The hashes of the sender's whole state.
    pub hashes: StateHashes,
    pub span: Span,
    pub buckets: Buckets,
    /// Whether the receiver should respond with its own `Known` if it lacks something.
    pub asks: bool,
    pub actors: Vec<ActorKnown>,
    pub reports: Vec<(NodeId, Head)>,
}

/// The writes of one actor that a node has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActorKnown {
    pub actor: Actor,
    /// The node has all writes up to this counter.
    pub upto: u64,
    /// The writes that the node has beyond a gap.
    pub ahead: BTreeSet<u64>,
}

/// The data that the receiver lacked according to its [`Known`]. `span` and `buckets` are copied from that message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ranges {
    pub span: Span,
    pub buckets: Buckets,
    pub intent: Vec<Range>,
    pub reports: Vec<ReportRange>,
    /// Whether more data is available. If so, the receiver should send its [`Known`] again.
    pub more: bool,
}

/// Changes that the sender has just written or received.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Push {
    /// The remaining hop limit.
    pub hops: u8,
    pub entries: Vec<Entry>,
    pub reports: Vec<ReportRange>,
}

/// The changes that the receiver has requested.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delta {
    pub intent: Vec<Range>,
    pub reports: Vec<ReportRange>,
}

/// Requests all entries, starting at a cursor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairAsk {
    /// `None` starts at the first entry.
    pub from: Option<Cursor>,
}

/// One page of entries, in order of key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repair {
    pub entries: Vec<Entry>,
    /// The start of the next page, if there is one.
    pub next: Option<Cursor>,
}

/// The response to a repair that would restore removed entries. This happens when the receiver was down for longer
/// than tombstones are kept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gone {
    /// The removed writes, with the keys of their registers.
    pub writes: Vec<(Key, Dot)>,
}

/// A position in the list of all entries.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cursor {
    /// The key of the next entry.
    pub key: Key,
    /// The number of versions of that key to skip.
    pub versions: u16,
}

impl Message {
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

    /// Decodes a message. Returns `None` for a kind that only newer releases know.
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
    pub const ALL: Self = Self { first: NodeId([0; 32]), last: NodeId([0xff; 32]) };

    pub fn only(node: NodeId) -> Self {
        Self { first: node, last: node }
    }

    pub fn contains(&self, node: &NodeId) -> bool {
        self.first <= *node && *node <= self.last
    }
}

impl Buckets {
    /// Returns the number of the bucket that contains a node, if there are `of` buckets.
    pub fn number(of: u16, node: &NodeId) -> u16 {
        let high = u32::from(u16::from_be_bytes([node.0[0], node.0[1]]));
        u16::try_from((high * u32::from(of)) >> 16).unwrap_or(u16::MAX)
    }

    /// Returns `true` if the selection covers all nodes.
    pub fn is_all(&self) -> bool {
        self.numbers.is_empty()
    }

    /// Returns the parts of `span` that these buckets cover, in order.
    pub fn spans(&self, span: Span) -> impl Iterator<Item = Span> {
        let all = self.is_all().then_some(Span::ALL).into_iter();
        // A peer may send the numbers in any order and with duplicates.
        let numbers: BTreeSet<u16> = self.numbers.iter().copied().collect();
        let buckets = all.chain(numbers.into_iter().filter_map(|number| self.span(number)));

        let clamp = move |bucket: Span| Span { first: bucket.first.max(span.first), last: bucket.last.min(span.last) };
        buckets.map(clamp).filter(|bucket| bucket.first <= bucket.last)
    }

    /// Returns the span of the ids in one bucket, or `None` if the bucket is empty or does not exist.
    fn span(&self, number: u16) -> Option<Span> {
        if number >= self.of {
            return None;
        }

        let start_of = |number: u32| (number << 16).div_ceil(u32::from(self.of));
        let first = start_of(u32::from(number));
        let next = start_of(u32::from(number) + 1);

        let id = |high: u32, fill: u8| {
            let mut id = [fill; 32];
            id[..2].copy_from_slice(&(high as u16).to_be_bytes());
            NodeId(id)
        };
        (next > first).then(|| Span { first: id(first, 0), last: id(next - 1, 0xff) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_match_their_buckets() {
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
                let selected = buckets.is_all() || of > 0 && buckets.numbers.contains(&Buckets::number(of, id));
                let found = spans.iter().filter(|span| span.contains(id)).count();
                assert_eq!(found, usize::from(selected && half.contains(id)), "{buckets:?} {id}");
            }
        }
    }
}
