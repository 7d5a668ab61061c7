//! Spreads changes of intent and reports to every node.
//!
//! A change is pushed in full to a few random members ([`eager_push`]). It is also announced as a digest to this
//! node's neighbours ([`lazy_push`]), which request the change if they lack it ([`requests`]). Anti-entropy finds the
//! changes that the pushes have missed, in [`rounds`] with one random member each. See
//! `docs/internals/replication.md#gossip`.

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
mod sources;
pub mod write_acks;

use alloc::collections::BTreeMap;
use core::time::Duration;

use self::acknowledged::Acknowledged;
use self::eager_push::EagerPush;
use self::lazy_push::LazyPush;
use self::message::StateHashes;
use self::requests::Requests;
use self::rounds::{Rounds, Settling};
use self::write_acks::WriteAcks;
use crate::clock::{Instant, NEVER, Now};
use crate::config::Config;
use crate::id::NodeId;
use crate::intent::range::Range;
use crate::intent::{Entry, Intent};
use crate::membership::Membership;
use crate::outbox::Outbox;
use crate::plan::{self, Plan, StateRef};
use crate::reports::item::Item;
use crate::reports::{Head, ReportRange, Reports};
use crate::seed::Stream;

/// The gossip state of this node.
#[derive(Clone, Debug)]
pub(crate) struct Gossip {
    rounds: Rounds,
    eager: EagerPush,
    lazy: LazyPush,
    requests: Requests,
    write_acks: WriteAcks,
    /// Whether new writes must not be pushed eagerly. See [`Self::set_ordered`].
    is_ordered: bool,
    /// The counter of the last such write.
    last_ordered: u64,
    /// Whether a delta has brought new data since the last anti-entropy response.
    learned_from_delta: bool,
    acknowledged: Acknowledged,
    /// The members from which this node catches up after starting, with the number of rounds repeated with each.
    catching_up: BTreeMap<NodeId, u32>,
    /// The peer with which the round is repeated as soon as the member list has arrived.
    repeat_after_join: Option<NodeId>,
    /// The position of the running repair with each peer.
    repairing: BTreeMap<NodeId, message::Cursor>,
    hashed: Option<Hashed>,
    /// This node's intent digest when the last summary arrived, and the time since which the digest has been
    /// unchanged.
    unchanged: Option<([u8; 32], Instant)>,
    /// The part of this node's own report that has been pushed.
    pushed: Head,
    /// The earliest time for the next warning about clock skew.
    warn_after: Instant,
    /// The time of the next tombstone collection.
    collect_at: Instant,
}

/// Cached hashes of the replicated state, with the change counters for which they are valid.
#[derive(Clone, Copy, Debug)]
struct Hashed {
    intent_changes: u64,
    report_changes: u64,
    hashes: StateHashes,
}

/// The replicated state and the outbox, borrowed for one gossip operation.
#[derive(Debug)]
pub(crate) struct Replica<'a> {
    pub(crate) own: NodeId,
    pub(crate) now: Now,
    /// Whether the wall clock has not jumped, and agrees with the other nodes.
    pub(crate) trusts_clock: bool,
    pub(crate) config: &'a Config,
    pub(crate) intent: &'a mut Intent,
    pub(crate) membership: &'a Membership,
    pub(crate) reports: &'a mut Reports,
    pub(crate) plan: &'a Plan,
    pub(crate) outbox: &'a mut Outbox,
}

impl Replica<'_> {
    fn state(&self) -> StateRef<'_> {
        StateRef { intent: self.intent, membership: self.membership, reports: self.reports, plan: self.plan }
    }

    fn is_manager(&self, node: &NodeId) -> bool {
        self.membership.members().get(node).is_some_and(|member| plan::manages(self.intent, member))
    }
}

impl Gossip {
    /// Creates the gossip state. A node that is `alone` has nothing to catch up on and settles immediately.
    pub(crate) fn new(config: &Config, alone: bool, now: Instant, stream: impl Fn(&str) -> Stream) -> Self {
        let until = now + config.settle_timeout;
        Self {
            rounds: Rounds::new(config.sync_interval, alone, until, stream("rounds"), now),
            // Recorded simulation seeds depend on the names of the streams, so this name cannot change.
            eager: EagerPush::new(stream("rumours"), config.batch_bytes),
            lazy: LazyPush::new(config.lazy_push_interval, now),
            requests: Requests::default(),
            write_acks: WriteAcks::default(),
            is_ordered: false,
            last_ordered: 0,
            learned_from_delta: false,
            acknowledged: Acknowledged::default(),
            catching_up: BTreeMap::new(),
            repeat_after_join: None,
            repairing: BTreeMap::new(),
            hashed: None,
            unchanged: None,
            pushed: Head::default(),
            warn_after: now,
            collect_at: now,
        }
    }

    /// Returns the anti-entropy state, which includes the last summary of each peer.
    pub(crate) fn rounds(&self) -> &Rounds {
        &self.rounds
    }

    /// Starts anti-entropy rounds with these members, or with a random subset if there are many.
    pub(crate) fn ask(&mut self, members: &[NodeId]) {
        if !members.is_empty() {
            self.rounds.sync_with_some_of(members, usize::MAX);
        }
    }

    /// Returns `true` if this node has caught up or has stopped waiting, and therefore acts on the plan.
    pub(crate) fn is_settled(&self) -> bool {
        self.rounds.settling() == Settling::Settled
    }

    /// Returns how many other nodes are known to have stored one of this node's writes on disk.
    pub(crate) fn copies(&self, write: u64) -> usize {
        self.write_acks.count(write)
    }

    /// Returns the next time at which gossip has work to do.
    pub(crate) fn deadline(&self, intent: &Intent) -> Instant {
        let pushes = [self.lazy.deadline(), self.requests.deadline(), self.write_acks.deadline()].into_iter().flatten();
        let collect = if intent.tombstone_count() > 0 { self.collect_at } else { NEVER };
        pushes.chain([self.rounds.deadline(), collect]).min().unwrap_or(NEVER)
    }
}

/// The minimum time between two warnings about clock skew.
const SKEW_WARNING_INTERVAL: Duration = Duration::from_mins(1);

/// An upper estimate of the bytes that a range of writes needs in a message, excluding its entries.
const WRITE_RANGE_BYTES: usize = 64;

/// An upper estimate of the bytes that a range of a report needs in a message, excluding its items.
const REPORT_RANGE_BYTES: usize = 96;

/// Estimates the size of a range of writes in a message.
fn write_range_weight(range: &Range) -> usize {
    WRITE_RANGE_BYTES + range.entries.iter().map(Entry::weight).sum::<usize>()
}

/// Estimates the size of a range of a report in a message.
fn report_range_weight(range: &ReportRange) -> usize {
    REPORT_RANGE_BYTES + range.items.iter().map(Item::weight).sum::<usize>()
}
