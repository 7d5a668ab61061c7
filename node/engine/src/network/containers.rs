//! Derives the DNS names of other nodes' standalone containers from the views.

use std::net::IpAddr;

use shoal_cluster::intent::model::object::{BUILT_IN, ObjectName};
use shoal_cluster::{NodeId, ObjectId, Views, hash};
use shoal_dns::Endpoint;

/// The length of the prefix that all IPv6 addresses in a cluster share.
pub const PREFIX_V6: u8 = 32;

/// Returns the built-in network's ID, which has the same format as other network IDs.
pub fn built_in_id() -> String {
    ObjectId(hash::id128("network", &[BUILT_IN.as_bytes()])).to_string()
}

/// Returns the endpoints of the containers on the other nodes that are up.
///
/// A worker chooses the names of its containers itself. They are accepted only on attachable networks, and only
/// without dots, so that a worker cannot attract the clients of a public domain.
pub fn remote_endpoints(own: &NodeId, views: &Views) -> Vec<Endpoint> {
    let mut endpoints = Vec::new();
    for container in views.containers.iter().filter(|container| container.node != *own && container.reachable) {
        let is_trusted = views.is_manager(&container.node);

        for (network, names) in &container.report.networks {
            if is_trusted || is_attachable(views, network) {
                endpoints.push(Endpoint {
                    network: network.clone(),
                    names: names.iter().filter(|name| is_trusted || !name.contains('.')).cloned().collect(),
                    addresses: container.report.addresses.v4.map(IpAddr::V4).into_iter().collect(),
                });
            }
        }
    }
    endpoints
}

/// Returns `true` if containers on workers may join a network.
pub fn is_attachable(views: &Views, network: &str) -> bool {
    let network = ObjectName::new(network).ok().and_then(|name| views.networks.get(&name));
    network.is_some_and(|network| network.spec.attachable)
}
