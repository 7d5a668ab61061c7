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
///
/// `accepted` is the converted spec, which lacks some of the settings that have no effect.
pub(crate) fn check_effects(
    spec: &DockerSpec,
    accepted: &ServiceSpec,
    previous: Option<&ServiceSpec>,
) -> Result<(), ApiError> {
    check_allow_list(accepted, previous)?;

    let previous = &previous.map_or_default(show);
    let name = spec.name.as_deref().unwrap_or_default();

    labels::check(Place::Service, name, spec.labels.iter().flatten(), previous.labels.iter().flatten())?;
    labels::check(Place::Task, name, task_labels(spec), task_labels(previous))?;
    for (volume, own) in volume_labels(spec) {
        let before = volume_labels(previous).filter(|(other, _)| *other == volume).flat_map(|(_, labels)| labels);
        labels::check(Place::Volume, volume, own, before)?;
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

fn check_allow_list(spec: &ServiceSpec, previous: Option<&ServiceSpec>) -> Result<(), ApiError> {
    let Some(list) = spec.labels.get(ALLOW) else { return Ok(()) };
    let with_same_list = previous.filter(|previous| previous.labels.get(ALLOW) == Some(list));

    let reason = if listens_on_host(spec) && !with_same_list.is_some_and(listens_on_host) {
        "on the host network, where clients reach the program directly: use another network, or replace the label \
         with a rule in the host's firewall"
    } else if spec.endpoint.ports.is_empty() && !spec.labels.contains_key(HTTPS_LABEL) && with_same_list.is_none() {
        "without a published port or an HTTPS route: set it together with one of them. Only networks restrict which \
         other services reach a service"
    } else {
        return Ok(());
    };
    Err(ApiError::BadRequest(format!("service {}: the label {ALLOW} has no effect {reason}", spec.name)))
}

/// Returns `true` if clients reach a service without passing a port or a route of shoal.
fn listens_on_host(spec: &ServiceSpec) -> bool {
    spec.task.container.host_network && (!spec.endpoint.ports.is_empty() || !spec.labels.contains_key(HTTPS_LABEL))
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

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::swarm::spec::tests::accepted;
    use crate::swarm::spec::{KnownObjects, accept};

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
            let given: DockerSpec = serde_json::from_value(spec).unwrap();
            let spec = accept(&KnownObjects::default(), given.clone()).unwrap();
            for previous in [None, Some(&plain)] {
                let error = check_effects(&given, &spec, previous).unwrap_err().to_string();
                assert!(error.contains(expected), "{error}");
            }
            check_effects(&given, &spec, Some(&spec)).unwrap();
        }
    }

    #[test]
    fn allow_list_cannot_follow_a_service_to_the_host_network() {
        let mut spec = service(json!({"shoal.allow": "192.0.2.0/24"}), json!({}), "node.labels.zone");
        spec["EndpointSpec"] = json!({"Ports": [{"TargetPort": 80, "PublishedPort": 80, "PublishMode": "host"}]});
        let before = accepted(spec).unwrap();
        let mut after = before.clone();
        after.task.container.host_network = true;

        check_allow_list(&before, None).unwrap();
        assert!(check_allow_list(&after, Some(&before)).unwrap_err().to_string().contains("host network"));
        check_allow_list(&after, Some(&after)).unwrap();
    }
}
