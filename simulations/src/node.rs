//! One simulated machine: a real core, its disk, its containers and its clocks.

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
use shoal_cluster::{Cluster, NodeId, Now, RestoreError, hash, plan};

use crate::clock::Clock;
use crate::containers::Containers;
use crate::daemon::Daemon;
use crate::disk::Disk;
use crate::options::{Fault, Options};
use crate::released;

/// The fingerprint of the simulated shoal's CA.
pub(crate) const SHOAL: [u8; 32] = [7; 32];

/// How many machines besides the first choose the same IPv4 block, where some do: all of a small world.
const RIVALS_MAX: usize = 11;

/// How far apart the addresses are that a machine has one after the other: more than there are machines.
const ADDRESSES_EACH: u32 = 0x1000;

/// One machine.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) id: NodeId,
    /// Its daemon, while that runs.
    pub(crate) daemon: Option<Daemon>,
    /// Whether it has the released binary, from its next start on.
    pub(crate) is_released: bool,
    /// What today's core makes of the records of a released one, for operators to read.
    read: Option<Cluster>,
    pub(crate) disk: Disk,
    pub(crate) containers: Containers,
    pub(crate) clock: Clock,
    /// Actions after which it crashes, once a crash is due, and whether it loses its power then.
    pub(crate) crash_in: Option<(u64, bool)>,
    /// Counts starts, so that events of an earlier start are dropped.
    pub(crate) run: u64,
    /// When its next time-out is queued for.
    pub(crate) timer_us: Option<u64>,
    /// Whether it stays off whatever was to start it again.
    pub(crate) unplugged: bool,
    /// Where an operator removed this node, and when: its own machine joins anew there.
    pub(crate) removed_at: Option<(usize, u64)>,
    /// Whether it was, and has to fetch its images again.
    pub(crate) has_returned: bool,
    /// Until when it is paused.
    pub(crate) paused_until_us: u64,
    /// Until when it is slow, and by how much at most.
    pub(crate) slow: (u64, u64),
    /// Until when it cannot start containers.
    pub(crate) refuses_until_us: u64,
    /// When it started last.
    pub(crate) started_us: u64,
    /// The epoch of that start, as its core numbers them.
    pub(crate) begun: u64,
    /// When it lost its disk last; 0 if never.
    pub(crate) lost_us: u64,
    /// The greatest incarnation that it may have sent.
    pub(crate) told: u64,
    /// The certificate that it shows, where that matters.
    pub(crate) leaf: Option<Leaf>,
    contacts: Contacts,
    meta: NodeMeta,
}

/// What TLS reads of a certificate.
#[derive(Debug)]
pub(crate) struct Leaf {
    pub(crate) root: Vec<u8>,
    pub(crate) until_ms: u64,
}

impl Leaf {
    /// Returns a node's certificate by the present root, as this core knows it.
    pub(crate) fn of(core: &Cluster, node: &NodeId) -> Option<Self> {
        let (root, own) = core.intent().trust().root().zip(core.intent().trust().certificate(node))?;
        (own.root == root.id()).then(|| Self { root: root.certificate.clone(), until_ms: own.until_ms })
    }
}

/// Why a daemon does not start.
#[derive(Debug)]
pub(crate) enum StartError {
    /// The disk cannot be written.
    Disk,
    /// Its records cannot be read.
    Restore(RestoreError),
}

impl Node {
    /// Returns the machine numbered `index`, which knows the first machine, unless it is that one.
    pub(crate) fn new(index: usize, options: &Options, disk: Disk) -> Self {
        let rival = index.checked_sub(1).and_then(|place| rivals().get(place)).filter(|_| options.same_blocks);
        let contacts = if index == 0 { Vec::new() } else { vec![(node_id(0), meta(0).gossip)] };
        // Who joins by a token is given no shared key.
        let managers = if options.changes_trust() { 1 } else { options.managers() };
        let role = if index < managers { Role::Manager } else { Role::Worker };
        let meta = NodeMeta { role, ..meta(index) };
        let mut node = Self::with(rival.copied().unwrap_or_else(|| node_id(index)), meta, contacts, disk);
        node.is_released = options.is_released(index);
        node
    }

