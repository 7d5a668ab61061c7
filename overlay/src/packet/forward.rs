//! Decides from the [`Routes`] where a packet goes, and rejects spoofed addresses.
//!
//! A packet from a peer must have its source in that peer's block and its destination in our block. A packet from
//! this host must have its source in our block. This module does no I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;

use shoal_cluster::address::{BLOCK_PREFIX_V4, BLOCK_PREFIX_V6, Block};
use shoal_cluster::id::NodeId;
use shoal_cluster::plan::routes::Routes;

use crate::packet::{AddressPair, Malformed};

/// The reason why a packet was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DropReason {
    /// The data is not exactly one IP packet.
    Malformed,
    /// No live node owns the destination.
    NoRoute,
    /// The destination is in our block, but no task has that address.
    NoTask,
    /// The source is not in the sending node's block.
    ForeignSource,
    /// A peer sent a packet whose destination is not in our block. Nodes relay only encrypted datagrams.
    ForeignDestination,
    /// There is currently no connection to the node that owns the destination.
    NotConnected,
    /// The packet exceeds the path MTU.
    TooBig,
    /// A send or receive queue is full.
    QueueFull,
    /// The TUN did not accept the packet.
    InterfaceFull,
    /// The datagram cannot be decrypted with any peer's key.
    Stranger,
    /// The datagram is a duplicate or is older than the replay window.
    Replayed,
}

impl DropReason {
    /// Every reason, in the order of the counters.
    pub const ALL: [Self; 11] = [
        Self::Malformed,
        Self::NoRoute,
        Self::NoTask,
        Self::ForeignSource,
        Self::ForeignDestination,
        Self::NotConnected,
        Self::TooBig,
        Self::QueueFull,
        Self::InterfaceFull,
        Self::Stranger,
        Self::Replayed,
    ];

    /// Returns the label of this reason in metrics.
    pub fn word(self) -> &'static str {
        match self {
            Self::Malformed => "malformed",
            Self::NoRoute => "no_route",
            Self::NoTask => "no_task",
            Self::ForeignSource => "foreign_source",
            Self::ForeignDestination => "foreign_destination",
            Self::NotConnected => "not_connected",
            Self::TooBig => "too_big",
            Self::QueueFull => "queue_full",
            Self::InterfaceFull => "interface_full",
            Self::Stranger => "undecryptable",
            Self::Replayed => "replayed",
        }
    }
}

impl From<Malformed> for DropReason {
    fn from(Malformed: Malformed) -> Self {
        Self::Malformed
    }
}

/// The address blocks of all nodes, indexed for lookup by address.
#[derive(Clone, Debug)]
pub struct Table {
    own: Block,
    blocks: BTreeMap<NodeId, Block>,
    owners_v4: BTreeMap<u32, NodeId>,
    owners_v6: BTreeMap<u128, NodeId>,
}

impl Table {
    /// Builds the table. If two peers claim the same block, the lower ID owns it until the conflict is resolved.
    pub fn new(routes: &Routes) -> Self {
        let mut table =
            Self { own: routes.own, blocks: BTreeMap::new(), owners_v4: BTreeMap::new(), owners_v6: BTreeMap::new() };
        for (&node, route) in &routes.peers {
            table.blocks.insert(node, route.block);
            if let Some(network) = route.block.v4 {
                table.owners_v4.entry(u32::from(network) >> (32 - BLOCK_PREFIX_V4)).or_insert(node);
            }
            table.owners_v6.entry(u128::from(route.block.v6) >> (128 - BLOCK_PREFIX_V6)).or_insert(node);
        }
        table
    }

