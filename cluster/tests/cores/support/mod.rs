//! A small test environment with a few cores, an in-memory network and in-memory disks.
//!
//! Its only faults are crashes, partitions and lost messages. The full simulator is in `simulations/`.

#![allow(unreachable_pub, reason = "part of a test")]

mod disks;
pub mod recorded;
pub mod releases;
pub mod replica;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use shoal_cluster::intent::model::service::{ImageRef, ServiceSpec, TaskSpec};
use shoal_cluster::limits::MESSAGE_BYTES_MAX;
use shoal_cluster::membership::member::{NodeMeta, Role};
use shoal_cluster::name::Name;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::seed::Stream;
use shoal_cluster::signer::HashSigner;
use shoal_cluster::view::Reported;
use shoal_cluster::wire::extension::{FORMAT, FORMAT_OLDEST};
use shoal_cluster::{
    Action, Cluster, Command, CommandError, Config, Event, Input, Instant, NodeId, Now, Receipt, TaskCommand,
    TaskEvent, TaskId, TaskOrder, wire,
};

use self::disks::Files;

/// The wall-clock time at which the test starts.
const START_MS: u64 = 1_700_000_000_000;
/// The time it takes to deliver a message or start a container.
const DELAY: Duration = Duration::from_millis(1);

pub struct World {
    pub nodes: Vec<Node>,
    now: Instant,
    queue: BTreeMap<(Instant, u64), (usize, Input)>,
    queued: u64,
    random: Stream,
    /// The message loss rate, in thousandths.
    pub loss_permille: u64,
    /// Restricts that loss to the messages from and to this node.
    pub lossy_node: Option<usize>,
    /// Messages of these kinds are lost.
    pub lost_kinds: BTreeSet<u16>,
    /// These nodes are partitioned from all other nodes.
    pub side: BTreeSet<usize>,
    /// The error of all wall clocks, in milliseconds.
    pub clock_error_ms: i64,
    /// Bytes of messages sent, by node.
    pub sent_bytes: Vec<u64>,
    /// Every message ever sent.
    pub messages: Vec<Vec<u8>>,
    /// The sender and receiver of each entry in `messages`.
    pub routes: Vec<(NodeId, NodeId)>,
    /// Changes the configuration of each node that starts.
    tune: fn(&mut Config),
}

pub struct Node {
    pub id: NodeId,
    pub core: Option<Cluster>,
    pub disk: Vec<Vec<u8>>,
    pub containers: BTreeMap<TaskId, TaskOrder>,
    /// The number of containers that this node has started.
    pub started: usize,
    files: Files,
    pub events: Vec<Event>,
    /// Returns `true` for the tasks that fail on this node before their process starts.
    pub refuses: fn(&TaskOrder) -> bool,
    /// The number of tasks that have failed in that way.
    pub refused: usize,
    /// The node crashes as soon as this many more records are durable.
    pub crash_after_persists: Option<usize>,
    /// Follows the core in the way that its views do.
    reported: Reported,
    epoch: u64,
    contacts: Vec<(NodeId, SocketAddr)>,
}

pub fn node_id(number: usize) -> NodeId {
    NodeId([number as u8 * 10 + 1; 32])
}

pub fn meta(number: usize) -> NodeMeta {
    let address = |port| SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, number as u8 + 1)), port);
    NodeMeta {
        tunnel: address(7947),
        os: "linux".to_string(),
        architecture: "amd64".to_string(),
        nano_cpus: 2_000_000_000,
        memory_bytes: 1 << 32,
        ..NodeMeta::new(Name::new(&format!("node-{number}")).unwrap(), address(7946), Role::Manager)
    }
}

pub fn spec(name: &str, replicas: u32) -> ServiceSpec {
    let digest = Some("sha256:00".to_string());
    let task = TaskSpec::new(ImageRef { reference: "web:latest".to_string(), digest });
    ServiceSpec::new(Name::new(name).unwrap(), replicas, task)
}

/// Runs the previous release on each node until the node restarts.
pub fn replaced_at_restart(config: &mut Config) {
    config.meta.wire_version = if config.epoch == 1 { FORMAT_OLDEST } else { FORMAT };
}

