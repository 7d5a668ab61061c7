//! Promise 6: no two running tasks share an address.
//!
//! IPv6 addresses are never shared ([`super::watch`]). Two nodes may claim the same IPv4 block before they learn of
//! each other. Such a conflict must be resolved, and its duration is measured during the fault phase.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use super::assertions::Assertion;
use crate::world::World;

/// For each IPv4 address that tasks on two connected nodes share, the time at which the conflict began.
pub(crate) type SharedAddresses = BTreeMap<(Ipv4Addr, usize, usize), u64>;

/// Checks that no two containers have the same address.
pub(super) fn check(world: &mut World) -> Result<(), String> {
    let mut owners = BTreeMap::new();
    for (index, node) in world.nodes.iter().enumerate() {
        for order in node.containers.running() {
            for address in order.addresses.iter() {
                Assertion::Addresses.reach_if(!owners.is_empty());
                if let Some(other) = owners.insert(address, index) {
                    return Err(format!("nodes {other} and {index} both run a task with {address}"));
                }
            }
        }
    }

    Ok(())
}

/// Returns the longest time, in microseconds, that two continuously connected nodes have shared an IPv4 address.
pub(crate) fn shared_addresses(world: &mut World) -> u64 {
    let mut owners: BTreeMap<Ipv4Addr, Vec<usize>> = BTreeMap::new();
    for (index, node) in world.nodes.iter().enumerate().filter(|(_, node)| node.is_responsive(world.at_us)) {
        for order in node.containers.running() {
            if let Some(address) = order.addresses.v4 {
                owners.entry(address).or_default().push(index);
            }
        }
    }

    let before = std::mem::take(&mut world.watch.shared_addresses);
    for (address, nodes) in owners {
        for pair in nodes.windows(2).filter(|pair| world.network.passes_both_ways(pair[0], pair[1])) {
            let shared_addresses = (address, pair[0], pair[1]);
            world
                .watch
                .shared_addresses
                .insert(shared_addresses, before.get(&shared_addresses).copied().unwrap_or(world.at_us));
        }
    }

    world.watch.shared_addresses.values().map(|since| world.at_us - since).max().unwrap_or(0)
}
