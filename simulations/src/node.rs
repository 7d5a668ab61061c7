//! One simulated machine, with a real core and a simulated disk, container runtime and clock.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use shoal_cluster::address::Pool;
use shoal_cluster::config::Config;
use shoal_cluster::membership::member::{Contacts, NodeMeta, Role};
use shoal_cluster::name::Name;
use shoal_cluster::plan::placement::NodeInput;
use shoal_cluster::seed::Stream;
use shoal_cluster::signer::HashSigner;
use shoal_cluster::{Cluster, NodeId, Now, RestoreError, hash};

use crate::clock::Clock;
use crate::containers::Containers;
use crate::daemon::Daemon;
use crate::disk::Disk;
use crate::files::Files;
use crate::options::{Fault, Options};
use crate::released;
use crate::signer::NodeSigner;
use crate::world::PathChecks;

/// Shorter than the default, so that rebalancing also happens between the faults of a run.
const REBALANCE_DELAY: Duration = Duration::from_secs(4);

/// The fingerprint of the simulated cluster's CA.
pub(crate) const SHOAL: [u8; 32] = [7; 32];

/// How many machines prefer the same IPv4 block as the first machine, when that option is on.
const BLOCK_COLLISIONS_MAX: usize = 11;

/// The distance between a machine's successive addresses. It exceeds the number of machines.
const ADDRESSES_EACH: u32 = 0x1000;

#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) id: NodeId,
    /// The daemon, while it runs.
    pub(crate) daemon: Option<Daemon>,
    /// Whether the node runs a released core from its next start on.
    pub(crate) is_released: bool,
    /// Whether the machine has ever refused to start a container.
    pub(crate) has_refused: bool,
    /// A current core restored from a released core's records, so that the workload can read the node's state.
    read: Option<Cluster>,
    pub(crate) disk: Disk,
    pub(crate) containers: Containers,
    pub(crate) files: Files,
    pub(crate) path_checks: PathChecks,
    pub(crate) clock: Clock,
    /// A scheduled crash: the number of actions until it happens, and whether it is a power loss.
    pub(crate) crash_in: Option<(u64, bool)>,
    /// Changes with every start and stop, so that events for an earlier daemon are dropped.
    pub(crate) run: u64,
    /// The time for which the next timeout is queued.
    pub(crate) timer_us: Option<u64>,
    /// Whether the machine has lost power since its daemon last started.
    pub(crate) lost_power: bool,
    /// Whether an orderly shutdown is in progress.
    pub(crate) is_shutting_down: bool,
    /// Whether the machine stays off, even if a restart is queued.
    pub(crate) unplugged: bool,
    /// The node on which an operator removed this node, and when. The machine rejoins through that node.
    pub(crate) removed_at: Option<(usize, u64)>,
    /// Whether the machine was unplugged before, and must pull its images again.
    pub(crate) has_returned: bool,
    pub(crate) paused_until_us: u64,
    /// Until when the node is slow, and its maximum extra delay, both in microseconds.
    pub(crate) slow: (u64, u64),
    /// Until when the node fails to start containers.
    pub(crate) refuses_until_us: u64,
    /// When the daemon last started.
    pub(crate) started_us: u64,
    /// The core's epoch since that start.
    pub(crate) begun: u64,
    /// The epochs of all starts, including those before the disk was lost.
    epochs: BTreeSet<u64>,
    /// When the node last lost its disk, or 0 if it never did.
    pub(crate) lost_us: u64,
    /// The highest incarnation that the node may have sent.
    pub(crate) sent_incarnation: u64,
    /// The certificate that the node presents, in worlds that simulate TLS.
    pub(crate) leaf: Option<Leaf>,
    contacts: Contacts,
    meta: NodeMeta,
}

/// The parts of a certificate that TLS verifies.
#[derive(Clone, Debug)]
pub(crate) struct Leaf {
    pub(crate) root: Vec<u8>,
    pub(crate) until_ms: u64,
}