impl World {
    /// Creates `count` nodes. The first node creates the cluster, and the others use it as their contact.
    pub fn new(count: usize) -> Self {
        Self::tuned(count, |_| {})
    }

    /// Like [`Self::new`], but waits until all nodes have joined and agree.
    pub fn settled(count: usize) -> Self {
        let mut world = Self::new(count);
        world.run_until("the format is raised", |world| world.agreed() && world.core(0).intent().format() == FORMAT);
        world
    }

    /// Like [`Self::settled`], but an operator holds the cluster at the format of the previous release.
    pub fn in_previous_format(count: usize) -> Self {
        let mut world = Self::tuned(count, replaced_at_restart);
        world.run_until("all nodes agree", Self::agreed);

        world.restart(0);
        world.apply(0, Command::HoldFormat(true)).unwrap();
        for number in 1..count {
            world.restart(number);
        }
        world.run(Duration::from_mins(1));
        assert_eq!(world.core(0).intent().format(), FORMAT_OLDEST);
        world
    }

    /// Ends the partition, and waits until all nodes agree.
    pub fn heal(&mut self) {
        self.side.clear();
        self.run_until("all nodes agree", Self::agreed);
    }

    /// Like [`Self::new`], but `tune` changes each node's configuration.
    pub fn tuned(count: usize, tune: fn(&mut Config)) -> Self {
        let mut world = Self::stopped(count, tune);
        world.start_all();
        world
    }

    /// Creates nodes that have empty disks and do not run yet.
    fn stopped(count: usize, tune: fn(&mut Config)) -> Self {
        let mut world = Self {
            nodes: Vec::new(),
            now: Instant::from_micros(1_000_000),
            queue: BTreeMap::new(),
            queued: 0,
            random: Stream::new(&[7; 32], "world"),
            loss_permille: 0,
            lossy_node: None,
            lost_kinds: BTreeSet::new(),
            side: BTreeSet::new(),
            clock_error_ms: 0,
            sent_bytes: vec![0; count],
            messages: Vec::new(),
            routes: Vec::new(),
            tune,
        };

        for number in 0..count {
            let contacts = if number == 0 { Vec::new() } else { vec![(node_id(0), meta(0).gossip)] };
            world.nodes.push(Node {
                id: node_id(number),
                core: None,
                disk: Vec::new(),
                containers: BTreeMap::new(),
                started: 0,
                files: Files::default(),
                events: Vec::new(),
                refuses: |_| false,
                refused: 0,
                crash_after_persists: None,
                reported: Reported::default(),
                epoch: 0,
                contacts,
            });
        }
        world
    }

    pub fn now(&self) -> Now {
        Now {
            mono: self.now,
            wall_ms: (START_MS + self.now.as_micros() / 1_000).saturating_add_signed(self.clock_error_ms),
        }
    }

    pub fn start_all(&mut self) {
        for number in 0..self.nodes.len() {
            self.start(number);
        }
    }

    /// Kills a node, starts it a second later, and waits until it has caught up.
    pub fn restart(&mut self, number: usize) {
        self.crash(number);
        self.run(Duration::from_secs(1));
        self.start(number);
        self.run_until("the node has settled", |world| world.views(number).settled);
    }

    /// Starts a node from its disk.
    pub fn start(&mut self, number: usize) {
        self.start_with(number, None);
    }

    /// Starts a node from its disk, and from the remains of an earlier log.
    pub fn start_with(&mut self, number: usize, damaged_log: Option<shoal_cluster::record::DamagedLog>) {
        let now = self.now();
        let node = &mut self.nodes[number];
        node.epoch += 1;
        node.reported = Reported::default();

        let mut config = Config::new([3; 32], node.epoch, meta(number), node.contacts.clone(), HashSigner::manager());
        (self.tune)(&mut config);
        config.damaged_log = damaged_log;
        let mut seed = [number as u8; 32];
        seed[0] = node.epoch as u8;
        node.core = Some(Cluster::restore(node.id, config, seed, now, node.disk.clone().into_iter()).unwrap());

        let found = node.containers.values().map(|order| (order.clone(), TaskState::Running)).collect();
        self.forget_findings(number);
        self.drain(number);
        self.report_changed_volumes(number);
        self.input(number, Input::Images(BTreeSet::from(["web:latest@sha256:00".to_string()])));
        self.input(number, Input::Task(TaskEvent::Recovered(found)));

        let id = self.nodes[number].id;
        for other in (0..self.nodes.len()).filter(|other| *other != number) {
            if self.nodes[other].core.is_some() {
                let peer = self.nodes[other].id;
                self.later(number, Input::PeerConnected(peer));
                self.later(other, Input::PeerConnected(id));
            }
        }
    }

