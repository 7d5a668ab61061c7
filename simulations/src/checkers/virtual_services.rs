//! Checks that all nodes have the same load balancing tables, and that the tables lead to the right service.
//!
//! A port belongs to the service that published it first. A virtual address belongs to one service and to no task.
//! Routes lead to the node that really runs each task. [`super::names`] checks which tasks receive traffic.

use std::collections::{BTreeMap, BTreeSet};

use shoal_cluster::Cluster;
use shoal_cluster::intent::model::service::network::{Port, Protocol, PublishMode};
use shoal_cluster::plan::ports::ports;
use shoal_cluster::plan::virtual_addresses::virtual_addresses;

use super::assertions::Assertion;
use crate::world::World;

/// Returns the first port that this node considers free. Both sides of a partition pick the same port.
pub(crate) fn free_port(core: &Cluster) -> Option<Port> {
    let taken = ports(core.intent());
    let published = (8000..9000).find(|number| !taken.contains_key(&(Protocol::Tcp, *number)))?;
    Some(Port { name: String::new(), protocol: Protocol::Tcp, target: 80, published, mode: PublishMode::Ingress })
}

pub(super) fn check(world: &mut World) -> Result<(), String> {
    let tables = |(index, core): (usize, &Cluster)| {
        let plan = core.plan();
        let services: Vec<_> = core.intent().services().collect();
        let own = plan.blocks.get(&world.nodes[index].id)?;
        Some((index, (ports(core.intent()), virtual_addresses(services.into_iter(), &plan.blocks, own, plan.pool))))
    };

    let mut all = world.up().filter_map(tables);
    let Some((index, first)) = all.next() else { return Ok(()) };
    if let Some((other, _)) = all.find(|(_, tables)| *tables != first) {
        return Err(format!("nodes {index} and {other} have different ports or virtual addresses"));
    }

    let Some(core) = world.nodes[index].core() else { return Ok(()) };
    let (claims, virtual_addresses) = first;
    let mut services: Vec<_> = core.intent().services().collect();
    services.sort_by_key(|service| (service.created_ms, service.id));
    // The workload publishes a port only when it creates a service.
    let wanted =
        services.iter().rev().flat_map(|one| one.spec.endpoint.ports.iter().map(|port| (port.published, one.id)));
    for (port, oldest) in BTreeMap::from_iter(wanted) {
        let holder = claims.get(&(Protocol::Tcp, port)).map(|claims| claims[0].service);
        Assertion::VirtualServicesPorts.reach();
        if holder != Some(oldest) {
            return Err(format!("port {port} leads to {holder:?}, but {oldest} published it first"));
        }
    }

    let owner = |address| core.plan().blocks.iter().find(|(_, block)| block.contains(address)).map(|(node, _)| *node);
    Assertion::VirtualServicesAddresses.reach_if(!virtual_addresses.is_empty());
    let mut seen = BTreeSet::new();
    let mut addresses = virtual_addresses.values().flat_map(|one| one.iter());
    if let Some(address) = addresses.find(|address| !seen.insert(*address) || owner(*address).is_some()) {
        return Err(format!("the virtual address {address} is also used by another service or by a node's block"));
    }

    for node in world.up().map(|(index, _)| &world.nodes[index]) {
        let mut addresses = node.containers.running().flat_map(|order| order.addresses.iter());
        if let Some(address) = addresses.find(|address| owner(*address) != Some(node.id)) {
            return Err(format!("packets for {address} do not go to {}, which runs that task", node.id));
        }
    }

    Ok(())
}