impl Leaf {
    /// Returns a node's certificate from the current root, as `core` knows it.
    pub(crate) fn of(core: &Cluster, node: &NodeId) -> Option<Self> {
        let (root, own) = core.intent().trust().root().zip(core.intent().trust().certificate(node))?;
        (own.root == root.id()).then(|| Self { root: root.certificate.clone(), until_ms: own.until_ms })
    }
}

/// The reason why a daemon failed to start.
#[derive(Debug)]
pub(crate) enum StartError {
    /// The disk cannot be written.
    Disk,
    /// The records cannot be read.
    Restore(RestoreError),
}

impl Node {
    /// Creates machine number `index`. Every machine except the first has the first machine as its contact.
    pub(crate) fn new(index: usize, options: &Options, disk: Disk) -> Self {
        let colliding =
            index.checked_sub(1).and_then(|place| colliding_ids().get(place)).filter(|_| options.same_blocks);
        let contacts = if index == 0 { Vec::new() } else { vec![(node_id(0), meta(0).gossip)] };
        // A node that joins with a token does not get the shared manager key.
        let managers = if options.changes_trust() { 1 } else { options.managers() };
        let role = if index < managers { Role::Manager } else { Role::Worker };
        let meta = NodeMeta { role, ..meta(index) };

        let mut node = Self::with(colliding.copied().unwrap_or_else(|| node_id(index)), meta, contacts, disk);
        node.is_released = options.is_released(index);
        node
    }

    /// Creates machine number `index` as a forecast described it.
    pub(crate) fn joining(index: usize, predicted: &NodeInput, contact: (NodeId, SocketAddr), disk: Disk) -> Self {
        let meta = NodeMeta {
            name: Name::new(&predicted.hostname).expect("a forecast uses valid names"),
            role: if predicted.manager { Role::Manager } else { Role::Worker },
            labels: predicted.engine_labels.clone(),
            os: predicted.os.clone(),
            architecture: predicted.architecture.clone(),
            nano_cpus: predicted.capacity.nano_cpus,
            memory_bytes: predicted.capacity.memory_bytes,
            ..meta(index)
        };
        Self::with(predicted.id, meta, vec![contact], disk)
    }

    fn with(id: NodeId, meta: NodeMeta, contacts: Contacts, disk: Disk) -> Self {
        Self {
            id,
            daemon: None,
            is_released: false,
            has_refused: false,
            read: None,
            disk,
            containers: Containers::default(),
            files: Files::default(),
            path_checks: PathChecks::default(),
            clock: Clock::default(),
            crash_in: None,
            run: 0,
            timer_us: None,
            lost_power: false,
            is_shutting_down: false,
            unplugged: false,
            removed_at: None,
            has_returned: false,
            paused_until_us: 0,
            slow: (0, 0),
            refuses_until_us: 0,
            started_us: 0,
            begun: 0,
            epochs: BTreeSet::new(),
            lost_us: 0,
            sent_incarnation: 0,
            leaf: None,
            contacts,
            meta,
        }
    }

