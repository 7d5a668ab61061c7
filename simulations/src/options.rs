//! The options of a run. They are generated from the seed or read from a script, and printed before the run starts.

use core::fmt;
use core::time::Duration;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use shoal_cluster::seed::Stream;

/// A deliberate bug in the simulated world, which shows that the checkers can fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Sabotage {
    /// The last node drops all messages that carry intent.
    DropDeltas,
    /// Every disk acknowledges records and then discards them.
    LoseRecords,
    /// The last node ignores requests to stop tasks.
    KeepTasks,
    /// After the heal, no timers fire, so that failures go undetected.
    NoTimeouts,
}

/// A kind of fault that can be enabled for a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fault {
    /// Messages are lost.
    Loss,
    /// All messages take longer.
    Delay,
    /// Messages overtake each other.
    Reorder,
    /// Messages arrive twice.
    Duplicate,
    /// Messages are truncated.
    Truncate,
    /// The network is partitioned into two sides.
    Partition,
    /// Messages are dropped in one direction: on one link, from one node, or to one node.
    OneWay,
    /// Links fail in both directions: between one pair, or between a node and all but one of its peers.
    Partial,
    /// Daemons crash at any action and restart. Their containers keep running.
    Crash,
    /// Machines lose power. Their containers are gone, and no connection is reset.
    PowerLoss,
    /// A crash leaves a batch of records partly written.
    TornWrite,
    /// A machine comes back with an empty log.
    LostDisk,
    /// A disk is full for a while.
    FullDisk,
    /// A disk fails to sync.
    FailedSync,
    /// Clocks run fast or slow.
    Drift,
    /// Wall clocks are off by some seconds, and are adjusted from time to time.
    Step,
    /// Wall clocks jump forward or back by up to 400 days.
    Jump,
    /// Daemons freeze for a while and process their input afterwards.
    Pause,
    /// Machines respond late.
    Slow,
    /// A third of the nodes join at the same time.
    JoinStorm,
    /// A fifth of the nodes leave at the same time and return later.
    MassLeave,
    /// A node crashes and restarts several times in quick succession.
    Flapping,
    /// Containers exit by themselves.
    Exit,
    /// Containers ignore the stop signal and must be killed.
    Hang,
    /// A machine cannot start containers for a while.
    Refuse,
    /// Containers take a long time to start.
    SlowPull,
    /// Nodes switch between the previous release and the current core. Some nodes send messages in a future format,
    /// restart with a log that a newer release wrote, or announce an older plan version.
    MixedVersions,
    /// Members send garbage, forged writes and replayed messages.
    Hostile,
    /// Timers fire early or twice, logs are compacted and connections drop at random times. Each node has different
    /// settings.
    Buggify,
    /// Machines restart with a different address.
    NewAddress,
    /// Operators remove nodes, most of which are up, and the machines rejoin as new nodes.
    Removal,
    /// Operators promote and demote nodes, rotate the root and update secrets. Machines join with tokens, and connect
    /// only if TLS would allow it. Has no effect together with mixed versions.
    Trust,
}

impl Fault {
    pub fn all() -> &'static [Self] {
        <Self as clap::ValueEnum>::value_variants()
    }

    /// Returns the fault's name on the command line and in files.
    pub fn name(self) -> String {
        clap::ValueEnum::to_possible_value(&self).map_or_default(|value| value.get_name().to_owned())
    }
}

/// How a run gets its shares, schedules, slot volumes and outages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Features {
    /// None of them, as in the recorded seeds
    #[default]
    Basic,
    /// The seed chooses each
    Drawn,
    /// All of them
    All,
}

