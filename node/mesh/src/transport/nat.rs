//! The transport's view of NAT: the addresses at which peers see this node, and other ways to dial a peer.
//!
//! See `docs/internals/protocol.md#gossip-across-nat`.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use parking_lot::Mutex;
use shoal_cluster::NodeId;

/// The ways to dial a peer, in addition to its advertised address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Alternatives {
    /// The addresses at which the peer was last reached or seen.
    pub observed: Vec<SocketAddr>,
    /// The peer's overlay address, if connections should go through the tunnel.
    pub tunnel: Option<SocketAddr>,
    /// Whether a router translates the connections. It can break them while both nodes are healthy.
    pub crosses_nat: bool,
}

impl Alternatives {
    /// Returns `true` if a router or a relay is between the two nodes.
    pub(super) fn is_indirect(&self) -> bool {
        self.crosses_nat || self.tunnel.is_some()
    }
}

/// An address at which a peer sees this node, and which is neither local nor advertised.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublicAddress {
    pub address: SocketAddr,
    /// Whether the peer has connected to this address, which shows that the router forwards it.
    pub is_reachable: bool,
}

/// The public address of this node that each peer last reported.
#[derive(Debug, Default)]
pub(super) struct PublicAddresses(Mutex<BTreeMap<NodeId, PublicAddress>>);

impl PublicAddresses {
    /// Records the report from a new connection. `None` means that the connection is not translated.
    pub(super) fn record(&self, peer: NodeId, reported: Option<PublicAddress>) {
        let mut addresses = self.0.lock();
        let Some(new) = reported else {
            addresses.remove(&peer);
            return;
        };

        // An outgoing connection does not show whether the address still accepts connections.
        let known = addresses.entry(peer).or_insert(new);
        if new.is_reachable || known.address.ip() != new.address.ip() {
            *known = new;
        }
    }

    pub(super) fn all(&self) -> BTreeMap<NodeId, PublicAddress> {
        self.0.lock().clone()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_stays_reachable_until_it_changes() {
        let peer = NodeId([1; 32]);
        let addresses = PublicAddresses::default();
        let reachable = [(1, false), (1, true), (1, false), (2, false)].map(|(last, is_reachable)| {
            addresses.record(peer, Some(PublicAddress { address: ([192, 0, 2, last], 7946).into(), is_reachable }));
            addresses.all()[&peer].is_reachable
        });
        assert_eq!(reachable, [false, true, true, false]);

        addresses.record(peer, None);
        assert!(addresses.is_empty());
    }
}