    /// Starts the daemon from the records on disk.
    pub(crate) fn start(&mut self, at_us: u64, seed: &[u8; 32], options: &Options) -> Result<(), StartError> {
        self.lost_power = false;
        let epoch = self.disk.bump_epoch(at_us).map_err(|_| StartError::Disk)?;
        let epoch = self.skip_lost_epochs(at_us, epoch);
        self.run += 1;
        self.crash_in = None;
        self.timer_us = None;
        self.path_checks = PathChecks::default();
        self.started_us = at_us;

        let signer = match self.meta.role {
            Role::Manager => HashSigner::Manager,
            Role::Worker => HashSigner::Worker(self.id),
        };
        let config = Config::new(SHOAL, epoch, self.meta.clone(), self.contacts.clone(), Arc::new(NodeSigner(signer)));
        let rebalance_delay = if options.like_daemon { config.rebalance_delay } else { REBALANCE_DELAY };
        let mut config = scale_timers(Config { rebalance_delay, encrypts_values: false, ..config }, options.pace);
        if let Some(horizon_s) = options.horizon_s {
            config.tombstone_horizon = Duration::from_secs(horizon_s);
        }
        let seed = hash::digest("node-run", &[seed, &self.id.0, &self.disk.starts().to_be_bytes()]);
        if options.has(Fault::Buggify) {
            config = randomize_config(config, options.nodes, &seed);
        }

        let now = self.now(at_us);
        let records = self.disk.records();
        let daemon = if self.is_released && !options.current_only {
            Daemon::Released(released::restore(self.id, &config, seed, now, records).map_err(StartError::Restore)?)
        } else {
            let core = Cluster::restore(self.id, config, seed, now, records.iter().cloned());
            Daemon::Current(core.map_err(StartError::Restore)?)
        };

        self.begun = daemon.epoch();
        self.epochs.insert(self.begun);
        self.daemon = Some(daemon);
        Ok(())
    }

    /// Returns the minimum epoch for a start. The protocol assumes that the clock of a node that has lost its disk
    /// does not show the second of an earlier start (`docs/internals/protocol.md`), so such a second is skipped.
    fn skip_lost_epochs(&self, at_us: u64, counted: u64) -> u64 {
        let after_last = if self.disk.records().is_empty() { 0 } else { self.begun + 1 };
        let next = after_last.max(self.now(at_us).wall_ms / 1_000);
        if self.lost_us == 0 || !self.epochs.contains(&next) {
            return counted;
        }

        (next..u64::MAX).find(|epoch| !self.epochs.contains(epoch)).unwrap_or(counted)
    }

    /// Returns the core if the node runs the current version.
    pub(crate) fn core(&self) -> Option<&Cluster> {
        self.daemon.as_ref().and_then(Daemon::current)
    }

    /// Returns the node's state. For a released core, restores a current core from the released core's records.
    pub(crate) fn read(&mut self, at_us: u64) -> Option<&Cluster> {
        let now = self.now(at_us);
        let released = match self.daemon.as_ref()? {
            Daemon::Current(core) => return Some(core),
            Daemon::Released(core) => core,
        };

        let config = Config::new(SHOAL, 0, self.meta.clone(), Vec::new(), HashSigner::manager());
        let config = Config { plans: false, ..config };
        let read = Cluster::restore(self.id, config, [0; 32], now, released.snapshot().into_iter());
        self.read = Some(read.expect("the current core can read a released core's records"));
        self.read.as_ref()
    }

    /// Returns `true` if the daemon runs.
    pub(crate) fn is_up(&self) -> bool {
        self.daemon.is_some()
    }

    pub(crate) fn has_contact(&self, node: &NodeId) -> bool {
        self.contacts.iter().any(|(contact, _)| contact == node)
    }

    pub(crate) fn name(&self) -> &str {
        self.meta.name.as_str()
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.meta.gossip
    }

    /// Switches to an unused address from the next start on.
    pub(crate) fn readdress(&mut self) {
        let IpAddr::V4(before) = self.meta.gossip.ip() else { return };
        let address = Ipv4Addr::from(u32::from(before) + ADDRESSES_EACH);
        self.meta.gossip = (address, 7946).into();
        self.meta.tunnel = self.meta.gossip;
    }

    /// Gives the machine a new identity, an empty disk and one contact, from its next start on.
    pub(crate) fn renew(&mut self, contact: (NodeId, SocketAddr)) {
        self.id = NodeId(hash::digest("simulated-node-anew", &[&self.id.0]));
        self.contacts = vec![contact];
        self.disk.lose();
        self.sent_incarnation = 0;
        self.leaf = None;
    }

    /// Sets the machine's name and resources. Must be called before the first start.
    pub(crate) fn become_machine(&mut self, name: Name, cpus: u32, memory_mib: u64) {
        self.meta.name = name;
        self.meta.nano_cpus = u64::from(cpus) * 1_000_000_000;
        self.meta.memory_bytes = memory_mib << 20;
    }

