//! Assigns each peer to a shard, whose thread runs the peer's connections and forwards its packets.
//!
//! The assignment is local, and outlives the peer's connections, so that a new connection cannot reorder the packets
//! that wait for it. See `docs/internals/network.md#threads`.

use std::net::SocketAddr;

use shoal_cluster::id::NodeId;

use super::{Peer, Peers};

/// The number of peers in each shard.
pub(super) struct ShardSizes(Vec<usize>);

impl ShardSizes {
    pub(super) fn new(shards: usize, assigned: impl Iterator<Item = usize>) -> Self {
        let mut sizes = vec![0; shards];
        for shard in assigned {
            sizes[shard] += 1;
        }
        Self(sizes)
    }

    /// Adds a peer to the smallest shard. The first shard is filled last, because its thread also reads the TUN.
    pub(super) fn assign(&mut self) -> usize {
        let shard = (0..self.0.len()).rev().min_by_key(|shard| self.0[*shard]).unwrap_or(0);
        self.0[shard] += 1;
        shard
    }
}

impl Peer {
    /// Returns the peer's shard. Only the first shard sends over data channels, which it spreads over all threads.
    pub(super) fn shard(&self) -> usize {
        if self.uses_channel { 0 } else { self.assigned_shard }
    }
}

impl Peers {
    pub(crate) fn shard_of(&self, peer: &NodeId) -> usize {
        self.state().peers.get(peer).map_or(0, Peer::shard)
    }

    /// Returns the shard that accepts a connection from `address`.
    ///
    /// The handshake has not identified the peer yet, so this is a guess. A connection in another shard than its
    /// peer's works too, but two threads share its lock.
    pub(crate) fn accepting_shard(&self, address: SocketAddr) -> usize {
        if let Some((_, peer)) = self.relays.nodes_of(address) {
            return self.shard_of(&peer);
        }

        let plain = |address: SocketAddr| (address.ip().to_canonical(), address.port());
        self.state().peers.values().find(|peer| plain(peer.endpoint) == plain(address)).map_or(0, Peer::shard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_peers_fill_the_smallest_shards() {
        let mut empty = ShardSizes::new(3, std::iter::empty());
        assert_eq!([(); 4].map(|()| empty.assign()), [2, 1, 0, 2]);

        let mut uneven = ShardSizes::new(3, [0, 2, 2].into_iter());
        assert_eq!([(); 3].map(|()| uneven.assign()), [1, 1, 0]);
    }
}
