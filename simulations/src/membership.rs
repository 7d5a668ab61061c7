//! Measures membership at scale: failure detection time, false deaths and traffic.
//!
//! [`run`] runs a [`Scenario`] with a [`Protocol`] and returns [`Figures`]. Only the core's membership protocol runs,
//! so a thousand nodes or a simulated day are cheap. Other implementations of [`Protocol`] run in the same network
//! with the same seed (`simulations/tests/worlds/foca.rs`). See `docs/internals/testing.md#membership-at-scale`.

pub mod command;
mod figures;
mod network;
pub mod ours;
pub(crate) mod queue;

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_cluster::Instant;

pub use figures::{Figures, Spread};
pub use network::run;

/// The overhead of one message on a LAN, in bytes: length prefix 4, yamux 12, TLS 1.3 record 22, TCP with timestamps
/// 32, IPv4 20. Messages that share a TCP segment have less overhead.
pub const FRAMING_BYTES: u64 = 90;

/// One node of a membership protocol, as the harness drives it. Nodes are identified by their index.
pub trait Protocol: Sized {
    /// The messages between nodes.
    type Message: Clone;
    /// The state that survives a crash.
    type Disk: Clone + Default;

    /// Starts a node. At the start of a run, all `place.count` nodes know each other. A restarted node knows only a
    /// few contacts.
    fn start(place: &Place, disk: &mut Self::Disk, now: Instant) -> Self;
    /// Handles a message.
    fn handle(&mut self, now: Instant, from: usize, message: Self::Message);
    /// Handles a reset or refused connection to a peer.
    fn lost(&mut self, now: Instant, peer: usize);
    /// Handles a change of the peers whose hosts are silent. A protocol may ignore this.
    fn silent_hosts(&mut self, _now: Instant, _peers: &BTreeSet<usize>) {}
    /// Handles the timeout that [`Self::due`] announced.
    fn timeout(&mut self, now: Instant);
    /// Returns the time of the next timeout.
    fn due(&self) -> Instant;
    /// Returns the next output.
    fn poll(&mut self, disk: &mut Self::Disk) -> Option<Output<Self::Message>>;
}

/// The parameters with which a node starts.
#[derive(Clone, Debug)]
pub struct Place {
    /// The node's index.
    pub number: usize,
    /// The number of nodes.
    pub count: usize,
    /// The node's epoch, which counts its starts from 1.
    pub run: u64,
    pub seed: [u8; 32],
    /// The running nodes to join through. Empty at the start of a run.
    pub contacts: Vec<usize>,
}

/// A message that a node sends, or a change in its view of another node.
#[derive(Clone, Debug)]
pub enum Output<M> {
    Send {
        to: usize,
        message: M,
        /// The encoded length of the message.
        bytes: u64,
    },
    /// The node now considers this peer to be up.
    Up(usize),
    /// The node now suspects this peer.
    Suspect(usize),
    /// The node now considers this peer to be down.
    Down(usize),
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Scenario {
    pub nodes: usize,
    pub seed: u64,
    /// How many of every thousand messages are lost.
    pub loss_permille: u64,
    /// How many nodes are slow. Each message to or from a slow node takes up to `slow_delay` longer.
    pub slow: usize,
    /// The longest extra delay of a slow node.
    pub slow_delay: Duration,
    /// How many times a node crashes, is detected and restarts.
    pub crashes: usize,
    /// Whether a crashed node's host resets and refuses connections. Otherwise the host is silent.
    pub reset: bool,
    /// Whether nodes have tunnels, through which they find silent hosts.
    pub tunnels: bool,
    /// How long to run before the first crash.
    pub idle: Duration,
    /// How long all nodes may take to detect a crash.
    pub time_limit: Duration,
}

impl Default for Scenario {
    fn default() -> Self {
        Self {
            nodes: 100,
            seed: 1,
            loss_permille: 0,
            slow: 0,
            slow_delay: Duration::from_secs(5),
            crashes: 0,
            reset: false,
            tunnels: true,
            idle: Duration::from_mins(1),
            time_limit: Duration::from_mins(2),
        }
    }
}
