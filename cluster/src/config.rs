//! The configuration of one core.

use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use core::time::Duration;

use crate::address::Pool;
use crate::limits::{BATCH_BYTES_MAX, TOMBSTONE_HORIZON};
use crate::membership::member::{Contacts, NodeMeta};
use crate::signer::Signer;

/// The knobs of one core. The defaults suit a LAN.
#[derive(Clone, Debug)]
pub struct Config {
    /// Fingerprint of the shoal's CA: which shoal this is.
    pub shoal: [u8; 32],
    /// Which start of this node this is. Must be durable before the core is made, so that no dot is ever used twice.
    pub epoch: u64,
    /// What other members learn of this node.
    pub meta: NodeMeta,
    /// Signs for this node, and checks what others signed.
    pub signer: Arc<dyn Signer>,
    /// Members to begin with, from admission; those in the records are added.
    pub contacts: Contacts,
    /// SWIM's timers.
    pub membership: MembershipConfig,
    /// Time between anti-entropy rounds with one random member, times the number of hundreds of members. Anti-entropy
    /// repairs what pushes have missed; shorter costs a message and its answer each. Default 2 s, chosen so that
    /// `settle_timeout` is a few seconds; `shoal-simulations dissemination` prints what it costs (383 B/s a node among
    /// 1,000). memberlist's LAN profile has 30 s, and sends everything each time.
    pub sync_interval: Duration,
    /// Time between two lazy pushes, and half as long again for each thousand of members; the first change after a
    /// pause is pushed at once. Longer gathers more digests in a message, which costs as much as six of them by
    /// itself; shorter spreads changes sooner, by as much at each of the three or so pushes between an author and the
    /// last of a thousand members. Default 100 ms.
    pub lazy_push_interval: Duration,
    /// Bytes of intent and reports in one message; a single longer entry still goes in one. Less lets other traffic
    /// through sooner on slow links, for more messages. Default and maximum [`BATCH_BYTES_MAX`].
    pub batch_bytes: usize,
    /// How long a node that knows of others waits for a first anti-entropy round before it acts on its own
    /// records. Default 4 s, which exceeds two sync intervals.
    pub settle_timeout: Duration,
    /// How long a tombstone is kept at least, and how long a member may be away and still learn of removals by
    /// tombstones alone. Longer costs memory and disk for each removal. Default 3 days.
    pub tombstone_horizon: Duration,
    /// Whether this node computes the plan and acts on it. A node that does not only replicates the planes. Default
    /// true.
    pub plans: bool,
    /// Where IPv4 addresses come from; the same on all nodes.
    pub pool: Pool,
    /// The blocks in which this host has networks of its own. The node claims another if it can. Default none.
    pub shunned_blocks: BTreeSet<u16>,
}

/// SWIM's timers; the names are those of the paper (Das et al., 2002) and of Lifeguard (Dadgar et al., 2018). The
/// defaults were found by `shoal-simulations membership`: see `docs/protocol.md#membership`.
#[derive(Clone, Debug)]
pub struct MembershipConfig {
    /// Time between two pings of one node. Two of three pings go to the neighbours on the ring of ids, so that each
    /// member is pinged by two others every three intervals; the third goes to a random member. Where there are fewer
    /// than three others, each is pinged once every three intervals. Shorter finds failures sooner, for one message
    /// and its answer each. Default 300 ms; memberlist's LAN profile has 1 s.
    pub probe_interval: Duration,
    /// Time to wait for a direct answer before others are asked to probe. Default 200 ms; memberlist's LAN profile has
    /// 500 ms, a LAN's round trip and a busy scheduler take less than 50 ms. Must be at most half of `probe_deadline`.
    pub probe_timeout: Duration,
    /// Time from a ping until the member is suspect, if nobody got an answer. Default 600 ms.
    pub probe_deadline: Duration,
    /// How many members are asked to probe for us. Default 3, memberlist's.
    pub indirect_probes: usize,
    /// How many of the members that learn of a suspicion probe the suspect themselves. It can refute sooner, and a
    /// correct suspicion is confirmed at once. Default 24.
    pub suspicion_probes: usize,
    /// How long a suspect has to refute once the suspicion is confirmed; twice as long without confirmations, and
    /// longer in large shoals. Default 3.5 s; memberlist's LAN profile has 4 s and 6 × that. Must exceed the time in
    /// which a slow node learns of the suspicion and its refutation spreads.
    pub suspicion_timeout: Duration,
    /// By what factor a member has longer to refute that answered or refuted late within the last ten minutes: it is
    /// slow, not down. To answer a probe it has the square of that. Default 4.
    pub slow_factor: u32,
    /// How long a suspect has to refute when the transport has evidence too: its connection was reset or a redial
    /// refused. Default 500 ms.
    pub suspicion_timeout_evidence: Duration,
    /// Time between attempts to reach a member that is down; they never end. Shorter finds a node sooner that came
    /// back unnoticed, for one message each. Default 5 s, chosen, not measured; Serf has 30 s, and gives up after a
    /// day.
    pub redial_interval: Duration,
    /// Time between attempts to join while nobody has answered. Default 1 s, chosen, not measured: it passes only
    /// while a node is alone, and costs a message to three members that it knows.
    pub join_interval: Duration,
    /// Time between comparisons of the member list with a random member, more in large shoals. Shorter repairs lost
    /// updates of members sooner. Default 5 s, chosen: `shoal-simulations membership --nodes 100` prints what an idle
    /// node sends, this included. memberlist's LAN profile has 30 s, and sends the whole list each time.
    pub list_interval: Duration,
}

impl Default for MembershipConfig {
    fn default() -> Self {
        Self {
            probe_interval: Duration::from_millis(300),
            probe_timeout: Duration::from_millis(200),
            probe_deadline: Duration::from_millis(600),
            indirect_probes: 3,
            suspicion_probes: 24,
            suspicion_timeout: Duration::from_millis(3_500),
            slow_factor: 4,
            suspicion_timeout_evidence: Duration::from_millis(500),
            redial_interval: Duration::from_secs(5),
            join_interval: Duration::from_secs(1),
            list_interval: Duration::from_secs(5),
        }
    }
}

impl Config {
    /// Returns the default knobs for this node of this shoal.
    pub fn new(shoal: [u8; 32], epoch: u64, meta: NodeMeta, contacts: Contacts, signer: Arc<dyn Signer>) -> Self {
        Self {
            shoal,
            epoch,
            meta,
            signer,
            contacts,
            membership: MembershipConfig::default(),
            sync_interval: Duration::from_secs(2),
            lazy_push_interval: Duration::from_millis(100),
            batch_bytes: BATCH_BYTES_MAX,
            settle_timeout: Duration::from_secs(4),
            tombstone_horizon: TOMBSTONE_HORIZON,
            plans: true,
            pool: Pool::default(),
            shunned_blocks: BTreeSet::new(),
        }
    }
}
