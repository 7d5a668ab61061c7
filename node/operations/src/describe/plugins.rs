//! Describes the volume plugins that nodes report, and explains why a service waits for one.

use std::collections::BTreeMap;

use bollard::models::EngineDescriptionPlugins;
use shoal_api::escape;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::intent::model::service::driver::VolumeDriver;
use shoal_cluster::plan::volumes::VolumeAffinity;
use shoal_cluster::reports::plugins::{PluginState, PluginStates};
use shoal_cluster::{NodeId, Views};

use super::names::node_name;

/// The maximum number of nodes that a message names.
const NAMED_MAX: usize = 3;

/// Returns the names of the volume drivers that a node can use.
pub fn drivers(states: Option<&PluginStates>) -> Vec<String> {
    let ready = states.into_iter().flatten().filter(|(_, state)| state.scope().is_some());
    ["local".to_owned()].into_iter().chain(ready.map(|(name, _)| name.clone())).collect()
}

/// Lists the volume drivers of a node in Docker's format.
pub fn describe(views: &Views, node: &NodeId) -> Vec<EngineDescriptionPlugins> {
    let names = drivers(views.plugins.get(node)).into_iter();
    names.map(|name| EngineDescriptionPlugins { typ: Some("Volume".to_owned()), name: Some(name) }).collect()
}

/// Returns the volumes that were created with a plugin's driver, or that a service mounts with one.
pub fn volumes(views: &Views) -> BTreeMap<VolumeName, VolumeDriver> {
    let specs = views.services.iter().map(|service| &service.spec);
    let mounted = specs.filter(|spec| !spec.task.container.volume_drivers.is_empty()).flat_map(|spec| {
        spec.volumes()
            .into_iter()
            .filter_map(|name| spec.task.container.driver_of(&name).map(|driver| (name, driver.clone())))
    });
    mounted.chain(views.plugin_volumes.clone()).collect()
}

/// Explains that a service cannot be placed because nodes lack one of its plugins. Only the nodes that could otherwise
/// run the service are considered.
pub fn waits_for(views: &Views, service: &Service) -> Option<String> {
    let task = &service.spec.task;
    task.container.volume_drivers.values().find_map(|driver| {
        let plugin = driver.plugin();
        let input = views.inputs.services.iter().find(|input| input.id == service.id)?;
        let eligible = views.inputs.nodes.iter().filter(|node| node.active && input.may_run_on(node));
        let eligible: Vec<NodeId> = eligible.map(|node| node.id).collect();
        let problems: Vec<String> = eligible.iter().filter_map(|node| problem(views, node, plugin)).collect();

        // While the first task creates a volume, the other slots wait for that and not for the plugin.
        let is_creating = matches!(
            views.volume_affinities.get(&service.id),
            Some(VolumeAffinity::Makes(_) | VolumeAffinity::Waits { .. })
        );
        if problems.is_empty() || (is_creating && problems.len() < eligible.len()) {
            return None;
        }

        let more = if problems.len() > NAMED_MAX { "; …" } else { "" };
        let named = problems[..problems.len().min(NAMED_MAX)].join("; ");
        Some(format!("waits for volume plugin {plugin} ({named}{more})"))
    })
}

fn problem(views: &Views, node: &NodeId, plugin: &str) -> Option<String> {
    let reason = match views.plugins.get(node).and_then(|states| states.get(plugin)) {
        Some(PluginState::Ready(_)) => return None,
        Some(PluginState::Failing(reason)) => escape::line(reason),
        None => "is not installed".to_owned(),
    };
    Some(format!("on node {} it {reason}", node_name(views, node)))
}
