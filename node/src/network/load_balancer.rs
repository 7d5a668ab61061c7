//! Derives the load balancer's configuration from the views: the addresses, ports and healthy tasks of each service.
//!
//! The overlay turns the resulting [`VirtualServices`] into kernel rules. See `docs/guides/networking.md`.

mod ipv6;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;

use shoal_cluster::address::{Addresses, BLOCK_PREFIX_V6};
use shoal_cluster::intent::model::service::network::{Outside, Protocol, PublishMode};
use shoal_cluster::{NodeId, ServiceId, Views};
use shoal_overlay::{PublishedPort, VirtualService, VirtualServices, packet};

pub use self::ipv6::Ipv6Listeners;
use crate::network::ports;

/// Nodes with an older format drop client packets that another node forwards to them.
const FORMAT_MIN: u16 = 3;

/// Returns the lowercase names of all services with healthy tasks, and their virtual services in the same order.
///
/// `open` lists the published ports that this node has open to all clients.
pub fn of(views: &Views, open: &[Outside]) -> (Vec<String>, VirtualServices) {
    let owners: BTreeMap<u128, NodeId> = views.blocks.iter().map(|(node, block)| (network(block.v6), *node)).collect();
    let mut published: BTreeMap<ServiceId, BTreeMap<PublishedPort, u16>> = BTreeMap::new();
    for (outside, claims) in &views.ports {
        let claim = claims.first().filter(|claim| claim.mode == PublishMode::Ingress);
        if let Some((claim, port)) = claim.zip(port_numbers(outside)) {
            published.entry(claim.service).or_default().insert(port, claim.target);
        }
    }

    let older = views.members.iter().filter(|member| member.meta.wire_version < FORMAT_MIN);
    let older: BTreeSet<NodeId> = older.map(|member| member.id).collect();

    let virtual_addresses = views.virtual_addresses();
    let virtual_services = views.services.iter().filter_map(|service| {
        let name = service.spec.name.folded();
        let tasks = views.names.services.get(name).filter(|tasks| !tasks.is_empty())?;
        let with_node = |task: &Addresses| Some((*owners.get(&network(task.v6))?, *task));
        let virtual_service = VirtualService {
            virtual_address: virtual_addresses.get(&service.id).copied(),
            ports: published.remove(&service.id).unwrap_or_default(),
            prefers_local: ports::prefers_local(&service.spec.labels),
            has_sessions: ports::has_sessions(&service.spec.labels),
            tasks: tasks.iter().filter_map(with_node).collect(),
        };
        Some((name.to_owned(), virtual_service))
    });
    let (names, services): (_, Vec<VirtualService>) = virtual_services.unzip();

    // The daemon keeps proxying a port as long as one of its tasks is on an older node.
    let has_older = |service: &&VirtualService| service.tasks.iter().any(|(node, _)| older.contains(node));
    let proxied: BTreeSet<PublishedPort> =
        services.iter().filter(has_older).flat_map(|service| service.ports.keys()).copied().collect();

    let nodes = views.members.iter().flat_map(|member| [member.meta.gossip.ip(), member.meta.tunnel.ip()]);
    let virtual_services = VirtualServices {
        services,
        open: open.iter().filter_map(port_numbers).filter(|port| !proxied.contains(port)).collect(),
        open_v6: BTreeSet::new(),
        nodes: nodes.collect(),
        uses_spare_dns_port: false,
    };
    (names, virtual_services)
}

/// Converts a port to its IP protocol number and port number.
fn port_numbers((protocol, port): &Outside) -> Option<PublishedPort> {
    match protocol {
        Protocol::Tcp => Some((packet::TCP, *port)),
        Protocol::Udp => Some((packet::UDP, *port)),
        Protocol::Sctp => None,
    }
}

/// Returns the prefix that all addresses in a node's block share.
fn network(address: Ipv6Addr) -> u128 {
    u128::from(address) >> (128 - BLOCK_PREFIX_V6)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use shoal_cluster::plan::ports::Claim;

    use super::*;

    #[test]
    fn ports_with_old_nodes_stay_proxied() {
        let mut views = crate::testing::views();
        let service = views.services[0].clone();
        let node = views.members[0].id;
        let outside = (Protocol::Tcp, 8080);
        let claim = Claim { service: service.id, target: 80, mode: PublishMode::Ingress, since_ms: 0 };
        views.ports = BTreeMap::from([(outside, vec![claim])]);
        views.names.services =
            BTreeMap::from([(service.spec.name.folded().to_owned(), vec![views.blocks[&node].host(7)])]);

        let (names, virtual_services) = of(&views, &[outside, (Protocol::Udp, 9)]);
        assert_eq!(names, [service.spec.name.folded()]);
        assert_eq!(virtual_services.services[0].tasks, [(node, views.blocks[&node].host(7))]);
        assert!(virtual_services.open.contains(&(packet::TCP, 8080)));

        Arc::make_mut(&mut views.members[0].meta).wire_version = FORMAT_MIN - 1;
        assert!(!of(&views, &[outside]).1.open.contains(&(packet::TCP, 8080)));
    }
}
