//! Explains why published ports and HTTPS routes are not served.

pub mod addresses;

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

/// Returns the warnings that accompany a list of services and their ports.
pub fn warnings(views: &Views, node: &MonitoringAccess) -> Vec<String> {
    let mut warnings = Vec::new();
    for service in views.services.iter() {
        let invalid = service.spec.https_options().errors.into_iter().map(|error| error.to_string());
        let reasons = conflicts(views, service).into_iter().chain(inactive_label(service)).chain(invalid);
        warnings.extend(reasons.map(|reason| format!("service {}: {reason}", service.spec.name)));
    }
    [warnings, node.ports.warnings(), node.https.warnings()].concat()
}

/// Explains why a service's `shoal.https` label has no effect, if that is so.
pub(crate) fn inactive_label(service: &Service) -> Option<String> {
    (service.spec.labels.contains_key(HTTPS_LABEL) && service.https_ms.is_empty()).then(|| {
        format!(
            "the label {HTTPS_LABEL} has no effect, because an earlier release stored it: remove the label and add it \
             again"
        )
    })
}

/// Describes the ports and routes of a service that another service holds.
pub(crate) fn conflicts(views: &Views, service: &Service) -> Vec<String> {
    let mut causes = Vec::from_iter(waits_for(views, service));
    for (route, ..) in service.https_claims() {
        let holder = views.https.routes.get(&route).and_then(|claims| claims.first());
        if let Some(holder) = holder.filter(|holder| holder.service != service.id) {
            let holder = service_name(views, &holder.service);
            causes.push(format!("route {route} is served by service {holder}, which claimed it first: choose another"));
        }
    }
    causes
}

/// Returns `true` if a service holds a published port.
pub fn is_held(views: &Views, outside: Outside, service: &Service) -> bool {
    let claims = views.ports.get(&outside).map_or_default(Vec::as_slice);
    holders(claims).any(|claim| claim.service == service.id)
}

fn holder(views: &Views, outside: Outside) -> Option<ServiceId> {
    views.ports.get(&outside)?.first().map(|claim| claim.service)
}

/// Describes the ports that a service requests but another service holds.
pub fn waits_for(views: &Views, service: &Service) -> Option<String> {
    let spec = &service.spec;
    let others = spec.endpoint.ports.iter().filter_map(|port| {
        let outside = port.outside()?;
        let other = holder(views, outside).filter(|_| !is_held(views, outside, service))?;
        Some(format!("port {} belongs to service {}", shown(outside), service_name(views, &other)))
    });
    let others: Vec<String> = others.take(NAMED_MAX).collect();
    (!others.is_empty()).then(|| format!("{}, which published it first: choose another port", others.join(", ")))
}
