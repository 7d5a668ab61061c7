//! The address blocks that nodes own in the overlay network.
//!
//! An IPv6 block is derived from the node's key, so it needs no coordination. IPv4 blocks are claimed in intent (see
//! `docs/internals/replication.md#addresses`). Each task gets a free host number in the block of its node.

mod pool;

use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

pub use self::pool::Pool;
use crate::hash;
use crate::id::NodeId;
use crate::mutation::{self, Mutation};

/// The number of IPv4 blocks in the largest pool.
pub const BLOCK_COUNT: u16 = 1 << 14;
/// The prefix length of a node's IPv4 block.
pub const BLOCK_PREFIX_V4: u8 = 24;
/// The prefix length of a node's IPv6 block.
pub const BLOCK_PREFIX_V6: u8 = 80;
/// The host number of the node itself, which is the DNS server and gateway of its tasks.
pub const NODE_HOST: u8 = 1;
/// The host numbers that are available to tasks.
pub const TASK_HOSTS: core::ops::RangeInclusive<u8> = 2..=254;
/// The number of tasks that can have an address on one node.
pub const TASK_HOSTS_COUNT: usize = 1 + (*TASK_HOSTS.end() - *TASK_HOSTS.start()) as usize;

/// The part of the overlay that one node owns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Block {
    /// The network address of the node's /24, or `None` until it has claimed one.
    pub v4: Option<Ipv4Addr>,
    /// The network address of the node's /80.
    pub v6: Ipv6Addr,
}

/// The overlay addresses of one node or one task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Addresses {
    /// The address in the node's IPv4 block, or `None` until the node has claimed one.
    pub v4: Option<Ipv4Addr>,
    pub v6: Ipv6Addr,
}

/// The bytes that all IPv6 blocks of one cluster have in common.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Overlay([u8; 3]);

impl Overlay {
    /// Derives the prefix from the fingerprint of the cluster's CA.
    pub(crate) fn new(shoal: &[u8; 32]) -> Self {
        let bits = hash::digest("overlay-shoal", &[shoal]);
        Self([bits[0], bits[1], bits[2]])
    }

    /// Combines the derived IPv6 block of `node` with an IPv4 block.
    pub(crate) fn block(&self, node: &NodeId, v4: Option<Ipv4Addr>) -> Block {
        let shared = mutation::on(Mutation::SharedBlock);
        let node_bits = if shared { [0; 32] } else { hash::digest("overlay-node", &[&node.0]) };

        let mut octets = [0; 16];
        octets[0] = 0xfd;
        octets[1..4].copy_from_slice(&self.0);
        octets[4..10].copy_from_slice(&node_bits[..6]);
        Block { v4, v6: Ipv6Addr::from(octets) }
    }
}

impl Block {
    /// Returns the block of `node` in the cluster with this CA fingerprint. `v4` is a block number in the default
    /// pool.
    pub fn derive(shoal: &[u8; 32], node: &NodeId, v4: Option<u16>) -> Self {
        Overlay::new(shoal).block(node, v4.and_then(|number| Pool::default().block(number)))
    }

    /// Returns the addresses with host number `host` in this block.
    pub fn host(&self, host: u8) -> Addresses {
        Addresses {
            v4: self.v4.map(|network| Ipv4Addr::from(u32::from(network) | u32::from(host))),
            v6: Ipv6Addr::from(u128::from(self.v6) | u128::from(host)),
        }
    }

    /// Returns the addresses of the node itself.
    pub fn node(&self) -> Addresses {
        self.host(NODE_HOST)
    }

    /// Returns `true` if `address` is in this block. The overlay uses this to check the source of each received
    /// packet.
    pub fn contains(&self, address: IpAddr) -> bool {
        match address {
            IpAddr::V4(address) => self.v4.is_some_and(|network| u32::from(network) >> 8 == u32::from(address) >> 8),
            IpAddr::V6(address) => u128::from(self.v6) >> 48 == u128::from(address) >> 48,
        }
    }
}

impl Addresses {
    /// Returns the host number within the block.
    pub fn host(&self) -> u8 {
        self.v6.octets()[15]
    }

    /// Returns the addresses, IPv4 first.
    pub fn iter(&self) -> impl Iterator<Item = IpAddr> {
        self.v4.map(IpAddr::V4).into_iter().chain([IpAddr::V6(self.v6)])
    }
}

/// The transport protocol of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Protocol {
    Tcp,
    Udp,
    Sctp,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_contains_only_its_own_hosts() {
        let block = Block::derive(&[1; 32], &NodeId([2; 32]), Some(3));
        let other = Block::derive(&[1; 32], &NodeId([9; 32]), Some(4));

        assert_eq!(block.node().v4, Some(Ipv4Addr::new(10, 64, 3, 1)));
        for address in block.host(200).iter() {
            assert!(block.contains(address));
            assert!(!other.contains(address));
        }
    }
}
