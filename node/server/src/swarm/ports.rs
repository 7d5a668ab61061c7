//! Checks new published ports, shows ports in Docker's format, and handles `/shoal/ports`.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use bollard::models::{EndpointPortConfig, EndpointPortConfigPublishModeEnum, PortStatus};
use shoal_api::status::{ConcurrentWrite, Conflict};
use shoal_cluster::intent::model::service::network::{Port, Protocol, PublishMode};
use shoal_cluster::intent::model::service::{Service, ServiceSpec};
use shoal_cluster::plan::ports::{Claim, holders};
use shoal_cluster::{ServiceId, Views};
use shoal_engine::network::host_addresses;
use shoal_engine::network::ports::{is_in_use, shown};
use shoal_operations::describe::ports::addresses::{self, AddressError};
use shoal_operations::describe::ports::{is_held, warnings};
use shoal_operations::monitoring::MonitoringAccess;
use tokio::time::timeout;

use super::spec::show_port;
use crate::http::error::ApiError;
use crate::networks::NetworkAccess;

/// `GET /shoal/ports`: lists problems with published ports in the cluster and on this node.
pub(crate) async fn conditions(State(node): State<MonitoringAccess>) -> Json<Vec<String>> {
    Json(warnings(&node.cluster.views(), &node))
}

/// Returns the published ports that a service holds, in Docker's format.
pub(crate) fn held(views: &Views, service: &Service) -> Vec<EndpointPortConfig> {
    let spec = &service.spec;
    let has = |port: &&Port| port.outside().is_some_and(|outside| is_held(views, outside, service));
    spec.endpoint.ports.iter().filter(has).map(show_port).collect()
}

/// Returns a service's host-mode ports, which Docker shows in the status of each task.
pub(crate) fn of_task(views: &Views, service: &Service) -> Option<PortStatus> {
    if !service.spec.endpoint.is_on_hosts() {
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

/// Fails if a port that `spec` adds or changes could not be opened. The ports that the service already has are not
/// checked, so that it can still be scaled or updated.
pub(crate) async fn check(node: &NetworkAccess, spec: &ServiceSpec) -> Result<(), ApiError> {
    let added = added(&node.cluster.views(), spec);
    for port in &added {
        if port.protocol == Protocol::Sctp {
            return Err(ApiError::BadRequest(format!(
                "cannot publish port {}/sctp, because nodes forward only TCP and UDP: remove the port, and attach the \
                 service to the network host",
                port.target
            )));
        }
        if let Some(name) = container_with(node, port) {
            return Err(ApiError::Conflict(format!(
                "container {name} uses port {} on this node: stop it with `shoal stop {name}`, or publish another port",
                port.published
            )));
        }
    }

    // A script may have started the VPN just before this request, and nodes report their addresses only at intervals.
    let mut views = node.cluster.preview.as_ref().map_or(&node.cluster.views, |copy| &copy.live_views).clone();
    let reported =
        views.wait_for(|views| !matches!(addresses::check(views, spec, &added), Err(AddressError::OnNoNode(_))));
    drop(timeout(host_addresses::REPORTED_WITHIN, reported).await);

    let current = Arc::clone(&views.borrow());
    addresses::check(&current, spec, &added).map_err(|error| ApiError::BadRequest(error.to_string()))
}

/// Returns the ports of `spec` that the service with its name does not have in this form.
fn added<'a>(views: &Views, spec: &'a ServiceSpec) -> Vec<&'a Port> {
    let mut known = BTreeSet::new();
    let key =
        |port: &Port| (port.protocol, port.published, port.target, port.address(), port.mode == PublishMode::Host);
    if let Some(service) = views.services.named(spec.name.as_str()) {
        // After an automatic rollback, a client can send the failed spec or the restored spec.
        let failed = service.failed_update().into_iter().flat_map(|failed| &failed.spec.endpoint.ports);
        for port in service.spec.endpoint.ports.iter().chain(failed) {
            // A client may leave out the number that the cluster has chosen.
            known.extend([key(port), key(&Port { published: 0, ..port.clone() })]);
        }
    }
    spec.endpoint.ports.iter().filter(|port| !known.contains(&key(port))).collect()
}

/// Returns the standalone container on this node that would get the clients of a port.
fn container_with(node: &NetworkAccess, port: &Port) -> Option<String> {
    // A task with a host-mode port moves to a node on which the port is free.
    if port.mode == PublishMode::Host {
        return None;
    }

    let outside = port.outside()?;
    let name = node.standalone.networks.publisher_of(port.published, port.protocol == Protocol::Udp)?;
    // The container and the service may have different addresses.
    is_in_use((outside, port.address())).then_some(name)
}
