//! Gives a one-off container the mounts of a service's first slot, if this node has their data.

use std::collections::BTreeMap;
use std::path::Path;

use shoal_api::paths::clean;
use shoal_cluster::intent::model::home::HomeKind;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::container::{ContainerOptions, Mount, MountSource, VolumeName};
use shoal_cluster::intent::model::service::mounts::MountClass;
use shoal_cluster::{NodeId, TaskOrder, Views};

use super::SLOT;
use crate::container::config::{self, ContainerConfig, DriverConfig, HostConfig, MountType, Propagation};
use crate::executor::{Executor, settings};

/// The reason why a one-off container would not see the data of its service.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MissingData {
    #[error(
        "service {service} has the data for {target} on node {node}, not on this node: run this command on {node}, or \
         use `shoal exec {service} COMMAND`"
    )]
    Elsewhere { service: String, target: String, node: String },
    #[error(
        "volume {volume} has no node yet, because no task of {service} has started: choose its node with \
         `shoal volume place {volume} NODE`, and run this command there"
    )]
    Unplaced { service: String, volume: VolumeName },
    #[error(
        "this node has a local volume {0} that hides the service's shared volume: run this command on another node, \
         or remove the local volume with `shoal volume rm {0}`"
    )]
    Hidden(VolumeName),
}

/// Adds the mounts of an order from [`super::order`] to a request. The request's own mounts win.
///
/// As with `docker compose run`, the container gets new anonymous volumes.
pub(crate) fn inherit_mounts(
    executor: &Executor,
    views: &Views,
    service: &Service,
    order: &TaskOrder,
    config: &ContainerConfig,
    host: &mut HostConfig,
) -> Result<(), MissingData> {
    let container = &order.spec.container;
    // Homes are named after the paths as they were written, with their templates.
    let written = &service.spec.task.container;
    debug_assert_eq!(written.mounts.len(), container.mounts.len());

    for (mount, (_, written_class)) in container.mounts.iter().zip(written.classified()) {
        if has_mount(config, host, &mount.target) {
            continue;
        }

        let class = match container.classify(mount) {
            class @ MountClass::Volume(_) => class,
            _ => written_class,
        };
        check_location(views, executor.node, service, &mount.target, class)?;

        if let MountSource::Volume { name: Some(name), .. } = &mount.source
            && !matches!(class, MountClass::Volume(_))
            && executor.volumes.has_contents(name)
        {
            return Err(MissingData::Hidden(name.clone()));
        }
        add(container, mount, host);
    }
    Ok(())
}

fn has_mount(config: &ContainerConfig, host: &HostConfig, target: &str) -> bool {
    let short = host.binds.iter().flatten().map(|bind| bind.split(':').nth(1).unwrap_or(bind));
    let long = host.mounts.iter().flatten().map(|mount| mount.target.as_str());
    let others = host.tmpfs.iter().flatten().map(|(path, _)| path).chain(config.volumes.keys());
    short.chain(long).chain(others.map(String::as_str)).any(|path| clean(path) == clean(target))
}

/// Fails unless the node `own` has the data of a mount.
fn check_location(
    views: &Views,
    own: NodeId,
    service: &Service,
    target: &str,
    class: MountClass<'_>,
) -> Result<(), MissingData> {
    // If no claim says where the data is, only a node that runs the service is known to have it.
    let task_nodes: Vec<NodeId> = views.assignments.slots(&service.id).map(|(_, node)| node).collect();
    let with_task = if task_nodes.contains(&own) { Some(own) } else { task_nodes.first().copied() };

    let claims = views.claims();
    let name = service.spec.name.to_string();
    let node = match class {
        MountClass::Volume(_) if service.spec.mode.is_global() => with_task,
        MountClass::Volume(volume) => match claims.node_of(volume) {
            Some(node) => Some(node),
            // The container would fill a volume on this node, and the service might then start on another node.
            None => return Err(MissingData::Unplaced { service: name, volume: volume.clone() }),
        },
        MountClass::HostPath(path) | MountClass::HostFiles(path) => match claims.home(&service.spec, SLOT, class) {
            Some((_, node, home)) if home.kind != HomeKind::Shared && service.spec.stays_with_data() => Some(node),
            home => with_task.or(home.map(|(_, node, _)| node)).or_else(|| node_of_writer(views, own, path)),
        },
        MountClass::NotData | MountClass::HostObject | MountClass::Anonymous | MountClass::Share(_) => None,
    };

    match node {
        Some(node) if node != own => {
            let node = views.member(&node).map_or_else(|| node.to_string(), |member| member.meta.name.to_string());
            Err(MissingData::Elsewhere { service: name, target: target.to_owned(), node })
        }
        Some(_) | None => Ok(()),
    }
}