/// All parameters of a run except its steps.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Options {
    /// The source of all randomness.
    pub seed: u64,
    pub nodes: usize,
    /// Length of the safety phase, in seconds.
    #[serde(default = "default_safety")]
    pub safety_s: u64,
    /// How long the healed world may take to pass all checks, in seconds.
    #[serde(default = "default_liveness")]
    pub liveness_s: u64,
    #[serde(default)]
    pub faults: BTreeSet<Fault>,
    /// Multiplies all timer intervals of the cores, so that years pass in few events. 1 is real time.
    #[serde(default = "one")]
    pub pace: u32,
    /// The chance, in percent, that an operator sends a command in each quarter of a second.
    #[serde(default = "default_commands")]
    pub commands_percent: u64,
    /// The number of service names that operators use.
    #[serde(default = "default_services")]
    pub services: u64,
    /// Whether one node fails and returns after the liveness phase.
    #[serde(default = "yes")]
    pub loss: bool,
    /// Whether all nodes but one fail at the end. The survivor must then serve everything.
    #[serde(default)]
    pub survivor: bool,
    /// Whether a node is drained and reactivated after the liveness phase.
    #[serde(default)]
    pub drain: bool,
    /// Whether a node joins at the end.
    #[serde(default)]
    pub join: bool,
    /// How many of the last nodes are workers. At least one node is always a manager.
    #[serde(default)]
    pub workers: usize,
    /// How many nodes start with the previous release, if mixed versions are enabled.
    #[serde(default)]
    pub released: usize,
    /// Whether the first twelve machines prefer the same IPv4 block.
    #[serde(default)]
    pub same_blocks: bool,
    /// Whether services mount named volumes.
    #[serde(default)]
    pub volumes: bool,
    /// Whether most services write to a directory that all nodes share.
    #[serde(default)]
    pub shares: bool,
    /// Whether nodes find silent hosts, and so detect power losses and partitions sooner. Real nodes do, unless
    /// they have no tunnels.
    #[serde(default)]
    pub silent_hosts: bool,
    /// Whether most services are jobs that are scheduled for every minute.
    #[serde(default)]
    pub schedules: bool,
    /// Whether most services have a volume for each slot.
    #[serde(default)]
    pub slot_volumes: bool,
    /// Whether the generated steps include power cuts, late links, reverted disks, failed health checks, moves of
    /// volumes and wrong reservations.
    #[serde(skip)]
    pub outages: bool,
    #[serde(skip)]
    pub features: Features,
    /// Whether nodes have the daemon's rebalance delay, and report finished tasks as it does.
    /// Recorded runs depend on the absence of these.
    #[serde(skip)]
    pub like_daemon: bool,
    /// Whether all nodes run the current core. A node that would change its release only restarts.
    #[serde(default)]
    pub current_only: bool,
    /// A log is compacted once it has this many records more than twice the last snapshot.
    #[serde(default = "default_compact_above")]
    pub compact_above: usize,
    /// How long tombstones are kept, in seconds. `None` uses the core's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub horizon_s: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sabotage: Option<Sabotage>,
}

fn default_safety() -> u64 {
    60
}

fn default_liveness() -> u64 {
    120
}

fn default_commands() -> u64 {
    25
}

fn default_services() -> u64 {
    8
}

/// Matches the real store.
fn default_compact_above() -> usize {
    400
}

fn one() -> u32 {
    1
}

fn yes() -> bool {
    true
}

impl Options {
    /// Generates the options for a seed: first the overall likelihood of faults, then each fault and each phase.
    pub fn draw(seed: u64, nodes: usize) -> Self {
        let mut random = Stream::new(&seed_bytes(seed), "options");
        let likely = [10, 30, 60][random.below(3) as usize];
        // Newer options use their own random streams, so that adding an option does not change what old seeds mean.
        let moves = Stream::new(&seed_bytes(seed), "addresses").below(100) < likely;
        let removes = Stream::new(&seed_bytes(seed), "removed nodes").below(100) < likely;
        let drawn = Fault::all()
            .iter()
            .copied()
            .filter(|fault| !matches!(fault, Fault::NewAddress | Fault::Removal | Fault::Trust));
        let mut faults: BTreeSet<Fault> = drawn.filter(|_| random.below(100) < likely).collect();
        if moves {
            faults.insert(Fault::NewAddress);
        }
        if removes {
            faults.insert(Fault::Removal);
        }
        if Stream::new(&seed_bytes(seed), "trust").below(100) < likely && !faults.contains(&Fault::MixedVersions) {
            faults.insert(Fault::Trust);
        }

        let safety_s = 20 + random.below(50);
        let survivor = random.below(4) == 0 && nodes <= SURVIVOR_NODES_MAX;
        let drain = random.below(4) == 0 && nodes >= 2;
        let horizon_s = 2 + random.below(20);
        let horizon_s = (random.below(3) == 0 && nodes <= SURVIVOR_NODES_MAX).then_some(horizon_s);

        let mut logs = Stream::new(&seed_bytes(seed), "logs");
        let compact_above =
            if nodes > SHORT_LOGS_NODES_MAX { default_compact_above() } else { [5, 40, 400][logs.below(3) as usize] };
        let join = Stream::new(&seed_bytes(seed), "join").below(4) == 0;
        let same_blocks = Stream::new(&seed_bytes(seed), "blocks").below(4) == 0;
        let volumes = Stream::new(&seed_bytes(seed), "volumes").below(3) == 0;
        let mut roles = Stream::new(&seed_bytes(seed), "workers");
        let workers = if roles.below(4) == 0 { roles.below(nodes as u64) as usize } else { 0 };
        let mut binaries = Stream::new(&seed_bytes(seed), "released");
        let released = if binaries.below(2) == 0 { nodes } else { 1 + binaries.below(nodes as u64) as usize };

        // Large worlds need longer to start and to update a global service node by node. A lone survivor needs longer
        // still, because it detects the failures one at a time.
        let liveness_s = default_liveness() + nodes as u64 * if survivor { 10 } else { 4 };
        Self {
            seed,
            nodes,
            safety_s,
            liveness_s,
            faults,
            pace: 1,
            commands_percent: default_commands(),
            services: default_services(),
            loss: true,
            survivor,
            drain,
            join,
            workers,
            released,
            same_blocks,
            volumes,
            shares: false,
            silent_hosts: Stream::new(&seed_bytes(seed), "silent hosts").below(4) != 0,
            schedules: false,
            slot_volumes: false,
            outages: false,
            features: Features::Basic,
            like_daemon: false,
            current_only: false,
            compact_above,
            horizon_s,
            sabotage: None,
        }
    }

