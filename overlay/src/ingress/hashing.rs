//! The hashes by which all nodes choose the same backend for a client.

use std::collections::BTreeMap;
use std::net::IpAddr;

use shoal_cluster::id::NodeId;

use crate::packet::Flow;

/// Chooses a node by rendezvous hashing, so all nodes agree and few connections move when tasks change.
pub(super) fn choose(nodes: &[NodeId], flow: &Flow) -> Option<NodeId> {
    let client = mix(bits(flow.source) ^ u64::from(flow.source_port) << 48 ^ u64::from(flow.destination_port) << 32);
    let weight = |(task, node): &(u64, &NodeId)| {
        let (words, _) = node.0.as_chunks::<8>();
        mix(client ^ u64::from_be_bytes(words[0]) ^ mix(*task))
    };

    // Tasks on the same node are interchangeable, so they are simply numbered.
    let mut seen = BTreeMap::new();
    let numbered = nodes.iter().map(|node| {
        let task: &mut u64 = seen.entry(node).or_default();
        *task += 1;
        (*task, node)
    });
    numbered.max_by_key(weight).map(|(_, node)| *node)
}

/// Returns a task's rank for a client. Sticky sessions go to the task with the highest rank.
pub fn session_rank(client: IpAddr, task: IpAddr) -> u64 {
    mix(mix(bits(client)) ^ bits(task))
}

fn bits(address: IpAddr) -> u64 {
    match address {
        IpAddr::V4(address) => u64::from(u32::from(address)),
        IpAddr::V6(address) => mix((u128::from(address) >> 64) as u64) ^ u128::from(address) as u64,
    }
}

/// Spreads the bits of a number (the finaliser of `SplitMix64`).
pub(crate) fn mix(value: u64) -> u64 {
    let value = (value ^ value >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ value >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ value >> 31
}