/// Returns a node on which a service writes to a path, or above or below it. The node `own` is preferred.
fn node_of_writer(views: &Views, own: NodeId, path: &str) -> Option<NodeId> {
    let path = Path::new(path);
    let written = views.homes.values().filter(|(_, home)| home.kind == HomeKind::Written);
    let related = written.filter(|(_, home)| path.starts_with(&home.path) || Path::new(&home.path).starts_with(path));
    related.map(|(node, _)| *node).min_by_key(|node| *node != own)
}

/// Adds one mount of a task to a request.
fn add(container: &ContainerOptions, mount: &Mount, host: &mut HostConfig) {
    let target = &mount.target;
    let mut added = config::Mount { target: target.clone(), read_only: Some(mount.read_only), ..Default::default() };

    match &mount.source {
        MountSource::Bind(path) | MountSource::BindSlave(path) => {
            let propagation = if container.propagation.get(target).is_some_and(|mode| mode.is_shared()) {
                Propagation::Rshared
            } else if matches!(mount.source, MountSource::BindSlave(_)) {
                Propagation::Rslave
            } else {
                Propagation::Rprivate
            };
            added.kind = Some(MountType::Bind);
            added.source = Some(path.clone());
            added.bind_options = Some(config::BindOptions { propagation: Some(propagation), ..Default::default() });
        }
        MountSource::Volume { name, no_copy, labels } => {
            added.kind = Some(MountType::Volume);
            added.source = name.as_ref().map(VolumeName::to_string);
            added.volume_options = Some(config::VolumeOptions {
                no_copy: Some(*no_copy),
                labels: Some(labels.clone()),
                driver_config: driver(container, target, name.as_ref()),
                subpath: container.subpaths.get(target).cloned(),
            });
        }
        MountSource::Tmpfs { bytes_max, mode } => return add_tmpfs(container, mount, *bytes_max, *mode, host),
    }
    host.mounts.get_or_insert_default().push(added);
}

fn add_tmpfs(
    container: &ContainerOptions,
    mount: &Mount,
    bytes_max: Option<u64>,
    mode: Option<u32>,
    host: &mut HostConfig,
) {
    // The container's own `/dev/shm` already has this size.
    if settings::shared_memory(mount).is_some() {
        return;
    }

    let mut options = vec![format!("mode={:o}", mode.unwrap_or(0o1777))];
    options.extend(bytes_max.map(|bytes| format!("size={bytes}")));
    options.extend(container.tmpfs_owners.get(&mount.target).map(|(uid, gid)| format!("uid={uid},gid={gid}")));
    if mount.read_only {
        options.push("ro".to_owned());
    }
    host.tmpfs.get_or_insert_default().insert(mount.target.clone(), options.join(","));
}

/// Returns the plugin or the file system of a volume, or `None` for a directory.
fn driver(container: &ContainerOptions, target: &str, name: Option<&VolumeName>) -> Option<DriverConfig> {
    if let Some(plugin) = container.volume_drivers.get(target) {
        return Some(DriverConfig { name: Some(plugin.name.clone()), options: Some(plugin.options.clone()) });
    }

    let share = container.volume_options.get(name?)?;
    let options = [("type", &share.kind), ("device", &share.device), ("o", &share.options)];
    let options = BTreeMap::from(options.map(|(key, value)| (key.to_owned(), value.clone())));
    Some(DriverConfig { name: None, options: Some(options) })
}
