//! Creates a task's volumes before it starts, and checks that they belong on this node.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use shoal_cluster::intent::model::service::container::{ContainerOptions, Mount, MountSource};
use shoal_cluster::{NodeId, TaskOrder, Views};
use shoal_sys::error_chain::chain;

use super::{Executor, anonymous};
use crate::container::config::Set;
use crate::volumes::anonymous::recovery::SlotMount;
use crate::volumes::{VolumeError, Volumes};

const IMAGE_VOLUMES_MAX: usize = 1_000;
/// The runtime mounts file systems at and below these paths, such as `/dev/shm` and `/sys/fs/cgroup`.
const SYSTEM_PATHS: [&str; 3] = ["/dev", "/proc", "/sys"];

/// Adds an anonymous volume for each `VOLUME` of the image.
///
/// Unlike in Swarm, a `VOLUME` below one of the service's mounts is left out. Releases up to 0.2.0 ignored it, so
/// the service's mount can have data at that path, which an anonymous volume would hide.
pub(super) fn add_from_image(container: &mut ContainerOptions, paths: &Set, layers: &[PathBuf]) -> Result<(), String> {
    if paths.len() > IMAGE_VOLUMES_MAX {
        return Err(format!("the image declares {} volumes, but the limit is {IMAGE_VOLUMES_MAX}", paths.len()));
    }

    let mut taken: Vec<String> = container.mounts.iter().map(|mount| mount.target.clone()).collect();
    taken.extend(container.files.iter().map(|file| file.path()));
    let targets: BTreeSet<String> = paths.keys().map(|path| shoal_api::paths::clean(path)).collect();

    let mut added = Vec::new();
    for target in targets {
        let path = Path::new(&target);
        if target == "/" || SYSTEM_PATHS.iter().any(|system| path.starts_with(system)) {
            tracing::warn!(?path, "ignoring a VOLUME of an image, because its path is reserved for system mounts");
        } else if is_file_in(layers, &target) {
            tracing::warn!(?path, "ignoring a VOLUME of an image, because its path is a file");
        } else if !taken.iter().any(|other| path.starts_with(other)) {
            let source = MountSource::Volume { name: None, no_copy: false, labels: BTreeMap::new() };
            added.push(Mount { target, read_only: false, source });
        }
    }

    container.mounts.splice(..0, added);
    Ok(())
}

/// Returns `true` if the topmost layer that has this path has a file there. Links that leave a layer are ignored.
fn is_file_in(layers: &[PathBuf], target: &str) -> bool {
    for layer in layers.iter().rev().filter_map(|layer| layer.canonicalize().ok()) {
        if let Ok(path) = layer.join(target.trim_start_matches('/')).canonicalize()
            && path.starts_with(&layer)
        {
            return path.is_file();
        }
    }
    false
}

/// Creates the volumes that a task mounts, unless they exist. Waits while the data of one of them is missing.
///
/// # Errors
/// Fails if a volume cannot be created or is placed on another node.
pub(super) async fn create(executor: &Executor, order: &TaskOrder, of_slot: &[SlotMount]) -> Result<(), String> {
    // A shim that hangs on a path would delay other containers. The shim reports a missing path.
    let paths: Vec<PathBuf> = super::host_paths(&order.spec).collect();
    for path in paths {
        shoal_sys::host_path::exists(&path).await.map_err(|hung| hung.to_string())?;
    }

    for name in order.spec.container.volumes().chain(of_slot.iter().map(|mount| &mount.name)) {
        executor.volumes.wait_until_present(name, executor.node, &executor.views).await;
    }
    check(&executor.views.borrow(), executor.node, order, of_slot)?;

    check_drivers(&executor.volumes, &order.spec.container)?;
    anonymous::inherit(executor, order).await?;
    anonymous::open(executor, order.id, of_slot).await?;

    let opened: BTreeSet<usize> = of_slot.iter().map(|mount| mount.number).collect();
    let volumes = Arc::clone(&executor.volumes);
    let id = order.id;
    let container = order.spec.container.clone();
    let created = tokio::task::spawn_blocking(move || -> Result<(), VolumeError> {
        for (number, mount) in container.mounts.iter().enumerate() {
            match &mount.source {
                MountSource::Volume { name: Some(name), .. } if container.volume_options.contains_key(name) => {}
                MountSource::Volume { .. } if container.volume_drivers.contains_key(&mount.target) => {}
                MountSource::Volume { name: Some(name), labels, .. } => {
                    volumes.ensure(name, labels)?;
                }
                MountSource::Volume { name: None, .. } if opened.contains(&number) => {}
                MountSource::Volume { name: None, .. } => {
                    volumes.ensure_of_task(&id, number)?;
                }
                MountSource::Bind(_) | MountSource::BindSlave(_) | MountSource::Tmpfs { .. } => {}
            }
        }
        Ok(())
    });
    created.await.map_err(|error| chain(&error))?.map_err(|error| chain(&error))
}

