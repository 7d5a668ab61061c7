//! Finds the published ports and HTTPS routes that move from one service of a stack to another.

use std::collections::{BTreeMap, BTreeSet};

use bollard::models::{EndpointPortConfig, EndpointPortConfigPublishModeEnum as PublishMode, ServiceSpec};
use shoal_cluster::intent::model::canary::{ERROR_RATE_LABEL, REQUESTS_LABEL};
use shoal_cluster::intent::model::service::https::{self, HTTPS_LABEL, Route};

/// The ports and routes that a service must release before another service can be written.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Moved {
    ports: BTreeSet<String>,
    routes: BTreeSet<Route>,
}

impl Moved {
    /// Returns what `taker` needs from `holder`. The node refuses whatever the holder's `next` spec still claims.
    pub(super) fn between(holder: &ServiceSpec, next: Option<&ServiceSpec>, taker: &ServiceSpec) -> Self {
        let held = Self::contested(holder, taker);
        let kept = next.map_or_default(|next| Self::contested(next, taker));
        Self { ports: &held.ports - &kept.ports, routes: &held.routes - &kept.routes }
    }

    fn contested(one: &ServiceSpec, other: &ServiceSpec) -> Self {
        let wanted = published(other);
        let mut ports = published(one);
        // Services can share a port if both use host mode.
        ports.retain(|port, is_host| wanted.get(port).is_some_and(|other_is_host| !(*is_host && *other_is_host)));
        Self { ports: ports.into_keys().collect(), routes: &routes(one) & &routes(other) }
    }

    /// Names the first port or route, or returns `None` if nothing moves.
    pub(super) fn describe(&self) -> Option<String> {
        let port = self.ports.first().map(|port| format!("port {port}"));
        port.or_else(|| self.routes.first().map(|route| format!("route {route}")))
    }

    /// Removes the ports and routes from the holder's spec.
    pub(super) fn release(&self, spec: &mut ServiceSpec) {
        if let Some(ports) = spec.endpoint_spec.as_mut().and_then(|endpoint| endpoint.ports.as_mut()) {
            ports.retain(|port| key(port).is_none_or(|key| !self.ports.contains(&key)));
        }

        let Some(labels) = &mut spec.labels else { return };
        let Some(label) = labels.remove(HTTPS_LABEL) else { return };
        let is_moved =
            |text: &str| https::parse(text).is_ok_and(|all| all.iter().any(|(route, _)| self.routes.contains(route)));
        let kept: Vec<&str> = label.split(',').filter(|text| !is_moved(text)).collect();

        if kept.is_empty() {
            // The node rejects these labels on a service without routes.
            labels.remove(ERROR_RATE_LABEL);
            labels.remove(REQUESTS_LABEL);
        } else {
            labels.insert(HTTPS_LABEL.to_owned(), kept.join(","));
        }
    }
}

/// Returns a port in the form `8080/tcp`, or `None` if the node chooses its number.
fn key(port: &EndpointPortConfig) -> Option<String> {
    Some(format!("{}/{}", port.published_port.filter(|number| *number > 0)?, port.protocol?))
}

/// Returns the ports of a service, and whether each is in host mode.
fn published(spec: &ServiceSpec) -> BTreeMap<String, bool> {
    let ports = spec.endpoint_spec.iter().flat_map(|endpoint| endpoint.ports.iter().flatten());
    ports.filter_map(|port| Some((key(port)?, port.publish_mode == Some(PublishMode::HOST)))).collect()
}

/// Returns the HTTPS routes of a service. An invalid label has none, and the node reports it.
fn routes(spec: &ServiceSpec) -> BTreeSet<Route> {
    let label = spec.labels.as_ref().and_then(|labels| labels.get(HTTPS_LABEL));
    label.and_then(|label| https::parse(label).ok()).into_iter().flatten().map(|(route, _)| route).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn publishing(mode: &str, ports: &[u16]) -> ServiceSpec {
        let port = |number: &u16| json!({ "Protocol": "tcp", "PublishedPort": number, "PublishMode": mode });
        let ports: Vec<Value> = ports.iter().map(port).collect();
        serde_json::from_value(json!({ "EndpointSpec": { "Ports": ports } })).unwrap()
    }

    fn labelled(labels: &Value) -> ServiceSpec {
        serde_json::from_value(json!({ "Labels": labels })).unwrap()
    }

    #[test]
    fn service_releases_only_the_ports_that_it_loses() {
        let mut holder = publishing("ingress", &[82, 83, 84]);
        let moved = Moved::between(&holder, Some(&publishing("ingress", &[83])), &publishing("ingress", &[82, 83]));
        moved.release(&mut holder);
        assert_eq!(holder, publishing("ingress", &[83, 84]));
    }

    #[test]
    fn host_mode_port_is_shared_without_a_release() {
        let shared = publishing("host", &[443]);
        assert_eq!(Moved::between(&shared, None, &shared).describe(), None);

        let moved = Moved::between(&publishing("ingress", &[443]), Some(&shared), &shared);
        assert_eq!(moved.describe().unwrap(), "port 443/tcp");
    }

    #[test]
    fn service_releases_only_the_routes_that_move() {
        let mut old = labelled(&json!({ HTTPS_LABEL: "a.test:80, B.test/:80", ERROR_RATE_LABEL: "5%" }));
        Moved::between(&old, None, &labelled(&json!({ HTTPS_LABEL: "b.test:8080" }))).release(&mut old);
        assert_eq!(old, labelled(&json!({ HTTPS_LABEL: "a.test:80", ERROR_RATE_LABEL: "5%" })));

        Moved::between(&old, None, &old).release(&mut old);
        assert_eq!(old, labelled(&json!({})));
    }
}
