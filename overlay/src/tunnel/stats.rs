//! Counters that the data threads update and any thread can read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use shoal_cluster::id::NodeId;

use crate::packet::forward::DropReason;

/// Traffic totals since the overlay started. Segments that cross the TUN together are counted as one packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stats {
    /// Inner packets sent to peers.
    pub packets_out: u64,
    /// Bytes of inner packets sent to peers.
    pub bytes_out: u64,
    /// Inner packets received from peers and delivered to this host.
    pub packets_in: u64,
    /// Bytes of inner packets received from peers and delivered to this host.
    pub bytes_in: u64,
    /// Dropped packets in both directions, by reason.
    pub drops: [(DropReason, u64); DropReason::ALL.len()],
    /// The peers that are currently connected.
    pub connected: BTreeSet<NodeId>,
    /// The peers with an open data channel. Packets to the other connected peers travel in QUIC datagrams.
    pub channels: BTreeSet<NodeId>,
    /// The peers that have no tunnel because none is needed.
    pub idle: BTreeSet<NodeId>,
    /// The other peers, and how long each has been disconnected.
    pub unconnected: BTreeMap<NodeId, Duration>,
}

impl Stats {
    /// Returns how many packets were dropped for this reason.
    pub fn dropped(&self, reason: DropReason) -> u64 {
        self.drops.iter().find(|(counted, _)| *counted == reason).map_or(0, |&(_, count)| count)
    }
}

#[derive(Clone, Copy, Debug)]
enum PeerState {
    Idle,
    Connected,
    Unconnected { since: Instant },
}

/// The live counters.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    packets_out: AtomicU64,
    bytes_out: AtomicU64,
    packets_in: AtomicU64,
    bytes_in: AtomicU64,
    drops: [AtomicU64; DropReason::ALL.len()],
    peers: Mutex<BTreeMap<NodeId, PeerState>>,
    channels: Mutex<BTreeSet<NodeId>>,
}

impl Counters {
    pub(crate) fn sent(&self, bytes: usize) {
        self.packets_out.fetch_add(1, Ordering::Relaxed);
        self.bytes_out.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(crate) fn received(&self, bytes: usize) {
        self.packets_in.fetch_add(1, Ordering::Relaxed);
        self.bytes_in.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(crate) fn dropped(&self, reason: DropReason) {
        self.drops[reason as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn set_connected(&self, peer: NodeId, connected: bool) {
        let state = if connected { PeerState::Connected } else { PeerState::Unconnected { since: Instant::now() } };
        self.peers.lock().insert(peer, state);
    }

    pub(crate) fn set_idle(&self, peer: NodeId) {
        self.peers.lock().insert(peer, PeerState::Idle);
    }

    pub(crate) fn forget(&self, peer: &NodeId) {
        self.peers.lock().remove(peer);
    }

    pub(crate) fn set_channels(&self, open: BTreeSet<NodeId>) {
        *self.channels.lock() = open;
    }

    pub(crate) fn read(&self) -> Stats {
        let mut idle = BTreeSet::new();
        let mut connected = BTreeSet::new();
        let mut unconnected = BTreeMap::new();
        for (&peer, state) in self.peers.lock().iter() {
            match state {
                PeerState::Idle => {
                    idle.insert(peer);
                }
                PeerState::Connected => {
                    connected.insert(peer);
                }
                PeerState::Unconnected { since } => {
                    unconnected.insert(peer, since.elapsed());
                }
            }
        }

        Stats {
            packets_out: self.packets_out.load(Ordering::Relaxed),
            bytes_out: self.bytes_out.load(Ordering::Relaxed),
            packets_in: self.packets_in.load(Ordering::Relaxed),
            bytes_in: self.bytes_in.load(Ordering::Relaxed),
            drops: DropReason::ALL.map(|reason| (reason, self.drops[reason as usize].load(Ordering::Relaxed))),
            connected,
            channels: self.channels.lock().clone(),
            idle,
            unconnected,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_drop_reason_has_its_own_counter() {
        let counters = Counters::default();
        for (index, reason) in DropReason::ALL.into_iter().enumerate() {
            for _ in 0..=index {
                counters.dropped(reason);
            }
        }

        let stats = counters.read();
        for (index, reason) in DropReason::ALL.into_iter().enumerate() {
            assert_eq!(stats.dropped(reason), index as u64 + 1);
        }
    }
}
