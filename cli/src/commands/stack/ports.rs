//! Checks the published ports of a stack, and finds the ports that move from one of its services to another.

use std::collections::{BTreeMap, BTreeSet};

use bollard::models::{EndpointPortConfig, EndpointPortConfigPublishModeEnum as PublishMode, ServiceSpec};
use shoal_compose::Stack;

use super::existing::{Existing, stack_of};
use super::step::{Change, Step};
use crate::commands::objects::ObjectKind;

/// Returns a port in the form `8080/tcp`, or `None` if the node chooses its number.
fn key(port: &EndpointPortConfig) -> Option<String> {
    Some(format!("{}/{}", port.published_port.filter(|number| *number > 0)?, port.protocol?))
}

/// Returns the ports of a service, and whether each is in host mode. Services can share a port if all are.
fn published(spec: &ServiceSpec) -> BTreeMap<String, bool> {
    let ports = spec.endpoint_spec.iter().flat_map(|endpoint| endpoint.ports.iter().flatten());
    ports.filter_map(|port| Some((key(port)?, port.publish_mode == Some(PublishMode::HOST)))).collect()
}

/// Returns `true` if a service publishes a port whose number it has chosen itself.
pub(super) fn claims_any(spec: &ServiceSpec) -> bool {
    !published(spec).is_empty()
}

fn name_of(spec: &ServiceSpec) -> &str {
    spec.name.as_deref().unwrap_or_default()
}

/// Returns an error for each port that a service of the stack publishes if another service keeps it after `steps`.
pub(super) fn conflicts(stack: &Stack, name: &str, existing: &Existing, steps: &[Step]) -> Vec<String> {
    let change_of = |spec: &ServiceSpec| {
        let mut services = steps.iter().filter(|step| step.kind == ObjectKind::Service);
        services.find(|step| step.name.eq_ignore_ascii_case(name_of(spec))).map(|step| &step.change)
    };
    let keeps_ports = |spec: &&ServiceSpec| {
        stack_of(spec.labels.as_ref()) != Some(name)
            || matches!(change_of(spec), Some(Change::NotPruned | Change::Unchanged { .. } | Change::Restart { .. }))
    };

    let kept = existing.specs().filter(keeps_ports);
    let mut holders: BTreeMap<String, (&ServiceSpec, bool)> =
        kept.flat_map(|spec| published(spec).into_iter().map(move |(port, is_host)| (port, (spec, is_host)))).collect();

    let mut errors = Vec::new();
    for spec in &stack.services {
        // One error for each holder is enough, even if a whole range conflicts.
        let mut reported = BTreeSet::new();
        for (port, is_host) in published(spec) {
            let (holder, holder_is_host) = *holders.entry(port.clone()).or_insert((spec, is_host));
            if holder.name == spec.name || (is_host && holder_is_host) || !reported.insert(name_of(holder)) {
                continue;
            }

            let advice = match change_of(holder) {
                Some(Change::NotPruned) => "deploy with --prune to remove that service",
                _ => "choose another port",
            };
            errors.push(format!(
                "the service {} cannot publish port {port} because the service {} publishes it: {advice}",
                name_of(spec),
                name_of(holder)
            ));
        }
    }
    errors
}

/// The services of a stack that have not been written yet, and the ports that they still hold.
#[derive(Debug)]
pub(super) struct PortHolders(BTreeMap<String, BTreeMap<String, bool>>);

impl PortHolders {
    pub(super) fn new<'a>(current: impl Iterator<Item = &'a ServiceSpec>) -> Self {
        Self(current.map(|spec| (name_of(spec).to_owned(), published(spec))).collect())
    }

    /// Records that `spec` is written next. Returns the services that must release ports first, with those ports.
    pub(super) fn take(&mut self, spec: &ServiceSpec) -> BTreeMap<String, BTreeSet<String>> {
        self.forget(name_of(spec));
        let wanted = published(spec);

        let mut releases = BTreeMap::new();
        for (holder, held) in &mut self.0 {
            let conflicts =
                |port: &String, is_host: &mut bool| wanted.get(port).is_some_and(|other| !(*is_host && *other));
            let moved: BTreeSet<String> = held.extract_if(.., conflicts).map(|(port, _)| port).collect();
            if !moved.is_empty() {
                releases.insert(holder.clone(), moved);
            }
        }
        releases
    }

    /// Records that a service no longer holds its earlier ports.
    pub(super) fn forget(&mut self, service: &str) {
        self.0.remove(service);
    }
}

/// Removes these ports from a spec.
pub(super) fn release(spec: &mut ServiceSpec, released: &BTreeSet<String>) {
    if let Some(ports) = spec.endpoint_spec.as_mut().and_then(|endpoint| endpoint.ports.as_mut()) {
        ports.retain(|port| key(port).is_none_or(|key| !released.contains(&key)));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn spec(name: &str, ports: &[u16]) -> ServiceSpec {
        let port = |number: &u16| json!({ "Protocol": "tcp", "PublishedPort": number, "TargetPort": 80 });
        let ports: Vec<Value> = ports.iter().map(port).collect();
        serde_json::from_value(json!({ "Name": name, "EndpointSpec": { "Ports": ports } })).unwrap()
    }

    #[test]
    fn host_mode_port_is_shared_without_a_release() {
        let on_hosts = |name: &str| {
            let ports = json!([{ "Protocol": "tcp", "PublishedPort": 443, "PublishMode": "host" }]);
            serde_json::from_value(json!({ "Name": name, "EndpointSpec": { "Ports": ports } })).unwrap()
        };

        let mut holders = PortHolders::new([on_hosts("a")].iter());
        assert!(holders.take(&on_hosts("b")).is_empty());
        assert_eq!(Vec::from_iter(holders.take(&spec("c", &[443])).keys()), ["a"]);
    }

    #[test]
    fn swap_needs_one_release() {
        let mut current = [spec("a", &[81]), spec("b", &[82, 83])];
        let mut holders = PortHolders::new(current.iter());

        let releases = holders.take(&spec("a", &[82]));
        assert_eq!(Vec::from_iter(releases.keys()), ["b"]);
        release(&mut current[1], &releases["b"]);
        assert_eq!(current[1], spec("b", &[83]));

        assert!(holders.take(&spec("b", &[81, 83])).is_empty());
    }
}
