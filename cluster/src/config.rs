//! The configuration of one node's core.

use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use core::time::Duration;

use crate::address::Pool;
use crate::limits::{BATCH_BYTES_MAX, TOMBSTONE_HORIZON};
use crate::membership::member::{Contacts, NodeMeta};
use crate::record::DamagedLog;
use crate::signer::Signer;

/// The configuration of a [`crate::Cluster`]. The defaults suit a LAN.
#[derive(Clone, Debug)]
pub struct Config {
    /// The fingerprint of the cluster's CA, which identifies the cluster.
    pub shoal: [u8; 32],
    /// The number of this start of the node. It must be persisted before the core is created, so that no dot is
    /// reused.
    pub epoch: u64,
    /// The metadata that this node announces to other members.
    pub meta: NodeMeta,
    pub signer: Arc<dyn Signer>,
    /// The members learned during admission. The members in the records are contacted too.
    pub contacts: Contacts,
    pub membership: MembershipConfig,
    /// The time between anti-entropy rounds, which repair the changes that pushes have missed.
    ///
    /// The interval is multiplied by the number of hundreds of members. Each round costs one message and its response.
    /// The default is 2 s, so that `settle_timeout` can be a few seconds. `shoal-simulations dissemination` prints the
    /// cost (383 B/s per node with 1,000 nodes). memberlist's LAN profile uses 30 s and sends the whole state each
    /// time.
    pub sync_interval: Duration,
    /// The time between two lazy pushes. It grows by half for each 1,000 members, and the first change after a pause
    /// is pushed immediately.
    ///
    /// A longer interval batches more digests into one message, whose overhead equals six digests. A shorter interval
    /// spreads changes faster: a change needs about three pushes to reach the last of 1,000 members. The default is
    /// 100 ms.
    pub lazy_push_interval: Duration,
    /// The size of the entries and reports in one message, in bytes. A larger entry is still sent, in a message of its
    /// own.
    ///
    /// A smaller value needs more messages but delays other traffic less on slow links. The default and the maximum
    /// are [`BATCH_BYTES_MAX`].
    pub batch_bytes: usize,
    /// How long a starting node waits for a first anti-entropy round before it acts on its own records.
    ///
    /// This applies only if the node knows other members. The default is 4 s, which is two sync intervals.
    pub settle_timeout: Duration,
    /// The minimum time for which a tombstone is kept.
    ///
    /// A member that is down for longer needs a repair to learn of removals. A longer horizon costs memory and disk
    /// space for each removal. The default is 3 days.
    pub tombstone_horizon: Duration,
    /// How long this node must have been active and connected before running tasks are moved to it.
    ///
    /// A longer delay protects against nodes that fail again soon, but leaves a new node idle for longer. The default
    /// is 30 s.
    pub rebalance_delay: Duration,
    /// Whether this node computes the plan and acts on it. Otherwise it only replicates state. The default is `true`.
    pub plans: bool,
    /// Whether the variables and commands in new specs are encrypted. The default is `true`. The simulator turns it
    /// off, because its checkers read variables from the intent of any node.
    pub encrypts_values: bool,
    /// The network from which IPv4 addresses are allocated. It must be the same on all nodes.
    pub pool: Pool,
    /// The blocks that overlap this host's own networks. The node claims another block if it can. The default is none.
    pub avoided_blocks: BTreeSet<u16>,
    /// The remains of a damaged log. The caller passes them at every start until the node has recovered.
    pub damaged_log: Option<DamagedLog>,
}

/// The timers of the membership protocol, named as in SWIM (Das et al., 2002) and Lifeguard (Dadgar et al., 2018).
///
/// The defaults were tuned with `shoal-simulations membership`. See `docs/internals/membership.md`.
#[derive(Clone, Debug)]
pub struct MembershipConfig {
    /// The time between two pings from this node.
    ///
    /// Two of three pings go to the neighbours on the ring of ids, and the third goes to a random member. Each member
    /// is therefore pinged by two others every three intervals. With fewer than three other members, each is pinged
    /// once every three intervals.
    ///
    /// A shorter interval detects failures sooner. Each ping costs one message and its response. The default is 300
    /// ms, and memberlist's LAN profile uses 1 s.
    pub probe_interval: Duration,
    /// The time to wait for a direct response before asking other members to probe.
    ///
    /// It must be at most half of `probe_deadline`. The default is 200 ms, and memberlist's LAN profile uses 500 ms. A
    /// round trip on a LAN takes less than 50 ms, even on a busy host.
    pub probe_timeout: Duration,
    /// The time after a ping at which the target becomes a suspect if no member has reached it. The default is 600 ms.
    pub probe_deadline: Duration,
    /// The number of members that are asked to probe on this node's behalf. The default is 3, as in memberlist.
    pub indirect_probes: usize,
    /// The number of members that probe a suspect themselves when they learn of the suspicion.
    ///
    /// These probes let the suspect refute sooner, and they confirm a correct suspicion immediately. The default is
    /// 24.
    pub suspicion_probes: usize,
    /// The time that a suspect has to refute a confirmed suspicion. It is doubled without confirmations and grows with
    /// the cluster size.
    ///
    /// It must be long enough for a slow node to learn of the suspicion and for its refutation to spread. The default
    /// is 3.5 s. memberlist's LAN profile uses 4 s, and six times that without confirmations.
    pub suspicion_timeout: Duration,
    /// The factor by which a slow member gets more time to refute. Its probe deadline grows by the square of the
    /// factor.
    ///
    /// A member is slow if it has responded or refuted late in the last ten minutes. The default is 4.
    pub slow_factor: u32,
    /// The time that a suspect has to refute if a connection to it was also reset or refused. The default is 500 ms.
    pub suspicion_timeout_evidence: Duration,
    /// The time that a suspect has to refute a confirmed suspicion while its host is silent. It grows with the cluster
    /// size like `suspicion_timeout`.
    ///
    /// Together with `probe_deadline`, it is about the longest network outage that takes no node down. The default is
    /// 1 s.
    pub suspicion_timeout_silent: Duration,
    /// The time between attempts to reach a member that is down. The attempts never stop.
    ///
    /// A shorter interval finds a returned node sooner, at the cost of more messages. The default of 5 s is not based
    /// on measurements. Serf uses 30 s and gives up after a day.
    pub redial_interval: Duration,
    /// The time between attempts to join while no member has responded.
    ///
    /// Each attempt sends a message to three known members, and attempts are made only while the node is alone. The
    /// default of 1 s is not based on measurements.
    pub join_interval: Duration,
    /// The time between comparisons of the member list with a random member. It grows with the cluster size.
    ///
    /// A shorter interval repairs lost updates sooner. The default is 5 s. `shoal-simulations membership --nodes 100`
    /// prints the traffic of an idle node, including these comparisons. memberlist's LAN profile uses 30 s and sends
    /// the whole list each time.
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
            suspicion_timeout_silent: Duration::from_secs(1),
            redial_interval: Duration::from_secs(5),
            join_interval: Duration::from_secs(1),
            list_interval: Duration::from_secs(5),
        }
    }
}

impl Config {
    /// Creates a configuration with the default settings.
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
            rebalance_delay: Duration::from_secs(30),
            plans: true,
            encrypts_values: true,
            pool: Pool::default(),
            avoided_blocks: BTreeSet::new(),
            damaged_log: None,
        }
    }
}
