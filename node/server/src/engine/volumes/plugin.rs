//! Creates, shows and removes the volumes of plugins, through the plugin on this node.

use std::collections::BTreeMap;

use shoal_api::timestamp::rfc3339;
use shoal_api::volumes::ShownVolume;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::intent::model::service::driver::VolumeDriver;
use shoal_cluster::reports::plugins::Scope;
use shoal_cluster::{Command, NodeId, Views};
use shoal_engine::volumes::About;
use shoal_engine::volumes::plugins::{Failure, PluginError, PluginVolume};
use shoal_operations::describe::plugins;
use shoal_operations::volumes::VolumeAccess;

use crate::http::error::ApiError;
use crate::lookup;

/// Returns the plugin volumes that the cluster or this node knows.
fn all(node: &VolumeAccess) -> BTreeMap<VolumeName, PluginVolume> {
    let declared = plugins::volumes(&node.cluster.views()).into_iter();
    let declared = declared.map(|(name, driver)| (name, PluginVolume { driver, about: About::default() }));
    declared.filter(|(name, _)| !is_directory(node, name)).chain(node.volumes.plugins.list()).collect()
}

pub(super) fn list(node: &VolumeAccess) -> BTreeMap<VolumeName, ShownVolume> {
    all(node).into_iter().map(|(name, volume)| (name.clone(), show(node, &name, volume))).collect()
}

pub(super) fn find(node: &VolumeAccess, name: &VolumeName) -> Option<PluginVolume> {
    node.volumes.plugins.find(name).or_else(|| {
        let driver = plugins::volumes(&node.cluster.views()).remove(name)?;
        (!is_directory(node, name)).then(|| PluginVolume { driver, about: About::default() })
    })
}

/// A directory with data on this node takes precedence, so that it can still be listed, exported and removed.
fn is_directory(node: &VolumeAccess, name: &VolumeName) -> bool {
    node.volumes.has_contents(name) || node.volumes.is_local(name)
}

/// Rejects a command that needs the files of a volume, if a plugin manages them.
pub(super) fn reject(node: &VolumeAccess, name: &VolumeName) -> Result<(), ApiError> {
    let Some(PluginVolume { driver, .. }) = find(node, name) else { return Ok(()) };
    Err(ApiError::Conflict(format!(
        "volume {name} belongs to the volume plugin {}: use the tools of its storage system, or mount it in a task",
        driver.plugin()
    )))
}

/// Creates a volume on a manager and records its driver, so that services can mount the volume by name alone.
pub(super) async fn create(
    node: &VolumeAccess,
    name: &VolumeName,
    driver: VolumeDriver,
    labels: &BTreeMap<String, String>,
) -> Result<ShownVolume, ApiError> {
    let views = node.cluster.views();
    let existing = find(node, name);
    let is_other = match &existing {
        Some(existing) => {
            let options_differ = !driver.options.is_empty() && existing.driver.options != driver.options;
            existing.driver.plugin() != driver.plugin() || options_differ
        }
        None => {
            views.shares.contains_key(name) || views.volumes.contains_key(name) || node.volumes.find(name).is_some()
        }
    };
    if is_other {
        return Err(ApiError::Conflict(format!(
            "volume {name} exists with another driver or options: remove it first"
        )));
    }

    let is_new = existing.is_none();
    let driver = existing.map_or(driver, |existing| existing.driver);
    let scope = node.volumes.plugins.scope(name, &driver).await.map_err(failed)?;
    if let Some(holder) = views.volumes.get(name).filter(|holder| **holder != node.cluster.about.id) {
        return Err(elsewhere(&views, name, holder));
    }

    // Write the record first. If the cluster rejects it, the plugin has not allocated any storage.
    if !views.plugin_volumes.contains_key(name) {
        node.cluster.apply(Command::WritePluginVolume { name: name.clone(), driver: driver.clone() }).await?;
    }
    if let Err(error) = node.volumes.plugins.create(name, &driver, labels).await {
        if is_new {
            node.cluster.apply(Command::WriteShare { name: name.clone(), options: None }).await?;
        }
        return Err(failed(error));
    }
    if scope == Scope::Local {
        node.cluster.apply(Command::ClaimVolume(name.clone())).await?;
    } else if is_new {
        super::emit(node, "create", name, &driver.name);
    }

    let volume = node.volumes.plugins.find(name).unwrap_or(PluginVolume { driver, about: About::default() });
    Ok(inspect(node, name, volume).await)
}