    /// Returns `true` if `address` is in the block of this node or of a peer.
    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.own.contains(address) || self.owner(address).is_some()
    }

    /// Returns the peer that a packet from this host must be sent to.
    pub fn outbound(&self, addresses: &AddressPair) -> Result<NodeId, DropReason> {
        // The kernel sends multicast announcements on every interface, with arbitrary source addresses.
        if addresses.destination.is_multicast() {
            return Err(DropReason::NoRoute);
        }
        if self.own.contains(addresses.destination) {
            return Err(DropReason::NoTask);
        }
        if !self.own.contains(addresses.source) {
            return Err(DropReason::ForeignSource);
        }
        self.owner(addresses.destination).ok_or(DropReason::NoRoute)
    }

    /// Checks that a packet from `peer` may be delivered to this host.
    pub fn inbound(&self, peer: &NodeId, addresses: &AddressPair) -> Result<(), DropReason> {
        let block = self.blocks.get(peer).ok_or(DropReason::NoRoute)?;
        if !block.contains(addresses.source) || self.own.contains(addresses.source) {
            return Err(DropReason::ForeignSource);
        }
        if !self.own.contains(addresses.destination) {
            return Err(DropReason::ForeignDestination);
        }
        Ok(())
    }

    fn owner(&self, address: IpAddr) -> Option<NodeId> {
        match address {
            IpAddr::V4(address) => self.owners_v4.get(&(u32::from(address) >> (32 - BLOCK_PREFIX_V4))).copied(),
            IpAddr::V6(address) => self.owners_v6.get(&(u128::from(address) >> (128 - BLOCK_PREFIX_V6))).copied(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use proptest::prelude::*;
    use shoal_cluster::plan::routes::PeerRoute;

    use super::*;
    use crate::packet;

    const SHOAL: [u8; 32] = [1; 32];

    fn node(number: u8) -> NodeId {
        NodeId([number; 32])
    }

    fn block(number: u8) -> Block {
        Block::derive(&SHOAL, &node(number), Some(u16::from(number)))
    }

    fn routes(peers: impl IntoIterator<Item = u8>) -> Routes {
        let endpoint = "192.0.2.1:7946".parse().unwrap();
        Routes {
            own: block(0),
            peers: peers.into_iter().map(|n| (node(n), PeerRoute { endpoint, block: block(n) })).collect(),
        }
    }

    fn addresses(source: impl Into<IpAddr>, destination: impl Into<IpAddr>) -> AddressPair {
        AddressPair { source: source.into(), destination: destination.into() }
    }

    #[test]
    fn only_the_owner_may_use_a_block() {
        let table = Table::new(&routes([1, 2]));
        let ours = block(0).host(7);
        let theirs = block(1).host(9);
        let v4 = |a: Option<Ipv4Addr>| a.unwrap();

        for (own, far) in [(IpAddr::from(v4(ours.v4)), IpAddr::from(v4(theirs.v4))), (ours.v6.into(), theirs.v6.into())]
        {
            assert_eq!(table.outbound(&addresses(own, far)), Ok(node(1)));
            assert_eq!(table.inbound(&node(1), &addresses(far, own)), Ok(()));
            assert_eq!(table.inbound(&node(2), &addresses(far, own)), Err(DropReason::ForeignSource));
            assert_eq!(table.inbound(&node(1), &addresses(far, far)), Err(DropReason::ForeignDestination));
            assert_eq!(table.inbound(&node(1), &addresses(own, own)), Err(DropReason::ForeignSource));
            assert_eq!(table.inbound(&node(3), &addresses(far, own)), Err(DropReason::NoRoute));

            assert_eq!(table.outbound(&addresses(far, far)), Err(DropReason::ForeignSource));
            assert_eq!(table.outbound(&addresses(own, own)), Err(DropReason::NoTask));
        }
    }

    #[test]
    fn unowned_destination_has_no_route() {
        let table = Table::new(&routes([1]));
        let own = block(0).host(7);
        assert_eq!(table.outbound(&addresses(own.v4.unwrap(), [10, 64, 9, 9])), Err(DropReason::NoRoute));
        assert_eq!(table.outbound(&addresses(own.v6, block(9).host(1).v6)), Err(DropReason::NoRoute));
        let hello = addresses(Ipv6Addr::UNSPECIFIED, Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0x16));
        assert_eq!(table.outbound(&hello), Err(DropReason::NoRoute));
    }

    #[test]
    fn peer_cannot_claim_our_block() {
        let mut routes = routes([1]);
        let stolen = Block { v4: block(0).v4, ..block(1) };
        if let Some(route) = routes.peers.get_mut(&node(1)) {
            route.block = stolen;
        }
        let table = Table::new(&routes);
        let ours = block(0).host(7).v4.unwrap();
        let other = block(0).host(8).v4.unwrap();
        assert_eq!(table.inbound(&node(1), &addresses(other, ours)), Err(DropReason::ForeignSource));
        assert_eq!(table.outbound(&addresses(ours, other)), Err(DropReason::NoTask));
    }

    fn any_address() -> impl Strategy<Value = IpAddr> {
        let near = (0u8..6, any::<u8>(), any::<bool>()).prop_map(|(n, host, v4)| {
            let address = block(n).host(host);
            if v4 { address.v4.unwrap().into() } else { address.v6.into() }
        });
        prop_oneof![
            near,
            any::<u32>().prop_map(|bits| Ipv4Addr::from(bits).into()),
            any::<u128>().prop_map(|bits| Ipv6Addr::from(bits).into()),
        ]
    }

    proptest! {
        /// Checks the table against an independent statement of the rule in `docs/internals/protocol.md`.
        #[test]
        fn inbound_matches_the_model(
            peer in 0u8..8, source in any_address(), destination in any_address(),
        ) {
            let table = Table::new(&routes(1..6));
            let allowed = (1..6).contains(&peer)
                && block(peer).contains(source)
                && block(0).contains(destination);
            prop_assert_eq!(table.inbound(&node(peer), &addresses(source, destination)).is_ok(), allowed);
        }

        #[test]
        fn outbound_matches_the_model(source in any_address(), destination in any_address()) {
            let table = Table::new(&routes(1..6));
            let owner = (1..6).find(|&n| block(n).contains(destination)).map(node);
            let expected = if block(0).contains(source) { owner } else { None };
            prop_assert_eq!(table.outbound(&addresses(source, destination)).ok(), expected);
        }

        #[test]
        fn garbage_cannot_bypass_the_source_check(
            bytes in proptest::collection::vec(any::<u8>(), 0..120),
        ) {
            let table = Table::new(&routes(1..6));
            if let Ok(addresses) = packet::parse(&bytes)
                && table.inbound(&node(1), &addresses).is_ok()
            {
                prop_assert!(block(1).contains(addresses.source));
            }
        }
    }
}
