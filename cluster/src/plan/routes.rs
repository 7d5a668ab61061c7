//! The overlay routes: the address block of each node and the UDP endpoint of its tunnel.

use alloc::collections::BTreeMap;
use core::net::SocketAddr;

use crate::address::Block;
use crate::id::NodeId;

/// The complete routing table of this node's overlay. Addresses that are not listed have no route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Routes {
    /// This node's own block.
    pub own: Block,
    /// The other nodes that are believed to be up.
    pub peers: BTreeMap<NodeId, PeerRoute>,
}

/// The route to another node's block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerRoute {
    /// The UDP endpoint of the peer's tunnel.
    pub endpoint: SocketAddr,
    /// The peer's addresses. A packet from this peer is dropped if its inner source address is outside the block.
    pub block: Block,
}
