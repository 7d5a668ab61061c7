//! Gossip: how changes reach every node.
//!
//! Input: what this node writes, what peers send, and time. Output: changes of the planes, and in the outbox records,
//! messages and events. A change is pushed in full to a few random members ([`eager_push`]) and as a digest to
//! neighbours ([`lazy_push`]), who request what they lack ([`requests`]). What pushes miss, anti-entropy finds, in
//! [`rounds`] with one random member each. See `docs/protocol.md#gossip`.

pub mod acknowledged;
pub mod compare;
pub mod digest;
mod durability;
pub mod eager_push;
mod exchange;
pub mod lazy_push;
pub mod message;
mod push;
pub mod requests;
pub mod rounds;
pub mod write_acks;

use alloc::collections::BTreeMap;
use core::time::Duration;

use self::acknowledged::Acknowledged;
use self::eager_push::EagerPush;
use self::lazy_push::LazyPush;
use self::message::PlaneHashes;
use self::requests::Requests;
use self::rounds::{Rounds, Settling};
use self::write_acks::WriteAcks;
use crate::clock::{Instant, NEVER, Now};
use crate::config::Config;
use crate::id::NodeId;
use crate::intent::Intent;
use crate::membership::Membership;
use crate::outbox::Outbox;
use crate::plan::{self, Plan, Planes};
use crate::reports::{Head, Reports};
use crate::seed::Stream;

/// This node's part in gossip.
#[derive(Debug)]
pub(crate) struct Gossip {
    rounds: Rounds,
    eager: EagerPush,
    lazy: LazyPush,
    requests: Requests,
    copies: WriteAcks,
    acknowledged: Acknowledged,
    /// The members that this node catches up from after its start, and how often it has asked each.
    catching_up: BTreeMap<NodeId, u32>,
    /// How far the repair with each peer has come.
    repairing: BTreeMap<NodeId, message::Cursor>,
    hashed: Option<Hashed>,
    /// The digest of intent at the last summary of any peer, and since when it has been that.
    unchanged: Option<([u8; 32], Instant)>,
    /// Up to where this node's own report has been pushed.
    pushed: Head,
    /// When operators may be warned again of clocks that differ.
    warn_after: Instant,
    /// When to look for tombstones to forget.
    collect_at: Instant,
}

/// Hashes of the planes, and the changes for which they hold.
#[derive(Clone, Copy, Debug)]
struct Hashed {
    intent_changes: u64,
    report_changes: u64,
    hashes: PlaneHashes,
}

/// What gossip works on: this node's planes and outbox.
#[derive(Debug)]
pub(crate) struct Replica<'a> {
    pub(crate) own: NodeId,
    pub(crate) now: Now,
    pub(crate) config: &'a Config,
    pub(crate) intent: &'a mut Intent,
    pub(crate) membership: &'a Membership,
    pub(crate) reports: &'a mut Reports,
    pub(crate) plan: &'a Plan,
    pub(crate) outbox: &'a mut Outbox,
}

impl Replica<'_> {
    /// Returns the planes, to read.
    fn planes(&self) -> Planes<'_> {
        Planes { intent: self.intent, membership: self.membership, reports: self.reports, plan: self.plan }
    }

    /// Returns `true` if a node is a manager, as far as is known here.
    fn is_manager(&self, node: &NodeId) -> bool {
        self.membership.members().get(node).is_some_and(|member| plan::manages(self.intent, member))
    }
}

impl Gossip {
    /// Makes the gossip of a node that settles at once if it is `alone`.
    pub(crate) fn new(config: &Config, alone: bool, now: Instant, stream: impl Fn(&str) -> Stream) -> Self {
        let until = now + config.settle_timeout;
        Self {
            rounds: Rounds::new(config.sync_interval, alone, until, stream("rounds"), now),
            // The name of a stream is a part of every recorded seed: this one keeps its first name.
            eager: EagerPush::new(stream("rumours"), config.batch_bytes),
            lazy: LazyPush::new(config.lazy_push_interval, now),
            requests: Requests::default(),
            copies: WriteAcks::default(),
            acknowledged: Acknowledged::default(),
            catching_up: BTreeMap::new(),
            repairing: BTreeMap::new(),
            hashed: None,
            unchanged: None,
            pushed: Head::default(),
            warn_after: now,
            collect_at: now,
        }
    }

    /// Returns the rounds of anti-entropy, with the last state of each peer.
    pub(crate) fn rounds(&self) -> &Rounds {
        &self.rounds
    }

    /// Opens rounds with some of these members.
    pub(crate) fn ask(&mut self, members: &[NodeId]) {
        if !members.is_empty() {
            self.rounds.sync_with_some_of(members, usize::MAX);
        }
    }

    /// Returns `true` if this node has caught up, or given up waiting, and so acts.
    pub(crate) fn is_settled(&self) -> bool {
        self.rounds.settling() == Settling::Settled
    }

    /// Returns how many other nodes have this node's write with this number on disk, as far as is known here.
    pub(crate) fn copies(&self, write: u64) -> usize {
        self.copies.count(write)
    }

    /// Returns when there is something to do at the latest.
    pub(crate) fn deadline(&self, intent: &Intent) -> Instant {
        let pushes = [self.lazy.deadline(), self.requests.deadline(), self.copies.deadline()].into_iter().flatten();
        let collect = if intent.tombstone_count() > 0 { self.collect_at } else { NEVER };
        pushes.chain([self.rounds.deadline(), collect]).min().unwrap_or(NEVER)
    }
}

/// Time between two warnings of clocks that differ.
const WARNING_PAUSE: Duration = Duration::from_secs(60);