    /// Returns the machine numbered `index` that a forecast says will join, a worker. It knows one other.
    pub(crate) fn joining(index: usize, foreseen: &NodeInput, contact: (NodeId, SocketAddr), disk: Disk) -> Self {
        let meta = NodeMeta {
            name: Name::new(&foreseen.hostname).expect("a forecast gives plain names"),
            role: if foreseen.manager { Role::Manager } else { Role::Worker },
            labels: foreseen.engine_labels.clone(),
            os: foreseen.os.clone(),
            architecture: foreseen.architecture.clone(),
            nano_cpus: foreseen.capacity.nano_cpus,
            memory_bytes: foreseen.capacity.memory_bytes,
            ..meta(index)
        };
        Self::with(foreseen.id, meta, vec![contact], disk)
    }

    fn with(id: NodeId, meta: NodeMeta, contacts: Contacts, disk: Disk) -> Self {
        Self {
            id,
            daemon: None,
            is_released: false,
            read: None,
            disk,
            containers: Containers::default(),
            clock: Clock::default(),
            crash_in: None,
            run: 0,
            timer_us: None,
            unplugged: false,
            removed_at: None,
            has_returned: false,
            paused_until_us: 0,
            slow: (0, 0),
            refuses_until_us: 0,
            started_us: 0,
            begun: 0,
            lost_us: 0,
            told: 0,
            leaf: None,
            contacts,
            meta,
        }
    }

    /// Starts the daemon from what is on the disk.
    pub(crate) fn start(&mut self, at_us: u64, seed: &[u8; 32], options: &Options) -> Result<(), StartError> {
        let epoch = self.disk.bump_epoch(at_us).map_err(|_| StartError::Disk)?;
        self.run += 1;
        self.crash_in = None;
        self.timer_us = None;
        self.started_us = at_us;
        let signer = match self.meta.role {
            Role::Manager => HashSigner::Manager,
            Role::Worker => HashSigner::Worker(self.id),
        };
        let config = Config::new(SHOAL, epoch, self.meta.clone(), self.contacts.clone(), Arc::new(signer));
        let mut config = paced(config, options.pace);
        if let Some(horizon_s) = options.horizon_s {
            config.tombstone_horizon = Duration::from_secs(horizon_s);
        }
        let seed = hash::digest("node-run", &[seed, &self.id.0, &self.disk.starts().to_be_bytes()]);
        if options.has(Fault::Buggify) {
            config = strange(config, options.nodes, &seed);
        }
        let (now, records) = (self.now(at_us), self.disk.records());
        let released =
            if self.is_released { released::restore(self.id, &config, seed, now, records) } else { Ok(None) };
        let daemon = match released.map_err(StartError::Restore)? {
            Some(core) => Daemon::Released(core),
            None => {
                let core = Cluster::restore(self.id, config, seed, now, records.iter().cloned());
                Daemon::Today(core.map_err(StartError::Restore)?)
            }
        };
        self.begun = daemon.epoch();
        self.daemon = Some(daemon);
        Ok(())
    }

    /// Returns today's core, if it runs that.
    pub(crate) fn core(&self) -> Option<&Cluster> {
        self.daemon.as_ref().and_then(Daemon::today)
    }

    /// Returns today's core or, if it runs the released one, what today's makes of its records.
    pub(crate) fn read(&mut self, at_us: u64) -> Option<&Cluster> {
        let now = self.now(at_us);
        let released = match self.daemon.as_ref()? {
            Daemon::Today(core) => return Some(core),
            Daemon::Released(core) => core,
        };
        let config = Config::new(SHOAL, 0, self.meta.clone(), Vec::new(), HashSigner::manager());
        let config = Config { plans: false, ..config };
        let read = Cluster::restore(self.id, config, [0; 32], now, released.snapshot().into_iter());
        self.read = Some(read.expect("today's core reads what the released one writes"));
        self.read.as_ref()
    }

    /// Returns `true` if its daemon runs.
    pub(crate) fn is_up(&self) -> bool {
        self.daemon.is_some()
    }

    /// Returns its name.
    pub(crate) fn name(&self) -> &str {
        self.meta.name.as_str()
    }

