//! Explains why published ports and HTTPS routes are not served.

use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::https::HTTPS_LABEL;
use shoal_cluster::intent::model::service::network::Outside;
use shoal_cluster::plan::ports::holders;
use shoal_cluster::{ServiceId, Views};
use shoal_engine::network::ports::shown;

use super::names::service_name;
use crate::monitoring::MonitoringAccess;

/// The maximum number of ports in one message.
const NAMED_MAX: usize = 8;

/// Returns warnings about published ports and HTTPS routes, each with a suggested fix.
pub fn warnings(views: &Views, node: &MonitoringAccess) -> Vec<String> {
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

/// Returns `true` if a service holds a published port.
pub fn is_held(views: &Views, outside: Outside, service: &Service) -> bool {
    let claims = views.ports.get(&outside).map(Vec::as_slice).unwrap_or_default();
    holders(claims, views.upgrade.rules()).any(|claim| claim.service == service.id)
}

fn holder(views: &Views, outside: Outside) -> Option<ServiceId> {
    views.ports.get(&outside)?.first().map(|claim| claim.service)
}

/// Describes the ports that a service requests but another service holds.
pub fn waits_for(views: &Views, service: &Service) -> Option<String> {
    let spec = service.in_force(views.verdict(&service.id).is_back());
    let others = spec.endpoint.ports.iter().filter_map(|port| {
        let outside = port.outside()?;
        let other = holder(views, outside).filter(|_| !is_held(views, outside, service))?;
        Some(format!("port {} belongs to service {}", shown(outside), service_name(views, &other)))
    });
    let others: Vec<String> = others.take(NAMED_MAX).collect();
    (!others.is_empty()).then(|| format!("{}, which published it first: choose another port", others.join(", ")))
}