    /// Sets whether the node announces a later plan version from its next start on. Returns `true` if that changed.
    pub(crate) fn install(&mut self, different: bool) -> bool {
        let version = shoal_cluster::plan::VERSION + u16::from(different);
        std::mem::replace(&mut self.meta.plan_version, version) != version
    }

    /// Reads both clocks.
    pub(crate) fn now(&self, at_us: u64) -> Now {
        self.clock.now(at_us)
    }

    /// Returns `true` if the daemon runs and is not paused.
    pub(crate) fn is_responsive(&self, at_us: u64) -> bool {
        self.is_up() && self.paused_until_us <= at_us
    }

    /// Clears all faults of the machine, including clock faults.
    pub(crate) fn heal(&mut self, at_us: u64) {
        self.crash_in = None;
        self.has_returned |= std::mem::take(&mut self.unplugged);
        self.slow = (0, 0);
        self.refuses_until_us = 0;
        self.disk.heal();
        self.clock.drift(at_us, 0);
        self.clock.set(0);
    }
}

/// Multiplies all timer intervals of a core by `pace`.
fn scale_timers(mut config: Config, pace: u32) -> Config {
    let membership = &mut config.membership;
    for time in [
        &mut membership.probe_interval,
        &mut membership.probe_timeout,
        &mut membership.probe_deadline,
        &mut membership.suspicion_timeout,
        &mut membership.suspicion_timeout_evidence,
        &mut membership.suspicion_timeout_silent,
        &mut membership.redial_interval,
        &mut membership.join_interval,
        &mut membership.list_interval,
        &mut config.sync_interval,
        &mut config.lazy_push_interval,
        &mut config.settle_timeout,
        &mut config.rebalance_delay,
    ] {
        *time *= pace;
    }
    config
}

/// Picks unusual settings: small batches that force long messages to be split, and slower push and sync intervals.
/// The batch size grows with the cluster, because large worlds would otherwise take too long to simulate.
fn randomize_config(mut config: Config, nodes: usize, seed: &[u8; 32]) -> Config {
    let mut random = Stream::new(seed, "knobs");
    let mut one_of = |factors: [usize; 4]| factors[random.below(4) as usize];
    config.batch_bytes = config.batch_bytes.min(nodes * one_of([1, 40, 600, 10_000]));
    config.lazy_push_interval *= one_of([1, 1, 2, 3]) as u32;
    config.sync_interval = config.sync_interval * one_of([4, 4, 5, 6]) as u32 / 4;
    config
}

/// Returns node ids that prefer the same IPv4 block as the first machine (`docs/internals/replication.md#addresses`).
fn colliding_ids() -> &'static [NodeId] {
    static IDS: OnceLock<Vec<NodeId>> = OnceLock::new();
    let block = |id: &NodeId| hash::rank64("block", &[&id.0]) % u64::from(Pool::default().virtual_blocks().start);
    IDS.get_or_init(|| {
        let wanted = block(&node_id(0));
        (1_000_000..).map(node_id).filter(|id| block(id) == wanted).take(BLOCK_COLLISIONS_MAX).collect()
    })
}

/// Returns the default id of machine number `index`.
fn node_id(index: usize) -> NodeId {
    NodeId(hash::digest("simulated-node", &[&(index as u64).to_be_bytes()]))
}

fn meta(index: usize) -> NodeMeta {
    let name = Name::new(&format!("node{index}")).expect("the name is valid");
    let address = Ipv4Addr::from(0xc612_0000 + index as u32 + 1);
    NodeMeta {
        software: "simulated".into(),
        os: "linux".into(),
        architecture: "amd64".into(),
        nano_cpus: 4_000_000_000,
        memory_bytes: 8 << 30,
        ..NodeMeta::new(name, (address, 7946).into(), Role::Manager)
    }
}