    /// Adds the optional features.
    pub fn with_features(mut self, features: Features) -> Self {
        self.features = features;
        if features == Features::All {
            self.volumes = true;
        }
        if features == Features::Basic {
            return self;
        }

        let mut random = self.stream("features");
        let [shares, slot_volumes, outages, schedules] =
            [3, 4, 2, 8].map(|one_in| features == Features::All || random.below(one_in) == 0);
        if schedules {
            self.add_schedules();
        }
        Self { shares, slot_volumes, outages, ..self }
    }

    /// Adds scheduled jobs, and spreads the same number of commands over a fault phase that spans several ticks.
    pub fn add_schedules(&mut self) {
        if std::mem::replace(&mut self.schedules, true) {
            return;
        }
        self.safety_s *= 3;
        self.commands_percent /= 3;
    }

    /// Returns `true` if the fault is enabled.
    pub fn has(&self, fault: Fault) -> bool {
        self.faults.contains(&fault)
    }

    /// Returns `true` if operators change roles and roots, and machines join with tokens.
    pub(crate) fn changes_trust(&self) -> bool {
        self.has(Fault::Trust) && !self.has(Fault::MixedVersions)
    }

    /// Returns the number of managers, which is at least one.
    pub(crate) fn managers(&self) -> usize {
        self.nodes.saturating_sub(self.workers).max(1)
    }

    /// Returns the number of nodes that join later, in a join storm.
    pub(crate) fn late(&self) -> usize {
        if self.has(Fault::JoinStorm) { self.nodes.div_ceil(3).min(self.nodes - 1) } else { 0 }
    }

    /// Returns `true` if a node starts with a released core.
    ///
    /// The first nodes do, because a cluster that the current core created would not admit older nodes. Nodes that
    /// join later run the current core. Worlds with scaled timers use no released cores, because their timers are not
    /// scaled.
    pub(crate) fn is_released(&self, node: usize) -> bool {
        let released = self.released.min(self.nodes - self.late());
        self.has(Fault::MixedVersions) && self.pace == 1 && node < released
    }

    /// Returns how long the healed world may take to pass all checks.
    pub(crate) fn liveness_max(&self) -> Duration {
        Duration::from_secs(self.liveness_s) * self.pace
    }

    /// Returns the random stream of this run for one purpose.
    pub(crate) fn stream(&self, purpose: &str) -> Stream {
        Stream::new(&seed_bytes(self.seed), purpose)
    }
}

/// The largest generated world that may end with a lone survivor, which detects the failures one at a time.
const SURVIVOR_NODES_MAX: usize = 12;

/// The largest generated world that may compact its logs often, so that nodes restart from snapshots.
const SHORT_LOGS_NODES_MAX: usize = 100;

impl fmt::Display for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seed {} nodes {} safety {} s faults", self.seed, self.nodes, self.safety_s)?;
        if self.faults.is_empty() {
            write!(f, " none")?;
        }
        for fault in &self.faults {
            write!(f, " {}", fault.name())?;
        }

        if self.pace > 1 {
            write!(f, ", timers scaled by {}", self.pace)?;
        }
        if self.survivor {
            write!(f, ", one node survives")?;
        }
        if self.drain {
            write!(f, ", one node is drained")?;
        }
        if self.join {
            write!(f, ", one node joins")?;
        }

        if self.workers > 0 {
            write!(f, ", {} workers", self.workers)?;
        }
        if self.has(Fault::MixedVersions) && self.released > 0 {
            write!(f, ", {} nodes start with the previous release", self.released)?;
        }
        if self.same_blocks {
            write!(f, ", all nodes prefer one block")?;
        }
        if self.volumes {
            write!(f, ", volumes")?;
        }
        if self.slot_volumes {
            write!(f, ", volumes per slot")?;
        }
        if self.silent_hosts {
            write!(f, ", silent hosts")?;
        }
        if self.shares {
            write!(f, ", shares")?;
        }
        if self.outages {
            write!(f, ", outages")?;
        }
        if self.schedules {
            write!(f, ", schedules")?;
        }
        if self.compact_above != default_compact_above() {
            write!(f, ", logs of {} records", self.compact_above)?;
        }
        if let Some(horizon_s) = self.horizon_s {
            write!(f, ", tombstones for {horizon_s} s")?;
        }
        self.sabotage.map_or(Ok(()), |sabotage| write!(f, ", sabotage {sabotage:?}"))
    }
}

/// Expands a seed to the 32 bytes that a random stream needs.
pub(crate) fn seed_bytes(seed: u64) -> [u8; 32] {
    shoal_cluster::hash::digest("simulation", &[&seed.to_be_bytes()])
}
