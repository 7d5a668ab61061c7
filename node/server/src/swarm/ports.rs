//! Shows published ports in Docker's format, and handles `/shoal/ports`.

use std::collections::HashMap;

use axum::Json;
use axum::extract::State;
use bollard::models::{EndpointPortConfig, EndpointPortConfigPublishModeEnum, PortStatus};
use shoal_api::status::{ConcurrentWrite, Conflict};
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::network::{Port, Protocol};
use shoal_cluster::plan::ports::{Claim, holders};
use shoal_cluster::{ServiceId, Views};
use shoal_engine::network::ports::shown;
use shoal_operations::describe::ports::{is_held, warnings};
use shoal_operations::monitoring::MonitoringAccess;

use super::spec::show_port;
use crate::networks::NetworkAccess;

/// `GET /shoal/ports`: lists problems with published ports in the cluster and on this node.
pub(crate) async fn conditions(State(node): State<MonitoringAccess>) -> Json<Vec<String>> {
    Json(warnings(&node.cluster.views(), &node))
}

/// Returns the published ports that a service holds, in Docker's format.
pub(crate) fn held(views: &Views, service: &Service) -> Vec<EndpointPortConfig> {
    let spec = views.in_force(service);
    let has = |port: &&Port| port.outside().is_some_and(|outside| is_held(views, outside, service));
    spec.endpoint.ports.iter().filter(has).map(show_port).collect()
}

/// Returns a service's host-mode ports, which Docker shows in the status of each task.
pub(crate) fn of_task(views: &Views, service: &Service) -> Option<PortStatus> {
    if !views.in_force(service).endpoint.is_on_hosts() {
        return None;
    }

    let mut ports = held(views, service);
    ports.retain(|port| port.publish_mode == Some(EndpointPortConfigPublishModeEnum::HOST));
    (!ports.is_empty()).then_some(PortStatus { ports: Some(ports) })
}

/// Returns the ports that several services claim and cannot share. Each conflict lists the holder first.
pub(crate) fn conflicts(views: &Views) -> impl Iterator<Item = Conflict> {
    let services: HashMap<ServiceId, &Service> = views.services.iter().map(|service| (service.id, service)).collect();
    let wanted = views.ports.iter().filter(|(_, claims)| claims.len() > holders(claims).count());
    wanted.map(move |(outside, claims)| {
        let write = |claim: &Claim| {
            let service = services.get(&claim.service)?;
            let author = views.member(&service.author).map(|member| member.meta.name.to_string());
            Some(ConcurrentWrite {
                author: service.author.to_string(),
                author_name: author,
                written_ms: claim.since_ms,
                spec: None,
                removed: false,
                service: Some(service.spec.name.to_string()),
            })
        };

        Conflict {
            kind: "port".to_owned(),
            name: shown(*outside),
            versions: claims.iter().filter_map(write).collect(),
            set_aside: false,
        }
    })
}

/// Returns a warning if a service publishes SCTP ports, which are stored but not opened.
pub(crate) fn not_served(ports: &[Port]) -> Option<String> {
    let ports: Vec<String> =
        ports.iter().filter(|port| port.protocol == Protocol::Sctp).map(|port| port.target.to_string()).collect();
    let text = || format!("SCTP ports are stored but not opened: {}", ports.join(", "));
    (!ports.is_empty()).then(text)
}

/// Returns a warning if a standalone container on this node has one of the ports.
pub(crate) fn used_by_container(node: &NetworkAccess, ports: &[Port]) -> Option<String> {
    ports.iter().filter(|port| port.protocol != Protocol::Sctp).find_map(|port| {
        let number = port.published;
        let name = node.standalone.networks.publisher_of(number, port.protocol == Protocol::Udp)?;
        Some(format!("container {name} uses port {number} on this node: the service cannot open it until {name} stops"))
    })
}