    /// Kills a node as SIGKILL does. Its containers keep running, and its disk keeps the durable records.
    pub fn crash(&mut self, number: usize) {
        self.nodes[number].core = None;
        self.nodes[number].crash_after_persists = None;
        let id = self.nodes[number].id;
        self.queue.retain(|_, (to, _)| *to != number);

        for other in 0..self.nodes.len() {
            if self.nodes[other].core.is_some() {
                self.later(other, Input::PeerLost(id));
            }
        }
    }

    /// Restores an old disk on a stopped node and resets the node's epoch.
    pub fn restore_disk(&mut self, number: usize, disk: Vec<Vec<u8>>) {
        self.nodes[number].disk = disk;
        self.nodes[number].epoch = 0;
    }

    /// Replaces a node's disk with a snapshot of its core, as the store does during compaction.
    pub fn compact(&mut self, number: usize) {
        self.nodes[number].disk = self.core(number).snapshot();
    }

    pub fn core(&self, number: usize) -> &Cluster {
        self.nodes[number].core.as_ref().unwrap()
    }

    pub fn views(&mut self, number: usize) -> &shoal_cluster::Views {
        self.nodes[number].core.as_mut().unwrap().views()
    }

    pub fn apply(&mut self, number: usize, command: Command) -> Result<Receipt, CommandError> {
        let now = self.now();
        let receipt = self.nodes[number].core.as_mut().unwrap().apply(now, command);
        self.drain(number);
        receipt
    }

    pub fn input(&mut self, number: usize, input: Input) {
        let now = self.now();
        if let Some(core) = &mut self.nodes[number].core {
            core.handle(now, input);
            self.drain(number);
        }
    }

    fn later(&mut self, number: usize, input: Input) {
        self.queued += 1;
        self.queue.insert((self.now + DELAY, self.queued), (number, input));
    }

    fn drain(&mut self, number: usize) {
        while let Some(action) = self.nodes[number].core.as_mut().and_then(Cluster::poll) {
            match action {
                Action::Persist(record) => {
                    let node = &mut self.nodes[number];
                    node.disk.push(record);
                    if let Some(left) = &mut node.crash_after_persists {
                        *left -= 1;
                        if *left == 0 {
                            return self.crash(number);
                        }
                    }
                }
                Action::Send { to, message } => self.send(number, to, message),
                Action::Task(command) => self.task(number, command),
                Action::Notify(event) => self.nodes[number].events.push(event),
            }
        }
        self.check_host_paths(number);
    }

    fn send(&mut self, number: usize, to: NodeId, message: Vec<u8>) {
        self.sent_bytes[number] += message.len() as u64;
        self.messages.push(message.clone());
        self.routes.push((self.nodes[number].id, to));

        let kind = wire::open_envelope(&message, MESSAGE_BYTES_MAX).unwrap().kind;
        let is_lossy = self.lossy_node.is_none_or(|lossy| lossy == number || self.nodes[lossy].id == to);
        let lost = (self.random.below(1_000) < self.loss_permille && is_lossy) || self.lost_kinds.contains(&kind);
        let target = self.nodes.iter().position(|node| node.id == to && node.core.is_some());
        let apart = |target: &usize| self.side.contains(target) != self.side.contains(&number);
        if let Some(target) = target.filter(|target| !lost && !apart(target)) {
            let from = self.nodes[number].id;
            self.later(target, Input::Received { from, message });
        }
    }

