//! Handles `GET /networks/{id}`, which adds the containers, the address usage and the services to a network.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use axum::extract::State;
use bollard::models::{
    EndpointResource, IpamStatus, Network, NetworkStatus, NetworkTaskInfo, ServiceInfo, SubnetStatus,
};
use serde::Serialize;
use shoal_cluster::Views;
use shoal_cluster::address::{Addresses, TASK_HOSTS_COUNT};
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::network::{Port, PublishMode};
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::view::TaskView;

use super::virtual_addresses::VirtualAddresses;
use super::{HOST, NetworkAccess, attachments, find, host_network, id, is_local, name, pools, service_scope};
use crate::http::error::ApiError;
use crate::http::json::SortedJson;
use crate::http::params::{Params, Segment};
use crate::lookup;

/// A network with this node's containers on it.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ShownNetwork {
    #[serde(flatten)]
    network: Network,
    containers: BTreeMap<String, EndpointResource>,
    #[serde(skip_serializing_if = "Option::is_none")]
    services: Option<BTreeMap<String, ServiceInfo>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<NetworkStatus>,
}

/// `GET /networks/{id or name}?verbose`. `Containers` covers this node, and `Services` covers the cluster.
pub(super) async fn inspect(
    State(node): State<NetworkAccess>,
    Segment(text): Segment,
    params: Params,
) -> Result<SortedJson<ShownNetwork>, ApiError> {
    let views = node.cluster.views();
    let network = match params.text("scope") {
        Some("swarm") => service_scope::find(&node, &views, &text)?,
        scope => find(&node, &views, &text, scope)?,
    };

    let mut containers = node.standalone.networks.containers_on(id(&network));
    if !is_local(&network) || name(&network) == HOST {
        containers.extend(attachments::containers_on(&views, node.cluster.about.id, name(&network)));
    }

    let is_overlay = !is_local(&network) && id(&network) != host_network::id();
    let services = (is_overlay && params.switch("verbose")).then(|| services(&views, &network));
    let status = node.standalone.networks.status(id(&network)).or_else(|| is_overlay.then(|| status(&views, &network)));
    Ok(SortedJson(ShownNetwork { network, containers, services, status }))
}

/// Returns the services on a network. As in Swarm, a service with a port in the routing mesh is on `ingress`.
fn services_on<'a>(views: &'a Views, network: &'a Network) -> impl Iterator<Item = &'a Service> {
    views.services.iter().filter(move |service| {
        if network.ingress == Some(true) {
            return !ingress_ports(service).is_empty();
        }
        !host_network::is_used_by(service) && attachments::names(service).iter().any(|on| on == name(network))
    })
}

fn ingress_ports(service: &Service) -> Vec<Port> {
    let spec = &service.spec;
    spec.endpoint.ports.iter().filter(|port| port.mode == PublishMode::Ingress).cloned().collect()
}

/// Returns the services with their running tasks, by name.
fn services(views: &Views, network: &Network) -> BTreeMap<String, ServiceInfo> {
    let attached: Vec<&Service> = services_on(views, network).collect();
    let virtual_addresses = VirtualAddresses::of(views, &attached);

    let mut services = BTreeMap::new();
    for service in attached {
        let ports = if network.ingress == Some(true) { ingress_ports(service) } else { Vec::new() };
        let tasks = views.tasks_of(&service.id).iter();
        let running = tasks.filter(|task| task.reachable && task.report.state == TaskState::Running);

        let info = ServiceInfo {
            vip: Some(virtual_addresses.get(&service.id).map_or_default(preferred_address)),
            ports: Some(
                ports.iter().map(|port| format!("Target: {}, Publish: {}", port.target, port.published)).collect(),
            ),
            local_lb_index: Some(0),
            tasks: Some(running.map(|task| task_info(views, task)).collect()),
        };
        services.insert(service.spec.name.to_string(), info);
    }
    services
}

fn task_info(views: &Views, task: &TaskView) -> NetworkTaskInfo {
    let host = views.member(&task.node).map(|member| member.meta.gossip.ip().to_canonical().to_string());
    NetworkTaskInfo {
        name: Some(lookup::container_name(views, task)),
        endpoint_id: Some(task.report.id.to_string()),
        endpoint_ip: Some(preferred_address(&task.report.addresses)),
        info: host.map(|address| HashMap::from([("Host IP".to_owned(), address)])),
    }
}

fn preferred_address(addresses: &Addresses) -> String {
    addresses.v4.map_or(IpAddr::V6(addresses.v6), IpAddr::V4).to_string()
}

/// Counts the addresses on a network. All networks share the pools, so they have the same free addresses: those that
/// are left in the blocks of the nodes.
fn status(views: &Views, network: &Network) -> NetworkStatus {
    let attached: Vec<&Service> = services_on(views, network).collect();
    let virtual_addresses = VirtualAddresses::of(views, &attached);
    let is_active = |task: &&TaskView| !task.report.state.is_final();

    let mut used: BTreeSet<IpAddr> = BTreeSet::new();
    for service in attached {
        used.extend(virtual_addresses.get(&service.id).iter().flat_map(|addresses| addresses.iter()));
        used.extend(views.tasks_of(&service.id).iter().filter(is_active).flat_map(|task| task.report.addresses.iter()));
    }
    let containers = views.containers.iter().filter(|container| container.report.networks.contains_key(name(network)));
    used.extend(containers.flat_map(|container| container.report.addresses.iter()));

    let mut taken: BTreeSet<IpAddr> = BTreeSet::new();
    taken.extend(views.tasks.iter().filter(is_active).flat_map(|task| task.report.addresses.iter()));
    taken.extend(views.containers.iter().flat_map(|container| container.report.addresses.iter()));

    let mut subnets = HashMap::new();
    for pool in pools(views) {
        let count = |addresses: &BTreeSet<IpAddr>| addresses.iter().filter(|address| pool.contains(*address)).count();
        let blocks = views.blocks.values().filter(|block| block.node().iter().any(|address| pool.contains(&address)));
        let free = (blocks.count() * TASK_HOSTS_COUNT).saturating_sub(count(&taken));

        let status = SubnetStatus { ips_in_use: Some(count(&used) as u64), dynamic_ips_available: Some(free as u64) };
        subnets.insert(pool.to_string(), status);
    }
    NetworkStatus { ipam: Some(IpamStatus { subnets: Some(subnets) }) }
}