/// Rejects a task whose volume exists on this node with another driver, because the task would not find its data.
fn check_drivers(volumes: &Volumes, container: &ContainerOptions) -> Result<(), String> {
    for name in container.volumes() {
        let wanted = container.driver_of(name).map_or("local", |driver| driver.plugin());
        let recorded = volumes.plugins.find(name).map(|volume| volume.driver.plugin().to_owned());
        let existing =
            recorded.or_else(|| (wanted != "local" && volumes.has_contents(name)).then(|| "local".to_owned()));

        if let Some(existing) = existing.filter(|existing| existing != wanted) {
            return Err(format!(
                "volume {name} exists on this node with the driver {existing}, not {wanted}: use another name, or \
                 remove the volume with `shoal volume rm {name}`"
            ));
        }
    }
    Ok(())
}

/// Rejects a task whose volume is placed on another node, because it would start with an empty volume here.
///
/// This can happen when a slot runs an older revision that still mounts a volume which the service no longer uses.
/// Global services are exempt, because they use a separate volume on each node.
fn check(views: &Views, node: NodeId, order: &TaskOrder, of_slot: &[SlotMount]) -> Result<(), String> {
    let global = views.service(&order.service).is_some_and(|service| service.spec.mode.is_global());
    let named = order.spec.container.volumes();
    let mut volumes = named.chain(of_slot.iter().map(|mount| &mount.name)).filter(|_| !global);
    let away = volumes.find_map(|name| Some((name, views.volumes.get(name).filter(|holder| **holder != node)?)));
    let Some((name, holder)) = away else { return Ok(()) };

    let holder = views.member(holder).map_or_else(|| holder.to_string(), |member| member.meta.name.to_string());
    Err(format!(
        "volume {name} lives on node {holder} and would be empty on this node: move it here with `shoal volume move`, \
         or restore a backup with `shoal volume import`"
    ))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use shoal_cluster::TaskId;
    use shoal_cluster::address::Addresses;
    use shoal_cluster::intent::model::service::Mode;
    use shoal_cluster::intent::model::service::container::VolumeName;

    use super::*;

    #[test]
    fn image_volumes_hide_no_mount_of_the_service() {
        let own = Mount::volume(VolumeName::new("data").unwrap());
        let nested = Mount { target: "/var/log".to_owned(), ..own.clone() };
        let mut container = ContainerOptions { mounts: vec![own, nested], ..Default::default() };

        let paths = ["/data/", "/data/db", "/database", "/var/lib", "var", "/var/", "/", "/proc/sys"];
        add_from_image(&mut container, &paths.map(|path| (path.to_owned(), Default::default())).into(), &[]).unwrap();

        let targets: Vec<&str> = container.mounts.iter().map(|mount| mount.target.as_str()).collect();
        assert_eq!(targets, ["/database", "/var", "/var/lib", "/data", "/var/log"]);
    }

    #[test]
    fn image_volumes_hide_no_system_mount() {
        let mut container = ContainerOptions::default();
        let paths = ["/dev", "/dev/shm", "/sys/fs/cgroup", "/system"];
        add_from_image(&mut container, &paths.map(|path| (path.to_owned(), Default::default())).into(), &[]).unwrap();

        let targets: Vec<&str> = container.mounts.iter().map(|mount| mount.target.as_str()).collect();
        assert_eq!(targets, ["/system"]);
    }

    #[test]
    fn local_data_is_not_hidden_by_a_plugin() {
        let top = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(top.path().to_owned()).unwrap();
        let name = VolumeName::new("data").unwrap();
        let mut container = ContainerOptions { mounts: vec![Mount::volume(name.clone())], ..Default::default() };
        container.volume_drivers.entry("/data".to_owned()).or_default().name = "rclone".to_owned();
        assert_eq!(check_drivers(&volumes, &container), Ok(()));

        std::fs::write(volumes.ensure(&name, &BTreeMap::new()).unwrap().data.join("file"), "kept").unwrap();
        assert!(check_drivers(&volumes, &container).unwrap_err().contains("with the driver local, not rclone"));
    }

    #[test]
    fn volume_on_another_node_is_rejected() {
        let mut views = crate::testing::views();
        let name = VolumeName::new("data").unwrap();
        let web = views.services[1].clone();
        let source = MountSource::Volume { name: Some(name.clone()), no_copy: false, labels: BTreeMap::new() };
        let mut spec = web.spec.task;
        spec.container.mounts = vec![Mount { target: "/data".to_owned(), read_only: false, source }];
        let order = TaskOrder {
            id: TaskId([0; 16]),
            service: web.id,
            service_name: web.spec.name,
            slot: 1,
            revision: 1,
            addresses: Addresses { v4: None, v6: Ipv6Addr::LOCALHOST },
            fenced: false,
            resources: Default::default(),
            origin: None,
            spec,
        };

        let [own, other] = [1, 2].map(|number| NodeId([number; 32]));
        assert_eq!(check(&views, own, &order, &[]), Ok(()), "a new volume can be created on any node");

        views.volumes.insert(name, other);
        assert_eq!(check(&views, other, &order, &[]), Ok(()));
        let refused = check(&views, own, &order, &[]).unwrap_err();
        assert!(refused.contains("volume data lives on node node-b"), "{refused}");

        views.services[1].spec.mode = Mode::Global;
        assert_eq!(check(&views, own, &order, &[]), Ok(()), "a global service has a volume on each node");
    }
}
