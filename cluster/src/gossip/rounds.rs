//! Rounds of anti-entropy: with whom and when, the last state of each peer, and whether this node has caught up.
//!
//! Input: time, peers that came up, and their summaries. Output: peers to open a round with, and the next deadline.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::time::Duration;

use super::message::{PlaneHashes, Span};
use crate::clock::Instant;
use crate::id::NodeId;
use crate::seed::Stream;

/// Rounds that are opened at once because somebody asks whether all agree.
const AT_ONCE_MAX: usize = 100;

/// Whether this node acts on what it knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Settling {
    /// The first state if others are known, since they may know more. Ends with the first round in which this node
    /// lacks nothing, or at `until`.
    Waiting {
        /// When this node gives up waiting.
        until: Instant,
    },
    /// This node acts. It never leaves this state.
    Settled,
}

/// The last known state of a peer.
#[derive(Clone, Copy, Debug)]
pub struct PeerState {
    /// Hashes of its planes.
    pub hashes: PlaneHashes,
    /// How many intent writes that are known here it lacked.
    pub behind: u64,
    /// When this was received.
    pub at: Instant,
    /// The sum so far, while what it knows arrives in several messages.
    gathered: Option<Gathered>,
}

#[derive(Clone, Copy, Debug)]
struct Gathered {
    behind: u64,
    lacking: bool,
}

/// The rounds of one node.
#[derive(Clone, Debug)]
pub struct Rounds {
    interval: Duration,
    next: Instant,
    random: Stream,
    /// Peers to open a round with at once.
    due: BTreeSet<NodeId>,
    /// Whether a manager was chosen since the last round.
    sought: bool,
    peers: BTreeMap<NodeId, PeerState>,
    settling: Settling,
}

impl Rounds {
    /// Makes the rounds of a node that settles at once if it is `alone`, otherwise at `until` at the latest.
    pub fn new(interval: Duration, alone: bool, until: Instant, random: Stream, now: Instant) -> Self {
        let settling = if alone { Settling::Settled } else { Settling::Waiting { until } };
        Self { interval, next: now, random, due: BTreeSet::new(), sought: false, peers: BTreeMap::new(), settling }
    }

    /// Returns whether this node acts yet.
    pub fn settling(&self) -> Settling {
        self.settling
    }

    /// Opens a round with this peer in the present turn.
    pub fn sync_now(&mut self, peer: NodeId) {
        self.due.insert(peer);
    }

    /// Opens a round with one of these managers, once between two regular rounds: only managers vouch that a range is
    /// complete.
    pub fn sync_with_one_of(&mut self, managers: &[NodeId]) {
        if !core::mem::replace(&mut self.sought, true) {
            self.due.extend(self.random.choose(managers, 1));
        }
    }

    /// Opens rounds with these peers in the present turn, if there are many with `most` of them.
    pub fn sync_with_some_of(&mut self, peers: &[NodeId], most: usize) {
        self.due.extend(self.random.choose(peers, most.min(AT_ONCE_MAX)));
    }

    /// Returns `true` if [`Self::ask`] has something to do.
    pub fn is_due(&self, now: Instant) -> bool {
        !self.due.is_empty() || now >= self.next
    }

    /// Returns with whom to open a round now: those that came up, and one random member of `up` if it is time.
    pub fn ask(&mut self, now: Instant, up: &[NodeId]) -> Vec<NodeId> {
        let mut asked = core::mem::take(&mut self.due);
        if now >= self.next {
            self.next = now + scaled(self.jittered(), up.len());
            self.sought = false;
            asked.extend(self.random.choose(up, 1));
        }
        asked.into_iter().collect()
    }

    /// Gives up waiting if it is time. Returns `true` if it was.
    pub fn give_up(&mut self, now: Instant) -> bool {
        match self.settling {
            Settling::Waiting { until } if now >= until => self.settle(),
            Settling::Waiting { .. } | Settling::Settled => false,
        }
    }

    /// Returns when [`Self::ask`] or [`Self::give_up`] has something to do at the latest.
    pub fn deadline(&self) -> Instant {
        match self.settling {
            Settling::Waiting { until } => until.min(self.next),
            Settling::Settled => self.next,
        }
    }

    /// Handles a peer's summary. `same` says whether it knows the same as this node. Returns `true` if this node
    /// settled by it.
    pub fn summary(&mut self, now: Instant, peer: NodeId, hashes: PlaneHashes, same: bool) -> bool {
        let behind = if same { 0 } else { self.peers.get(&peer).map_or(0, |state| state.behind) };
        self.peers.insert(peer, PeerState { hashes, behind, at: now, gathered: None });
        same && self.settle()
    }

    /// Handles what a peer knows of a span: how many writes it lacks there, and whether this node lacks some. Returns
    /// `true` if this node settled by it.
    pub fn known(
        &mut self,
        now: Instant,
        peer: NodeId,
        hashes: PlaneHashes,
        span: Span,
        behind: u64,
        lacking: bool,
    ) -> bool {
        let before = self.peers.get(&peer);
        let mut gathered = before.and_then(|state| state.gathered);
        if span.first == Span::ALL.first {
            gathered = Some(Gathered { behind: 0, lacking: false });
        }
        if let Some(gathered) = &mut gathered {
            gathered.behind = gathered.behind.saturating_add(behind);
            gathered.lacking |= lacking;
        }
        let mut state = PeerState { hashes, behind: before.map_or(0, |state| state.behind), at: now, gathered };
        let complete = gathered.filter(|_| span.last == Span::ALL.last);
        if let Some(complete) = complete {
            state.behind = complete.behind;
            state.gathered = None;
        }
        self.peers.insert(peer, state);
        complete.is_some_and(|complete| !complete.lacking) && self.settle()
    }

    /// Returns the last known state of each peer, in order of id.
    pub fn peers(&self) -> impl Iterator<Item = (&NodeId, &PeerState)> {
        self.peers.iter()
    }

    /// Forgets the state of the peers for which `keep` is false.
    pub fn retain(&mut self, keep: impl Fn(&NodeId) -> bool) {
        self.peers.retain(|peer, _| keep(peer));
    }

    fn settle(&mut self) -> bool {
        let was_waiting = self.settling != Settling::Settled;
        self.settling = Settling::Settled;
        was_waiting
    }

    /// Three to five quarters of the interval, so that nodes that started together do not open all their rounds
    /// together.
    fn jittered(&mut self) -> Duration {
        let micros = u64::try_from(self.interval.as_micros()).unwrap_or(u64::MAX / 2);
        Duration::from_micros(micros / 4 * 3 + self.random.below(micros / 2 + 1))
    }
}

/// Returns the time between rounds among so many others: most changes come by pushes, and a round costs more in a
/// larger shoal.
fn scaled(interval: Duration, others: usize) -> Duration {
    interval.saturating_mul(u32::try_from(others / OTHERS_PER_INTERVAL).unwrap_or(u32::MAX).max(1))
}

/// The time between rounds grows by one interval for each so many others.
const OTHERS_PER_INTERVAL: usize = 100;