/// Removes a volume from its plugin. With `force`, the volume is forgotten even if its plugin or node is gone.
pub(super) async fn remove(
    node: &VolumeAccess,
    name: &VolumeName,
    driver: &VolumeDriver,
    force: bool,
) -> Result<(), ApiError> {
    let views = node.cluster.views();
    let holder = views.volumes.get(name);
    let other = holder.filter(|holder| **holder != node.cluster.about.id);
    let is_up = |holder: &NodeId| views.member(holder).is_some_and(|member| member.state.is_up());
    if let Some(holder) = other.filter(|holder| !force || is_up(holder)) {
        return Err(elsewhere(&views, name, holder));
    }

    let is_used = views.specs_in_use().any(|spec| spec.mounts_volume(name)) || node.volumes.plugins.is_in_use(name);
    if is_used && other.is_none() {
        return Err(ApiError::Conflict(format!("remove {name}: volume is in use by a service or a running container")));
    }

    let _reserved = node.volumes.references.reserve(name)?;
    let is_recorded = views.plugin_volumes.contains_key(name);
    if is_recorded {
        node.cluster.check_manager()?;
    }
    if other.is_none() {
        match node.volumes.plugins.remove(name, driver).await {
            Err(error) if force && matches!(error.failure, Failure::NotFound(_) | Failure::Unreachable(_)) => {
                node.volumes.plugins.forget(name).await;
            }
            result => result.map_err(failed)?,
        }
    }

    if is_recorded {
        node.cluster.apply(Command::WriteShare { name: name.clone(), options: None }).await?;
    }
    if holder.is_some() {
        node.cluster.apply(Command::ReleaseVolume(name.clone())).await?;
    } else {
        super::emit(node, "destroy", name, &driver.name);
    }
    Ok(())
}

/// Shows a volume with the mount point that its plugin reports.
pub(super) async fn inspect(node: &VolumeAccess, name: &VolumeName, volume: PluginVolume) -> ShownVolume {
    let mountpoint = node.volumes.plugins.path(name, &volume.driver).await.unwrap_or_default();
    ShownVolume { mountpoint, ..show(node, name, volume) }
}

/// Shows a volume without calling its plugin, so that a plugin that hangs cannot delay a list.
fn show(node: &VolumeAccess, name: &VolumeName, volume: PluginVolume) -> ShownVolume {
    let views = node.cluster.views();
    let scopes = views.plugins.values().filter_map(|states| states.get(volume.driver.plugin())?.scope());
    let is_global = scopes.min() == Some(Scope::Global);
    let holder = match views.volumes.get(name) {
        Some(holder) if *holder == node.cluster.about.id => None,
        Some(holder) => Some(lookup::node_name(&views, holder)),
        None => Some(if is_global { "any" } else { "none" }.to_owned()),
    };

    ShownVolume {
        name: name.to_string(),
        driver: volume.driver.name,
        mountpoint: String::new(),
        created_at: rfc3339(volume.about.created_ms),
        labels: volume.about.labels.into_iter().collect(),
        scope: if is_global { "global" } else { "local" }.to_owned(),
        options: volume.driver.options.into_iter().collect(),
        status: holder.map(|holder| ("Node".to_owned(), holder)).into_iter().collect(),
    }
}

fn elsewhere(views: &Views, name: &VolumeName, holder: &NodeId) -> ApiError {
    ApiError::Conflict(format!(
        "volume {name} belongs to a volume plugin on node {}: run the command on that node, or give the volume up with \
         `shoal volume rm --force {name}` if the node is lost",
        lookup::node_name(views, holder)
    ))
}

pub(super) fn failed(error: PluginError) -> ApiError {
    match error.failure {
        Failure::NotFound(_) => ApiError::NotFound(error.to_string()),
        _ => ApiError::Conflict(error.to_string()),
    }
}
