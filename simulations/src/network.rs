//! The simulated network decides whether and when messages arrive, and tracks which nodes are connected.

use std::collections::BTreeSet;

use shoal_cluster::seed::Stream;

use crate::nat::Topology;
use crate::options::{Fault, Options};

/// The minimum delay between two nodes, in microseconds.
const LAN_DELAY_US: u64 = 200;
/// The maximum jitter on a healthy LAN.
const LAN_JITTER_US: u64 = 800;
/// The delay that [`Fault::Delay`] adds to every message.
const FAR_DELAY_US: u64 = 40_000;
/// The maximum jitter that [`Fault::Reorder`] adds.
const REORDER_US: u64 = 80_000;
/// How many of every thousand messages are lost, duplicated and truncated when those faults are enabled.
const LOSS_PERMILLE: u64 = 50;
const DUPLICATE_PERMILLE: u64 = 30;
const TRUNCATE_PERMILLE: u64 = 5;

/// The state of all links.
#[derive(Clone, Debug)]
pub(crate) struct Network {
    random: Stream,
    loss: u64,
    duplicate: u64,
    truncate: u64,
    delay_us: u64,
    jitter_us: u64,
    /// The nodes on one side of the partition. Empty if there is no partition.
    split: BTreeSet<usize>,
    /// The one-way links that drop all messages.
    cut: BTreeSet<(usize, usize)>,
    pub(crate) topology: Topology,
    /// For each pair, whether it has exchanged a message since both started.
    connected: Vec<Vec<bool>>,
    /// The number of messages and bytes sent.
    pub(crate) sent: (u64, u64),
    /// The number of messages that were lost, duplicated and truncated.
    pub(crate) lost: u64,
    pub(crate) doubled: u64,
    pub(crate) truncated: u64,
}

/// One copy of a message in transit.
#[derive(Debug)]
pub(crate) struct Delivery {
    pub(crate) delay_us: u64,
    pub(crate) bytes: Vec<u8>,
}

impl Network {
    pub(crate) fn new(options: &Options) -> Self {
        let only = |fault, value| if options.has(fault) { value } else { 0 };
        Self {
            random: options.stream("network"),
            loss: only(Fault::Loss, LOSS_PERMILLE),
            duplicate: only(Fault::Duplicate, DUPLICATE_PERMILLE),
            truncate: only(Fault::Truncate, TRUNCATE_PERMILLE),
            delay_us: LAN_DELAY_US + only(Fault::Delay, FAR_DELAY_US),
            jitter_us: LAN_JITTER_US + only(Fault::Reorder, REORDER_US),
            split: BTreeSet::new(),
            cut: BTreeSet::new(),
            topology: Topology::default(),
            connected: vec![vec![false; options.nodes]; options.nodes],
            sent: (0, 0),
            lost: 0,
            doubled: 0,
            truncated: 0,
        }
    }

    /// Adds a node to the network.
    pub(crate) fn admit(&mut self) {
        for peers in &mut self.connected {
            peers.push(false);
        }
        self.connected.push(vec![false; self.connected.len() + 1]);
    }

    /// Partitions the network, so that no messages pass between `side` and the other nodes.
    pub(crate) fn split(&mut self, side: BTreeSet<usize>) {
        self.split = side;
    }

    /// Drops all messages from one node to another.
    pub(crate) fn cut(&mut self, from: usize, to: usize) {
        self.cut.insert((from, to));
    }

    /// Sets the one-way delay and the loss of every link.
    pub(crate) fn degrade(&mut self, delay_ms: u32, loss_permille: u64) {
        self.delay_us = LAN_DELAY_US + u64::from(delay_ms) * 1_000;
        self.loss = loss_permille;
    }

    /// Removes the partition and restores all links.
    pub(crate) fn join(&mut self) {
        self.split.clear();
        self.cut.clear();
    }

    /// Disables all network faults permanently.
    pub(crate) fn heal(&mut self) {
        self.join();
        self.topology = Topology::default();
        self.loss = 0;
        self.duplicate = 0;
        self.truncate = 0;
        self.delay_us = LAN_DELAY_US;
        self.jitter_us = LAN_JITTER_US;
    }

    /// Returns `true` if messages can pass in this direction.
    pub(crate) fn passes(&self, from: usize, to: usize) -> bool {
        self.split.contains(&from) == self.split.contains(&to)
            && !self.cut.contains(&(from, to))
            && self.hops(from, to) > 0
    }

    /// Returns the number of links that a message crosses, or 0 if routers leave no path.
    fn hops(&self, from: usize, to: usize) -> u64 {
        self.topology.hops(from, to, self.connected.len()).unwrap_or(0)
    }

    /// Returns `true` if messages can pass between two nodes in both directions.
    pub(crate) fn passes_both_ways(&self, a: usize, b: usize) -> bool {
        self.passes(a, b) && self.passes(b, a)
    }

    /// Returns the zero, one or two copies of the message that will arrive.
    pub(crate) fn carry(&mut self, from: usize, to: usize, bytes: Vec<u8>) -> [Option<Delivery>; 2] {
        self.sent.0 += 1;
        self.sent.1 += bytes.len() as u64;
        self.topology.set_running(from, true);

        let hops = self.hops(from, to);
        if !self.passes(from, to) || self.happens(self.loss.saturating_mul(hops)) {
            self.lost += 1;
            return [None, None];
        }

        let duplicate = self.happens(self.duplicate).then(|| bytes.clone());
        self.doubled += u64::from(duplicate.is_some());
        [Some(self.copy(bytes, hops)), duplicate.map(|bytes| self.copy(bytes, hops))]
    }

    fn copy(&mut self, mut bytes: Vec<u8>, hops: u64) -> Delivery {
        if self.happens(self.truncate) {
            let length = self.random.below(bytes.len() as u64 + 1) as usize;
            bytes.truncate(length);
            self.truncated += 1;
        }
        let delay_us = self.delay_us * hops + self.random.below(self.jitter_us);
        Delivery { delay_us, bytes }
    }

    fn happens(&mut self, permille: u64) -> bool {
        permille > 0 && self.random.below(1_000) < permille
    }

    /// Connects the pair. Returns `true` if it was not connected before.
    pub(crate) fn connect(&mut self, a: usize, b: usize) -> bool {
        self.connected[b][a] = true;
        !std::mem::replace(&mut self.connected[a][b], true)
    }

    /// Returns `true` if the pair has a connection.
    pub(crate) fn connected(&self, a: usize, b: usize) -> bool {
        self.connected[a][b]
    }

    /// Drops all connections of `node` and returns its former peers.
    pub(crate) fn disconnect(&mut self, node: usize) -> Vec<usize> {
        let peers: Vec<usize> = (0..self.connected.len()).filter(|peer| self.connected[node][*peer]).collect();
        for peer in &peers {
            self.connected[node][*peer] = false;
            self.connected[*peer][node] = false;
        }
        peers
    }
}
