//! Rejects a deployment whose files describe other storage than an existing volume of that name has.

use std::collections::BTreeSet;

use bollard::models::ServiceSpec as DockerSpec;
use shoal_cluster::Views;
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::intent::model::service::container::{MountSource, VolumeName};

use crate::swarm::spec::{names_plugin, share_options};

/// Names the shares whose options in the files would be ignored, because the cluster has a share of that name.
pub(super) fn ignored_options(views: &Views, spec: &DockerSpec) -> Vec<String> {
    let container = spec.task_template.as_ref().and_then(|task| task.container_spec.as_ref());
    let mut errors = Vec::new();
    for mount in container.into_iter().flat_map(|container| container.mounts.iter().flatten()) {
        if let Some(Ok(name)) = mount.source.as_deref().map(VolumeName::new)
            && let Some(existing) = views.shares.get(&name)
            && let Some(driver) = mount.volume_options.as_ref().and_then(|options| options.driver_config.as_ref())
            && !names_plugin(driver.name.as_deref())
            && share_options(driver.options.clone()).is_ok_and(|given| given.is_some_and(|given| given != *existing))
        {
            errors.push(format!(
                "the volume {name} already exists with other options than its `driver_opts`, and cannot be changed: \
                 give it a new `name:` in the file, or declare it with `external: true` to use it as it is"
            ));
        }
    }
    errors
}

/// Names the volumes in which a service would no longer find its data, because they change between a node's disk and a
/// share or plugin.
pub(super) fn hidden_data(views: &Views, spec: &ServiceSpec) -> Vec<String> {
    let Some(service) = views.services.named(spec.name.as_str()) else { return Vec::new() };
    let current = &service.spec;

    let mut errors = Vec::new();
    for name in mounted(spec).intersection(&mounted(current)).copied() {
        let difference = match (is_on_node(current, name), is_on_node(spec, name)) {
            (true, false) if views.created_volumes.contains(name) => "is on a node's disk, but the file gives it a",
            (false, true) => "is a share or belongs to a plugin, but the file gives it no",
            _ => continue,
        };
        errors.push(format!(
            "the volume {name} {difference} `driver` or `driver_opts`, so its data would not be mounted: to use the \
             other storage, give the volume a new `name:` in the file"
        ));
    }
    errors
}

fn mounted(spec: &ServiceSpec) -> BTreeSet<&VolumeName> {
    let names = spec.task.container.mounts.iter().filter_map(|mount| match &mount.source {
        MountSource::Volume { name, .. } => name.as_ref(),
        _ => None,
    });
    names.collect()
}

fn is_on_node(spec: &ServiceSpec, name: &VolumeName) -> bool {
    let container = &spec.task.container;
    !container.volume_options.contains_key(name) && container.driver_of(name).is_none()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;
    use shoal_engine::testing;

    use super::*;
    use crate::swarm::spec::accept_ahead;

    /// Returns the service `db`, whose volume is a share if it has a device.
    fn mounting(device: Option<&str>) -> DockerSpec {
        let driver = device.map(|device| json!({ "Name": "local", "Options": { "type": "nfs", "device": device } }));
        let mount = json!({ "Type": "volume", "Source": "data", "Target": "/data", "VolumeOptions": { "DriverConfig": driver } });
        let task = json!({ "ContainerSpec": { "Image": "db:1", "Mounts": [mount] } });
        serde_json::from_value(json!({ "Name": "db", "TaskTemplate": task })).unwrap()
    }

    #[test]
    fn volume_with_data_keeps_its_kind_of_storage() {
        let mut views = testing::views();
        let local = accept_ahead(&views, &mounting(None)).unwrap();
        let shared = accept_ahead(&views, &mounting(Some(":/a"))).unwrap();

        views.services[0].spec = shared.clone();
        assert_eq!([&local, &shared].map(|spec| hidden_data(&views, spec).len()), [1, 0]);

        views.services[0].spec = local.clone();
        assert_eq!(hidden_data(&views, &shared).len(), 0, "no node has created the volume yet");
        Arc::make_mut(&mut views.created_volumes).insert(VolumeName::new("data").unwrap());
        assert_eq!([&local, &shared].map(|spec| hidden_data(&views, spec).len()), [0, 1]);
    }

    #[test]
    fn options_must_match_the_share_of_the_cluster() {
        let mut views = testing::views();
        views.shares = accept_ahead(&views, &mounting(Some(":/a"))).unwrap().task.container.volume_options;
        let errors = [None, Some(":/a"), Some(":/b")].map(|device| ignored_options(&views, &mounting(device)).len());
        assert_eq!(errors, [0, 0, 1]);
    }
}
