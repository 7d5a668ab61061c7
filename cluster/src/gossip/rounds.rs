//! Schedules anti-entropy rounds, remembers the last summary of each peer, and tracks whether this node has caught up.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::time::Duration;

use super::message::{Span, StateHashes};
use crate::clock::Instant;
use crate::id::NodeId;
use crate::seed::Stream;

/// The maximum number of rounds that one request for a comparison starts.
const AT_ONCE_MAX: usize = 100;

/// Whether this node has caught up with the cluster and acts on the plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Settling {
    /// The initial state if the log is damaged. No timeout ends it.
    Recovering,
    /// The initial state if other members are known, because they may have newer data. It ends after the first round
    /// in which this node lacks nothing, or at `until`.
    Waiting { until: Instant },
    /// The final state.
    Settled,
}

/// The last known state of a peer.
#[derive(Clone, Copy, Debug)]
pub struct PeerState {
    pub hashes: StateHashes,
    /// The number of intent writes that this node has and the peer lacked.
    pub behind: u64,
    /// The time at which this state was received.
    pub at: Instant,
    /// The time at which the peer first reported its current intent digest.
    pub intent_since: Instant,
    /// The running totals while the peer's state arrives in several messages.
    gathered: Option<Gathered>,
}

#[derive(Clone, Copy, Debug)]
struct Gathered {
    behind: u64,
    lacking: bool,
}

#[derive(Clone, Debug)]
pub struct Rounds {
    interval: Duration,
    next: Instant,
    random: Stream,
    /// The peers with which a round starts in this turn.
    due: BTreeSet<NodeId>,
    /// Whether an extra round with a manager has been started since the last regular round.
    asked_manager: bool,
    peers: BTreeMap<NodeId, PeerState>,
    settling: Settling,
}

impl Rounds {
    /// Creates the schedule. A node that is `alone` settles immediately, and any other node at `until` at the latest.
    pub fn new(interval: Duration, alone: bool, until: Instant, random: Stream, now: Instant) -> Self {
        let settling = if alone { Settling::Settled } else { Settling::Waiting { until } };
        Self {
            interval,
            next: now,
            random,
            due: BTreeSet::new(),
            asked_manager: false,
            peers: BTreeMap::new(),
            settling,
        }
    }

    pub fn settling(&self) -> Settling {
        self.settling
    }

    pub(super) fn set_settling(&mut self, settling: Settling) {
        self.settling = settling;
    }

    /// Starts a round with this peer in the current turn.
    pub fn sync_now(&mut self, peer: NodeId) {
        self.due.insert(peer);
    }

    /// Starts a round with one of these managers, at most once between two regular rounds.
    ///
    /// Only managers are trusted to state that a range of another node's writes is complete.
    pub fn sync_with_one_of(&mut self, managers: &[NodeId]) {
        if !self.asked_manager {
            self.asked_manager = true;
            self.due.extend(self.random.choose(managers, 1));
        }
    }

    /// Starts rounds with up to `most` of these peers in the current turn.
    pub fn sync_with_some_of(&mut self, peers: &[NodeId], most: usize) {
        self.due.extend(self.random.choose(peers, most.min(AT_ONCE_MAX)));
    }

    /// Returns `true` if [`Self::ask`] has work to do.
    pub fn is_due(&self, now: Instant) -> bool {
        !self.due.is_empty() || now >= self.next
    }

    /// Returns the peers to start a round with: the requested peers, plus one member of `up` if a regular round is
    /// due.
    pub fn ask(&mut self, now: Instant, up: &[NodeId]) -> Vec<NodeId> {
        let mut asked = core::mem::take(&mut self.due);
        if now >= self.next {
            self.next = now + scaled(self.jittered(), up.len());
            self.asked_manager = false;
            asked.extend(self.random.choose(up, 1));
        }
        asked.into_iter().collect()
    }

    /// Stops waiting for other members if the timeout has passed. Returns `true` if this node has just settled.
    pub fn give_up(&mut self, now: Instant) -> bool {
        match self.settling {
            Settling::Waiting { until } if now >= until => self.settle(),
            Settling::Recovering | Settling::Waiting { .. } | Settling::Settled => false,
        }
    }

    /// Returns the next time at which [`Self::ask`] or [`Self::give_up`] has work to do.
    pub fn deadline(&self) -> Instant {
        match self.settling {
            Settling::Waiting { until } => until.min(self.next),
            Settling::Recovering | Settling::Settled => self.next,
        }
    }

    /// Records a peer's summary. `same` is `true` if the peer has the same data as this node.
    ///
    /// Returns `true` if this node has just settled.
    pub fn summary(&mut self, now: Instant, peer: NodeId, hashes: StateHashes, same: bool) -> bool {
        let behind = if same { 0 } else { self.peers.get(&peer).map_or(0, |state| state.behind) };
        let intent_since = self.intent_since(now, &peer, &hashes);
        self.peers.insert(peer, PeerState { hashes, behind, at: now, intent_since, gathered: None });
        same && self.settle()
    }

    /// Records the comparison of one span with a peer, which lacks `behind` writes in that span. `lacking` is `true`
    /// if this node lacks something that the peer has.
    ///
    /// Returns `true` if this node has just settled.
    pub fn known(
        &mut self,
        now: Instant,
        peer: NodeId,
        hashes: StateHashes,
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

        let behind = before.map_or(0, |state| state.behind);
        let intent_since = self.intent_since(now, &peer, &hashes);
        let mut state = PeerState { hashes, behind, at: now, intent_since, gathered };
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

    /// Returns the last known state of one peer.
    pub fn peer(&self, peer: &NodeId) -> Option<&PeerState> {
        self.peers.get(peer)
    }

    pub fn retain(&mut self, keep: impl Fn(&NodeId) -> bool) {
        self.peers.retain(|peer, _| keep(peer));
    }

    fn intent_since(&self, now: Instant, peer: &NodeId, hashes: &StateHashes) -> Instant {
        let unchanged = self.peers.get(peer).filter(|state| state.hashes.intent == hashes.intent);
        unchanged.map_or(now, |state| state.intent_since)
    }

    fn settle(&mut self) -> bool {
        let was_waiting = matches!(self.settling, Settling::Waiting { .. });
        if was_waiting {
            self.settling = Settling::Settled;
        }
        was_waiting
    }

    /// Returns 75 % to 125 % of the interval, so that nodes that started together do not run their rounds together.
    fn jittered(&mut self) -> Duration {
        let micros = u64::try_from(self.interval.as_micros()).unwrap_or(u64::MAX / 2);
        Duration::from_micros(micros / 4 * 3 + self.random.below(micros / 2 + 1))
    }
}

/// Scales the interval with the cluster size. A round costs more in a large cluster, and pushes deliver most changes.
fn scaled(interval: Duration, others: usize) -> Duration {
    interval.saturating_mul(u32::try_from(others / OTHERS_PER_INTERVAL).unwrap_or(u32::MAX).max(1))
}

/// The time between rounds grows by one interval for each group of this many other members.
const OTHERS_PER_INTERVAL: usize = 100;
