//! Shows network attachments in Docker's three formats: for a task, for a container and for a network.
//!
//! A task has one IPv4 and one IPv6 address. The same addresses are shown on each of its networks.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};
use shoal_cluster::address::Addresses;
use shoal_cluster::intent::model::object::BUILT_IN;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::host_network::NAME as HOST;
use shoal_cluster::view::TaskView;
use shoal_cluster::{NodeId, Views};
use shoal_engine::container::description::{EndpointAddresses, EndpointSettings};
use shoal_engine::network::containers::PREFIX_V6;

use crate::{lookup, networks};

/// Returns the names of a service's networks.
pub(crate) fn names(views: &Views, service: &Service) -> Vec<String> {
    match service.in_force(views.verdict(&service.id).is_back()).networks.as_slice() {
        [] => vec![BUILT_IN.to_owned()],
        networks => networks.iter().map(|attachment| attachment.network.to_string()).collect(),
    }
}

/// Returns the names of a task's networks.
fn names_of_task(views: &Views, service: &Service, task: &TaskView) -> Vec<String> {
    if service.is_on_host_network(task.report.revision) { vec![HOST.to_owned()] } else { names(views, service) }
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
pub(crate) fn of_task(views: &Views, service: &Service, task: &TaskView) -> Vec<Value> {
    let has_addresses = !service.is_on_host_network(task.report.revision);
    let addresses = has_addresses.then(|| [with_prefix(views, task.report.addresses)]);
    let attachment = |name: &String| {
        let network = networks::named(views, name)?;
        let driver = json!({ "Name": network.driver });
        let spec = json!({
            "Name": name, "Labels": network.labels, "DriverConfiguration": driver, "Scope": network.scope,
            "Internal": network.internal, "Attachable": network.attachable,
        });
        let ipam = json!({ "Driver": { "Name": "default" }, "Configs": network.ipam?.config });
        Some(json!({
            "Network": { "ID": network.id, "Spec": spec, "DriverState": driver, "IPAMOptions": ipam },
            "Addresses": addresses,
        }))
    };

    names_of_task(views, service, task)
        .iter()
        .filter(|_| !task.report.state.is_final())
        .filter_map(attachment)
        .collect()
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
        addresses.ipv4_gateway = gateway.map(|v4| v4.to_string()).unwrap_or_default();
        addresses.ipv4_address = task.report.addresses.v4.map(|v4| v4.to_string()).unwrap_or_default();
        addresses.ipv6_address = task.report.addresses.v6.to_string();
    }

    let mut endpoints = BTreeMap::new();
    for name in names_of_task(views, service, task) {
        let network_id = networks::id_of(views, &name).unwrap_or_default();
        endpoints.insert(name, EndpointSettings { network_id, addresses: addresses.clone(), ..Default::default() });
    }
    endpoints
}

/// Returns a network's `Containers` field, which lists the containers of one node.
pub(crate) fn containers_on(views: &Views, node: NodeId, network: &str) -> Map<String, Value> {
    let is_on = |service, task| names_of_task(views, service, task).iter().any(|name| name == network);
    let here = views.tasks.iter().filter(|task| task.node == node && !task.report.state.is_final());
    let shown =
        here.filter(|task| lookup::service_of(views, task).is_some_and(|service| is_on(service, task))).map(|task| {
            let id = task.report.id.to_string();
            let addresses = Some(task.report.addresses).filter(|_| has_addresses(views, task));
            let with_v4 = addresses.filter(|addresses| addresses.v4.is_some());
            let endpoint = json!({
                "Name": lookup::container_name(views, task), "EndpointID": id, "MacAddress": "",
                "IPv4Address": with_v4.map(|addresses| with_prefix(views, addresses)).unwrap_or_default(),
                "IPv6Address": addresses.map(|addresses| format!("{}/{PREFIX_V6}", addresses.v6)).unwrap_or_default(),
            });
            (id, endpoint)
        });

    shown.collect()
}