    /// Returns where it can be reached.
    pub(crate) fn address(&self) -> SocketAddr {
        self.meta.gossip
    }

    /// Takes the next address that no machine has had, from its next start on.
    pub(crate) fn readdress(&mut self) {
        let IpAddr::V4(before) = self.meta.gossip.ip() else { return };
        let address = Ipv4Addr::from(u32::from(before) + ADDRESSES_EACH);
        (self.meta.gossip, self.meta.tunnel) = ((address, 7946).into(), (address, 7946).into());
    }

    /// Becomes another node with an empty disk, which knows one other, from its next start on.
    pub(crate) fn renew(&mut self, contact: (NodeId, SocketAddr)) {
        self.id = NodeId(hash::digest("simulated-node-anew", &[&self.id.0]));
        self.contacts = vec![contact];
        self.disk.lose();
        (self.told, self.leaf) = (0, None);
    }

    /// Takes another name and other resources, before its first start.
    pub(crate) fn become_machine(&mut self, name: Name, cpus: u32, memory_mib: u64) {
        self.meta.name = name;
        self.meta.nano_cpus = u64::from(cpus) * 1_000_000_000;
        self.meta.memory_bytes = memory_mib << 20;
    }

    /// Takes the binary of today, or one that plans by older rules, from its next start on. Returns `true` if it had
    /// the other.
    pub(crate) fn install(&mut self, older: bool) -> bool {
        let version = plan::VERSION - u16::from(older);
        std::mem::replace(&mut self.meta.plan_version, version) != version
    }

    /// Reads both clocks.
    pub(crate) fn now(&self, at_us: u64) -> Now {
        self.clock.now(at_us)
    }

    /// Returns `true` if its daemon runs and is not paused.
    pub(crate) fn hears(&self, at_us: u64) -> bool {
        self.is_up() && self.paused_until_us <= at_us
    }

    /// Ends all its faults, those of its clocks included.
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

/// Stretches every timer of a core.
fn paced(mut config: Config, pace: u32) -> Config {
    let membership = &mut config.membership;
    for time in [
        &mut membership.probe_interval,
        &mut membership.probe_timeout,
        &mut membership.probe_deadline,
        &mut membership.suspicion_timeout,
        &mut membership.suspicion_timeout_evidence,
        &mut membership.redial_interval,
        &mut membership.join_interval,
        &mut membership.list_interval,
        &mut config.sync_interval,
        &mut config.lazy_push_interval,
        &mut config.settle_timeout,
    ] {
        *time *= pace;
    }
    config
}

/// Draws unusual configurations: messages so short that everything long comes in pieces, and pushes and rounds later
/// than those of other nodes. With many nodes messages are longer, or such a world would take too long.
fn strange(mut config: Config, nodes: usize, seed: &[u8; 32]) -> Config {
    let mut random = Stream::new(seed, "knobs");
    let mut one_of = |factors: [usize; 4]| factors[random.below(4) as usize];
    config.batch_bytes = config.batch_bytes.min(nodes * one_of([1, 40, 600, 10_000]));
    config.lazy_push_interval *= one_of([1, 1, 2, 3]) as u32;
    config.sync_interval = config.sync_interval * one_of([4, 4, 5, 6]) as u32 / 4;
    config
}

/// Returns the ids of machines that choose the same IPv4 block first as the first machine
/// (`docs/protocol.md#addresses`).
fn rivals() -> &'static [NodeId] {
    static RIVALS: OnceLock<Vec<NodeId>> = OnceLock::new();
    let block = |id: &NodeId| hash::rank64("block", &[&id.0]) % u64::from(Pool::default().virtual_blocks().start);
    RIVALS.get_or_init(|| {
        let wanted = block(&node_id(0));
        (1_000_000..).map(node_id).filter(|id| block(id) == wanted).take(RIVALS_MAX).collect()
    })
}

/// Returns the id of the machine numbered `index`, the same in nearly every world.
fn node_id(index: usize) -> NodeId {
    NodeId(hash::digest("simulated-node", &[&(index as u64).to_be_bytes()]))
}

fn meta(index: usize) -> NodeMeta {
    let name = Name::new(&format!("node{index}")).expect("a plain name");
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
