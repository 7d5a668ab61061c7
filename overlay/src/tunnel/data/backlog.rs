//! Holds outgoing packets for peers that have no tunnel at the moment, for example during a daemon restart.
//!
//! A dropped TCP segment costs its connection at least 200 ms, and twice as long after each further loss. A segment
//! that waits here is delayed only until the tunnel is up.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use shoal_cluster::id::NodeId;

use crate::packet::forward::DropReason;
use crate::packet::offload::Offload;

/// How long a packet waits for a tunnel.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(2);
/// The memory limit for one peer, which is the size of Linux's largest default TCP send buffer.
const PEER_BYTES_MAX: usize = 4 << 20;
/// The memory limit for all peers of a shard together.
const BYTES_MAX: usize = 16 << 20;

/// A packet that waits for a tunnel.
#[derive(Debug)]
pub(super) struct Waiting {
    pub(super) offload: Offload,
    pub(super) packet: Vec<u8>,
    since: Instant,
}

#[derive(Debug, Default)]
struct Queue {
    packets: VecDeque<Waiting>,
    bytes: usize,
}

/// The waiting packets of all peers. It contains no empty queues.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    queues: BTreeMap<NodeId, Queue>,
    bytes: usize,
}

impl Backlog {
    pub(super) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    pub(super) fn contains(&self, peer: &NodeId) -> bool {
        self.queues.contains_key(peer)
    }

    /// Returns the peers that have waiting packets.
    pub(super) fn peers(&self) -> Vec<NodeId> {
        self.queues.keys().copied().collect()
    }

    /// Adds a packet, unless it would exceed a memory limit.
    pub(super) fn push(
        &mut self,
        peer: NodeId,
        offload: Offload,
        packet: &[u8],
        now: Instant,
    ) -> Result<(), DropReason> {
        let bytes = memory(packet);
        let peer_bytes = self.queues.get(&peer).map_or(0, |queue| queue.bytes);
        if peer_bytes + bytes > PEER_BYTES_MAX || self.bytes + bytes > BYTES_MAX {
            return Err(DropReason::NotConnected);
        }

        let queue = self.queues.entry(peer).or_default();
        queue.packets.push_back(Waiting { offload, packet: packet.to_vec(), since: now });
        queue.bytes += bytes;
        self.bytes += bytes;
        Ok(())
    }

    /// Removes the oldest packet for `peer`.
    pub(super) fn pop(&mut self, peer: &NodeId) -> Option<Waiting> {
        let queue = self.queues.get_mut(peer)?;
        let waiting = queue.packets.pop_front()?;
        queue.bytes -= memory(&waiting.packet);
        self.bytes -= memory(&waiting.packet);

        if queue.packets.is_empty() {
            self.queues.remove(peer);
        }
        Some(waiting)
    }

    /// Removes the oldest packet for `peer` if it has waited for [`WAIT_MAX`].
    pub(super) fn pop_expired(&mut self, peer: &NodeId, now: Instant) -> Option<Waiting> {
        let oldest = self.queues.get(peer)?.packets.front()?;
        if now.duration_since(oldest.since) >= WAIT_MAX { self.pop(peer) } else { None }
    }
}

fn memory(packet: &[u8]) -> usize {
    packet.len() + size_of::<Waiting>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_leave_in_order_or_expire() {
        let peer = NodeId([1; 32]);
        let start = Instant::now();
        let mut backlog = Backlog::default();
        for number in 0..3 {
            backlog.push(peer, Offload::default(), &[number], start + WAIT_MAX * number.into()).unwrap();
        }

        assert_eq!(backlog.pop_expired(&peer, start + WAIT_MAX).unwrap().packet, [0]);
        assert!(backlog.pop_expired(&peer, start + WAIT_MAX).is_none());
        assert_eq!([(); 2].map(|()| backlog.pop(&peer).unwrap().packet), [[1], [2]]);
        assert!(backlog.is_empty());
        assert_eq!(backlog.bytes, 0);
    }

    #[test]
    fn memory_is_limited_per_peer_and_in_total() {
        let packet = vec![0; (1 << 20) - size_of::<Waiting>()];
        let mut backlog = Backlog::default();
        let accepted = [1, 2, 3, 4, 5].map(|peer| {
            let push = |_: &u8| backlog.push(NodeId([peer; 32]), Offload::default(), &packet, Instant::now()).is_ok();
            (0..10).filter(push).count()
        });

        assert_eq!(accepted, [4, 4, 4, 4, 0]);
        assert_eq!(backlog.peers().len(), 4);
    }
}