    fn task(&mut self, number: usize, command: TaskCommand) {
        let node = &self.nodes[number];
        match command {
            TaskCommand::Start(order) if (node.refuses)(&order) || node.files.lacks_source(&order) => {
                self.nodes[number].refused += 1;
                let error = format!("cannot create container {}", order.id);
                self.later(number, Input::Task(TaskEvent::StartFailed { id: order.id, exit_code: None, error }));
            }
            TaskCommand::Start(order) => {
                let id = order.id;
                self.nodes[number].started += 1;
                self.nodes[number].containers.insert(id, order);
                self.later(number, Input::Task(TaskEvent::Starting(id)));
                self.later(number, Input::Task(TaskEvent::Running(id)));
            }
            TaskCommand::Prepare(order) => self.later(number, Input::Task(TaskEvent::Prepared(order.id))),
            TaskCommand::Stop(id) | TaskCommand::Drain(id) => {
                self.write_at_stop(number, &id);
                self.nodes[number].containers.remove(&id);
                let ended = TaskEvent::Ended { id, exit_code: Some(0), error: String::new() };
                self.later(number, Input::Task(ended));
            }
            TaskCommand::Remove(id) => {
                self.nodes[number].containers.remove(&id);
            }
        }
    }

    /// Advances the clock without running any node, as if all machines were paused.
    pub fn pause(&mut self, time: Duration) {
        self.now = self.now + time;
    }

    /// Advances the clock by `time`.
    pub fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.step(end) {}
        self.now = end;
        self.check_views();
    }

    /// Fails if a node's incrementally updated views differ from rebuilt views. The traffic so far selects the node.
    fn check_views(&mut self) {
        let number = self.messages.len() % self.nodes.len();
        let Node { core: Some(core), reported, .. } = &mut self.nodes[number] else { return };

        let mut rebuilt = Reported::default();
        rebuilt.update(core.state());
        reported.update(core.state());
        assert_eq!(*reported, rebuilt);
    }

    /// Advances the clock until `done` returns `true`, and returns the elapsed time. Panics after a simulated minute.
    pub fn run_until(&mut self, what: &str, mut done: impl FnMut(&mut Self) -> bool) -> Duration {
        let start = self.now;
        while !done(self) {
            assert!(self.now.since(start) < Duration::from_mins(1), "timed out after a minute waiting until {what}");
            let end = self.now + Duration::from_millis(20);
            while self.step(end) {}
            self.now = end;
            self.check_views();
        }
        self.now.since(start)
    }

    /// Handles the next message or timer. Returns `false` if nothing is due by `end`.
    fn step(&mut self, end: Instant) -> bool {
        let due = |node: &Node| node.core.as_ref().map(Cluster::poll_timeout);
        let timer = self.nodes.iter().enumerate().filter_map(|(number, node)| Some((due(node)?, number))).min();
        let message = self.queue.first_key_value().map(|(key, _)| *key);

        match (timer, message) {
            (timer, Some(key)) if key.0 <= end && timer.is_none_or(|(at, _)| key.0 <= at) => {
                self.now = self.now.max(key.0);
                let (number, input) = self.queue.remove(&key).unwrap();
                self.input(number, input);
                true
            }
            (Some((at, number)), _) if at <= end => {
                self.now = self.now.max(at);
                self.input(number, Input::Timeout);
                let next = self.nodes[number].core.as_ref().map(Cluster::poll_timeout);
                assert!(next.is_none_or(|next| next > at), "node {number} is due again at once");
                true
            }
            _ => false,
        }
    }

    /// Returns `true` if all running nodes have the same intent and plan, and each node knows that its peers do.
    pub fn agreed(&mut self) -> bool {
        let agreements: Vec<_> = self
            .nodes
            .iter_mut()
            .filter_map(|node| node.core.as_mut())
            .map(|core| core.views().agreement.clone())
            .collect();

        let first = &agreements[0];
        agreements.iter().all(|agreement| {
            let peers = agreement.peers.values();
            agreement.intent == first.intent
                && agreement.plan == first.plan
                && agreement.peers.len() + 1 == agreements.len()
                && peers
                    .into_iter()
                    .all(|peer| peer.intent == first.intent && peer.plan == first.plan && peer.behind == 0)
        })
    }

    pub fn services(&mut self, number: usize) -> Vec<(String, u64, u32)> {
        let service = |service: &shoal_cluster::intent::model::service::Service| {
            (service.spec.name.to_string(), service.version, service.spec.replicas)
        };
        self.views(number).services.iter().map(service).collect()
    }
}
