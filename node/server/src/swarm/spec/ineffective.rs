//! Rejects the settings that a spec adds, if they would have no effect and a user could rely on them.
//!
//! Settings that the service already has are accepted, so that it can still be updated.

use std::collections::HashMap;

use bollard::models::{ServiceSpec as DockerSpec, TaskSpecContainerSpec};
use shoal_api::labels::{self, Place};
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::intent::model::service::https::HTTPS_LABEL;
use shoal_engine::network::labels::ALLOW;

use super::{place, show};
use crate::http::error::{ApiError, abbreviate};

/// Checks a spec that is about to replace `previous`, or to create a service.
pub(crate) fn check_effects(spec: &DockerSpec, previous: Option<&ServiceSpec>) -> Result<(), ApiError> {
    let previous = &previous.map_or_default(show);
    let name = spec.name.as_deref().unwrap_or_default();

    labels::check(Place::Service, name, spec.labels.iter().flatten(), previous.labels.iter().flatten())?;
    labels::check(Place::Task, name, task_labels(spec), task_labels(previous))?;
    for (volume, own) in volume_labels(spec) {
        let before = volume_labels(previous).filter(|(other, _)| *other == volume).flat_map(|(_, labels)| labels);
        labels::check(Place::Volume, volume, own, before)?;
    }

    if allow_list(spec).is_some() && allow_list(spec) != allow_list(previous) && !has_entrance(spec) {
        return Err(ApiError::BadRequest(format!(
            "service {name}: the label {ALLOW} has no effect without a published port or the label {HTTPS_LABEL}: set \
             it together with one of them. Only networks restrict which other services reach a service"
        )));
    }

    let is_new = |text: &&str| place::ignored_preferences(previous).all(|known| known != *text);
    if let Some(text) = place::ignored_preferences(spec).find(is_new) {
        return Err(ApiError::BadRequest(format!(
            "service {name}: spread={} has no effect: use spread=node.labels.NAME or spread=engine.labels.NAME",
            abbreviate(text)
        )));
    }
    Ok(())
}

fn container(spec: &DockerSpec) -> Option<&TaskSpecContainerSpec> {
    spec.task_template.as_ref()?.container_spec.as_ref()
}

fn task_labels(spec: &DockerSpec) -> impl Iterator<Item = (&String, &String)> {
    container(spec).into_iter().flat_map(|container| container.labels.iter().flatten())
}

/// Returns the volumes for which the spec's mounts have labels.
fn volume_labels(spec: &DockerSpec) -> impl Iterator<Item = (&str, &HashMap<String, String>)> {
    let mounts = container(spec).into_iter().flat_map(|container| container.mounts.iter().flatten());
    mounts.filter_map(|mount| {
        let labels = mount.volume_options.as_ref()?.labels.as_ref()?;
        Some((mount.source.as_deref().unwrap_or_default(), labels))
    })
}

fn allow_list(spec: &DockerSpec) -> Option<&String> {
    spec.labels.as_ref()?.get(ALLOW)
}

/// Returns `true` if clients outside the cluster can reach the service.
fn has_entrance(spec: &DockerSpec) -> bool {
    let has_ports = spec.endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports).any(|ports| !ports.is_empty());
    has_ports || spec.labels.as_ref().is_some_and(|labels| labels.contains_key(HTTPS_LABEL))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::swarm::spec::tests::accepted;

    fn service(labels: Value, container: Value, preference: &str) -> Value {
        let mut container = container;
        container["Image"] = json!("web:1");
        let placement = json!({"Preferences": [{"Spread": {"SpreadDescriptor": preference}}]});
        json!({"Name": "web", "Labels": labels, "TaskTemplate": {"ContainerSpec": container, "Placement": placement}})
    }

    #[test]
    fn settings_without_effect_are_errors_unless_the_service_has_them() {
        let allow = json!({"shoal.allow": "192.0.2.0/24"});
        let mount = json!({"Type": "volume", "Source": "data", "Target": "/data", "VolumeOptions": {"Labels": allow}});
        let zone = "node.labels.zone";
        let plain = accepted(service(json!({}), json!({}), zone)).unwrap();

        for (spec, expected) in [
            (service(json!({}), json!({"Labels": allow}), zone), "`deploy.labels`"),
            (service(json!({}), json!({"Mounts": [mount]}), zone), "volume data: the label shoal.allow"),
            (service(json!({"shoal.https.basicauth": "staff"}), json!({}), zone), "mean shoal.https.basic-auth?"),
            (service(allow.clone(), json!({}), zone), "without a published port"),
            (service(json!({}), json!({}), "zone"), "spread=zone has no effect"),
        ] {
            let given = serde_json::from_value(spec.clone()).unwrap();
            for previous in [None, Some(&plain)] {
                let error = check_effects(&given, previous).unwrap_err().to_string();
                assert!(error.contains(expected), "{error}");
            }
            check_effects(&given, Some(&accepted(spec).unwrap())).unwrap();
        }
    }
}
