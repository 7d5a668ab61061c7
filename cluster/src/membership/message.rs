//! The messages of the membership protocol, and the stateless checks that untrusted messages must pass.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::member::Member;
use crate::id::NodeId;
use crate::limits::{ENGINE_LABELS_BYTES_MAX, MESSAGE_BYTES_MAX};

/// The maximum number of updates in one message.
pub const UPDATES_MAX: usize = 16;
/// The maximum number of members in one page of a member list.
pub const LIST_MEMBERS_MAX: usize = 128;
/// The maximum length in bytes of the software version, operating system and architecture in a member's metadata.
pub const META_TEXT_BYTES_MAX: usize = 64;
/// How far a claimed incarnation may exceed the known one. This stops a peer from exhausting a member's incarnations.
pub const INCARNATION_JUMP_MAX: u64 = 1 << 32;

/// The maximum encoded size of a member: its labels, as much again for their length prefixes, and 512 other bytes.
const MEMBER_BYTES_MAX: usize = 2 * ENGINE_LABELS_BYTES_MAX + 512;
const _: () = assert!((LIST_MEMBERS_MAX + 2 * UPDATES_MAX) * MEMBER_BYTES_MAX < MESSAGE_BYTES_MAX);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipMessage {
    pub body: Body,
    /// Up to [`UPDATES_MAX`] piggybacked updates, newest first.
    pub updates: Vec<Update>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// A probe.
    Ping {
        /// The response repeats this number.
        number: u64,
    },
    /// The response to a ping.
    Ack {
        /// The number of the ping.
        number: u64,
    },
    /// Asks the receiver to ping a member that does not respond to the sender.
    PingRequest {
        /// The response repeats this number.
        number: u64,
        target: NodeId,
    },
    /// The response to a ping request. If it is missing, the connection to the helper is bad too (Lifeguard).
    PingReply {
        /// The number of the request.
        number: u64,
        /// Whether the target responded.
        reached: bool,
    },
    /// A message that only carries updates.
    Gossip,
    /// The digest of the sender's member list. If the receiver's list differs, the receiver sends that list.
    Digest {
        /// Suspects are hashed as alive.
        #[serde(with = "crate::byte_array")]
        digest: [u8; 32],
    },
    /// One page of the sender's member list, in order of id.
    List {
        /// The exclusive lower end of the ids that this page covers.
        after: Option<NodeId>,
        /// The inclusive upper end of the ids that this page covers.
        until: Option<NodeId>,
        /// Up to [`LIST_MEMBERS_MAX`] members.
        members: Vec<Member>,
        /// Whether the receiver should respond with its newer records. This is `false` in such a response.
        answer: bool,
    },
}

/// A change to a member's record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Update {
    pub member: Member,
    /// The node that observed the change. Suspicions from different accusers confirm each other.
    pub accuser: NodeId,
}

impl MembershipMessage {
    /// Returns every record in the message.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        let list: &[Member] = if let Body::List { members, .. } = &self.body { members } else { &[] };
        self.updates.iter().map(|update| &update.member).chain(list)
    }

    /// Checks the message against the limits. If this returns an error, no part of the message may be used.
    pub fn validate(&self) -> Result<(), &'static str> {
        if self.updates.len() > UPDATES_MAX {
            return Err("the membership message has too many updates");
        }

        match &self.body {
            Body::List { members, .. } if members.len() > LIST_MEMBERS_MAX => Err("the member list page is too long"),
            Body::List { after: Some(after), until: Some(until), .. } if after >= until => {
                Err("the member list page covers an empty range")
            }
            Body::Ping { .. }
            | Body::Ack { .. }
            | Body::PingRequest { .. }
            | Body::PingReply { .. }
            | Body::Gossip
            | Body::Digest { .. }
            | Body::List { .. } => Ok(()),
        }
    }
}

/// Returns `true` if a member's record is within the limits. `known_incarnation` is 0 for an unknown member.
pub(super) fn is_plausible(member: &Member, known_incarnation: u64) -> bool {
    let meta = &member.meta;
    let texts_fit = [&meta.software, &meta.os, &meta.architecture].iter().all(|text| text.len() <= META_TEXT_BYTES_MAX);
    let label_bytes: usize = meta.labels.iter().map(|(key, value)| key.len() + value.len()).sum();

    texts_fit
        && label_bytes <= ENGINE_LABELS_BYTES_MAX
        && meta.labels.len() <= ENGINE_LABELS_BYTES_MAX
        && member.incarnation <= known_incarnation.saturating_add(INCARNATION_JUMP_MAX)
        && member.incarnation < u64::MAX
}
