//! Reports which published ports are open, and why the others are not.

use std::collections::HashMap;

use axum::Json;
use axum::extract::State;
use bollard::models::{EndpointPortConfig, EndpointPortConfigPublishModeEnum, PortStatus};
use shoal_api::status::{ConcurrentWrite, Conflict};
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::https::HTTPS_LABEL;
use shoal_cluster::intent::model::service::network::{Outside, Port, Protocol};
use shoal_cluster::plan::ports::{Claim, holders};
use shoal_cluster::{ServiceId, Views};
use shoal_engine::network::ports::shown;

use super::spec::show_port;
use crate::NodeHandle;
use crate::shoal::plan::service_name;

/// The maximum number of ports in one message.
const NAMED_MAX: usize = 8;

/// `GET /shoal/ports`: lists problems with published ports in the cluster and on this node.
pub(crate) async fn conditions(State(node): State<NodeHandle>) -> Json<Vec<String>> {
    Json(warnings(&node.views(), &node))
}

/// Returns warnings about published ports and HTTPS routes, each with a suggested fix.
pub(crate) fn warnings(views: &Views, node: &NodeHandle) -> Vec<String> {
    let waiting = views
        .services
        .iter()
        .filter_map(|service| Some(format!("service {}: {}", service.spec.name, waits_for(views, service)?)));
    let of_https = lost_routes(views).into_iter().chain(inactive_labels(views)).chain(node.https.warnings());
    waiting.chain(node.ports.warnings()).chain(of_https).collect()
}

/// Returns a warning for each service whose `shoal.https` label an earlier release has stored.
fn inactive_labels(views: &Views) -> impl Iterator<Item = String> {
    let labelled = views.services.iter().filter(|service| service.spec.labels.contains_key(HTTPS_LABEL));
    labelled.filter(|service| service.https_ms.is_empty()).map(|service| {
        format!(
            "service {}: the label {HTTPS_LABEL} has no effect, because an earlier release stored it: finish `shoal \
             upgrade`, then remove the label and add it again",
            service.spec.name
        )
    })
}

/// Returns a warning for each HTTPS route that two services have claimed on different sides of a partition.
fn lost_routes(views: &Views) -> Vec<String> {
    let name = |id| views.services.iter().find(|service| service.id == id).map(|service| &service.spec.name);
    let mut warnings = Vec::new();

    for (route, claims) in views.https.routes.iter().filter(|(_, claims)| claims.len() > 1) {
        let mut names = claims.iter().filter_map(|claim| name(claim.service));
        let Some(holder) = names.next() else { continue };
        warnings.extend(names.map(|loser| {
            format!(
                "service {loser}: route {route} is served by service {holder}, which claimed it first: remove the \
                 route from the shoal.https label of one of them"
            )
        }));
    }
    warnings
}

/// Returns the published ports that a service holds, in Docker's format.
pub(crate) fn held(views: &Views, service: &Service) -> Vec<EndpointPortConfig> {
    let spec = service.in_force(views.verdict(&service.id).is_back());
    let has = |port: &&Port| port.outside().is_some_and(|outside| is_held(views, outside, service));
    spec.endpoint.ports.iter().filter(has).map(show_port).collect()
}

/// Returns a service's host-mode ports, which Docker shows in the status of each task.
pub(crate) fn of_task(views: &Views, service: &Service) -> Option<PortStatus> {
    if !service.in_force(views.verdict(&service.id).is_back()).endpoint.is_on_hosts() {
        return None;
    }

    let mut ports = held(views, service);
    ports.retain(|port| port.publish_mode == Some(EndpointPortConfigPublishModeEnum::HOST));
    (!ports.is_empty()).then_some(PortStatus { ports: Some(ports) })
}

fn is_held(views: &Views, outside: Outside, service: &Service) -> bool {
    let claims = views.ports.get(&outside).map(Vec::as_slice).unwrap_or_default();
    holders(claims, views.upgrade.rules()).any(|claim| claim.service == service.id)
}

fn holder(views: &Views, outside: Outside) -> Option<ServiceId> {
    views.ports.get(&outside)?.first().map(|claim| claim.service)
}

/// Describes the ports that a service requests but another service holds.
pub(crate) fn waits_for(views: &Views, service: &Service) -> Option<String> {
    let spec = service.in_force(views.verdict(&service.id).is_back());
    let others = spec.endpoint.ports.iter().filter_map(|port| {
        let outside = port.outside()?;
        let other = holder(views, outside).filter(|_| !is_held(views, outside, service))?;
        Some(format!("port {} belongs to service {}", shown(outside), service_name(views, &other)))
    });
    let others: Vec<String> = others.take(NAMED_MAX).collect();
    (!others.is_empty()).then(|| format!("{}, which published it first: choose another port", others.join(", ")))
}

/// Returns the ports that several services claim and cannot share. Each conflict lists the holder first.
pub(crate) fn conflicts(views: &Views) -> impl Iterator<Item = Conflict> {
    let services: HashMap<ServiceId, &Service> = views.services.iter().map(|service| (service.id, service)).collect();
    let wanted = views.ports.iter().filter(|(_, claims)| claims.len() > holders(claims, views.upgrade.rules()).count());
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
pub(crate) fn used_by_container(node: &NodeHandle, ports: &[Port]) -> Option<String> {
    ports.iter().filter(|port| port.protocol != Protocol::Sctp).find_map(|port| {
        let number = port.published;
        let name = node.standalone.networks.publisher_of(number, port.protocol == Protocol::Udp)?;
        Some(format!("container {name} uses port {number} on this node: the service cannot open it until {name} stops"))
    })
}
