//! What packets are balanced by is the same on all nodes, and leads to the right service.
//!
//! A port belongs to the service that was written with it first, a virtual address to one service and no task, and the
//! routes lead to the node that really runs each task. Which tasks answer is for [`super::names`].

use std::collections::{BTreeMap, BTreeSet};

use shoal_cluster::Cluster;
use shoal_cluster::intent::model::service::network::{Port, Protocol, PublishMode};
use shoal_cluster::plan::ports::ports;
use shoal_cluster::plan::virtual_addresses::virtual_addresses;

use crate::world::World;

/// Returns the first port that is free as far as this node knows: both halves of a split take the same.
pub(crate) fn free_port(core: &Cluster) -> Option<Port> {
    let taken = ports(core.intent());
    let published = (8000..9000).find(|number| !taken.contains_key(&(Protocol::Tcp, *number)))?;
    Some(Port { name: String::new(), protocol: Protocol::Tcp, target: 80, published, mode: PublishMode::Ingress })
}

pub(super) fn check(world: &mut World) -> Result<(), String> {
    let tables = |(index, core): (usize, &Cluster)| {
        let (plan, services) = (core.plan(), core.intent().services().collect::<Vec<_>>());
        let own = plan.blocks.get(&world.nodes[index].id)?;
        Some((index, (ports(core.intent()), virtual_addresses(services.into_iter(), &plan.blocks, own, plan.pool))))
    };
    let mut all = world.up().filter_map(tables);
    let Some((index, first)) = all.next() else { return Ok(()) };
    if let Some((other, _)) = all.find(|(_, tables)| *tables != first) {
        return Err(format!("nodes {index} and {other} have other ports or virtual addresses"));
    }
    let (Some(core), (claims, virtual_addresses)) = (world.nodes[index].core(), first) else { return Ok(()) };
    let mut services: Vec<_> = core.intent().services().collect();
    services.sort_by_key(|service| (service.created_ms, service.id));
    // Operators here publish a port only as they create a service.
    let wanted =
        services.iter().rev().flat_map(|one| one.spec.endpoint.ports.iter().map(|port| (port.published, one.id)));
    for (port, oldest) in BTreeMap::from_iter(wanted) {
        let holder = claims.get(&(Protocol::Tcp, port)).map(|claims| claims[0].service);
        if holder != Some(oldest) {
            return Err(format!("port {port} leads to {holder:?}, but {oldest} was written with it first"));
        }
    }
    let owner = |address| core.plan().blocks.iter().find(|(_, block)| block.contains(address)).map(|(node, _)| *node);
    let (mut seen, mut addresses) = (BTreeSet::new(), virtual_addresses.values().flat_map(|one| one.iter()));
    if let Some(address) = addresses.find(|address| !seen.insert(*address) || owner(*address).is_some()) {
        return Err(format!("the virtual address {address} is another's, too"));
    }
    for node in world.up().map(|(index, _)| &world.nodes[index]) {
        let mut addresses = node.containers.running().flat_map(|order| order.addresses.iter());
        if let Some(address) = addresses.find(|address| owner(*address) != Some(node.id)) {
            return Err(format!("packets for {address} do not go to {}, which runs that task", node.id));
        }
    }
    Ok(())
}
