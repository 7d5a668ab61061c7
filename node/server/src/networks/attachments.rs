//! Shows network attachments in Docker's three formats: for a task, for a container and for a network.
//!
//! A task has one IPv4 and one IPv6 address. The same addresses are shown on each of its networks.

use std::collections::{BTreeMap, HashMap};

use bollard::models::{EndpointResource, IpamConfig, Network};
use serde::Serialize;
use shoal_cluster::address::Addresses;
use shoal_cluster::intent::model::object::BUILT_IN;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::host_network::NAME as HOST;
use shoal_cluster::view::TaskView;
use shoal_cluster::{NodeId, Views};
use shoal_engine::container::description::{EndpointAddresses, EndpointSettings};
use shoal_engine::network::containers::PREFIX_V6;

use crate::{lookup, networks};

/// One entry of a task's `NetworksAttachments`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct TaskAttachment {
    network: SwarmNetwork,
    addresses: Option<[String; 1]>,
}

/// A network in the format that Swarm uses in tasks.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct SwarmNetwork {
    #[serde(rename = "ID")]
    id: Option<String>,
    spec: SwarmNetworkSpec,
    driver_state: Driver,
    #[serde(rename = "IPAMOptions")]
    ipam_options: IpamOptions,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct SwarmNetworkSpec {
    name: String,
    labels: Option<HashMap<String, String>>,
    driver_configuration: Driver,
    scope: Option<String>,
    internal: Option<bool>,
    attachable: Option<bool>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct IpamOptions {
    driver: Driver,
    configs: Option<Vec<IpamConfig>>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Driver {
    name: Option<String>,
}

/// Returns the names of a service's networks.
pub(crate) fn names(service: &Service) -> Vec<String> {
    match service.spec.networks.as_slice() {
        [] => vec![BUILT_IN.to_owned()],
        networks => networks.iter().map(|attachment| attachment.network.to_string()).collect(),
    }
}

/// Returns the names of a task's networks.
fn names_of_task(service: &Service, task: &TaskView) -> Vec<String> {
    if service.is_on_host_network(task.report.revision) { vec![HOST.to_owned()] } else { names(service) }
}

/// Returns `false` if a task is on the host network, where its overlay addresses are unused.
fn has_addresses(views: &Views, task: &TaskView) -> bool {
    lookup::service_of(views, task).is_none_or(|service| !service.is_on_host_network(task.report.revision))
}

/// Returns the IPv4 address in CIDR notation, or the IPv6 address if there is none. Only one address is shown, because
/// service discovery tools create a target for every address.
pub(crate) fn with_prefix(views: &Views, addresses: Addresses) -> String {
    addresses.v4.map_or_else(|| format!("{}/{PREFIX_V6}", addresses.v6), |v4| format!("{v4}/{}", views.pool.prefix()))
}

/// Returns a task's `NetworksAttachments`. A finished task has none, because its address may have been reused.
pub(crate) fn of_task(views: &Views, service: &Service, task: &TaskView) -> Vec<TaskAttachment> {
    if task.report.state.is_final() {
        return Vec::new();
    }

    let has_addresses = !service.is_on_host_network(task.report.revision);
    let addresses = has_addresses.then(|| [with_prefix(views, task.report.addresses)]);
    let networks = names_of_task(service, task).into_iter().filter_map(|name| swarm_network(views, name));
    networks.map(|network| TaskAttachment { network, addresses: addresses.clone() }).collect()
}

fn swarm_network(views: &Views, name: String) -> Option<SwarmNetwork> {
    let Network { id, driver, labels, scope, internal, attachable, ipam, .. } = networks::named(views, &name)?;
    let driver_configuration = Driver { name: driver.clone() };
    let mut configs = ipam?.config;
    // The gateway of a pool is this node, but the task may run on another node.
    let pools = networks::pools(views).map(|pool| Some(pool.to_string()));
    for config in configs.iter_mut().flatten().filter(|config| pools.contains(&config.subnet)) {
        config.gateway = None;
    }

    Some(SwarmNetwork {
        id,
        spec: SwarmNetworkSpec { name, labels, driver_configuration, scope, internal, attachable },
        driver_state: Driver { name: driver },
        ipam_options: IpamOptions { driver: Driver { name: Some("default".to_owned()) }, configs },
    })
}

/// Returns `NetworkSettings.Networks` of a task's container.
pub(crate) fn of_container(views: &Views, task: &TaskView) -> BTreeMap<String, EndpointSettings> {
    let Some(service) = lookup::service_of(views, task) else { return BTreeMap::new() };
    let mut addresses = EndpointAddresses {
        endpoint_id: task.report.id.to_string(),
        ipv4_prefix: views.pool.prefix(),
        ipv6_prefix: PREFIX_V6,
        ..EndpointAddresses::default()
    };

    if !task.report.state.is_final() && has_addresses(views, task) {
        let gateway = views.blocks.get(&task.node).and_then(|block| block.node().v4);
        addresses.ipv4_gateway = gateway.map_or_default(|v4| v4.to_string());
        addresses.ipv4_address = task.report.addresses.v4.map_or_default(|v4| v4.to_string());
        addresses.ipv6_address = task.report.addresses.v6.to_string();
    }

    let mut endpoints = BTreeMap::new();
    for name in names_of_task(service, task) {
        let network_id = networks::id_of(views, &name).unwrap_or_default();
        endpoints.insert(name, EndpointSettings { network_id, addresses: addresses.clone(), ..Default::default() });
    }
    endpoints
}

/// Returns a network's `Containers` field, which lists the containers of one node.
pub(crate) fn containers_on(views: &Views, node: NodeId, network: &str) -> BTreeMap<String, EndpointResource> {
    let mut containers = BTreeMap::new();
    for task in views.tasks.iter().filter(|task| task.node == node && !task.report.state.is_final()) {
        if let Some(service) = lookup::service_of(views, task)
            && names_of_task(service, task).iter().any(|name| name == network)
        {
            containers.insert(task.report.id.to_string(), endpoint(views, task));
        }
    }
    containers
}

fn endpoint(views: &Views, task: &TaskView) -> EndpointResource {
    let addresses = has_addresses(views, task).then_some(task.report.addresses);
    let with_v4 = addresses.filter(|addresses| addresses.v4.is_some());
    EndpointResource {
        name: Some(lookup::container_name(views, task)),
        endpoint_id: Some(task.report.id.to_string()),
        mac_address: Some(String::new()),
        ipv4_address: Some(with_v4.map_or_default(|addresses| with_prefix(views, addresses))),
        ipv6_address: Some(addresses.map_or_default(|addresses| format!("{}/{PREFIX_V6}", addresses.v6))),
    }
}
