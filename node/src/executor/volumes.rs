//! Volumes of a task: made before it starts, and only where they live.

use std::sync::Arc;

use shoal_cluster::intent::model::service::container::MountSource;
use shoal_cluster::{NodeId, TaskOrder, Views};

use super::Executor;
use crate::sys::error_chain::chain;

/// Makes the volumes that a task mounts and that are not there yet.
///
/// # Errors
/// Why that cannot be, or that one lives on another node.
pub(super) async fn make(executor: &Executor, order: &TaskOrder) -> Result<(), String> {
    check(&executor.views.borrow(), executor.node, order)?;
    let (volumes, id, container) = (Arc::clone(&executor.volumes), order.id, order.spec.container.clone());
    let made = tokio::task::spawn_blocking(move || {
        container.mounts.iter().enumerate().try_for_each(|(number, mount)| match &mount.source {
            MountSource::Volume { name: Some(name), .. } if container.volume_options.contains_key(name) => Ok(()),
            MountSource::Volume { name: Some(name), labels, .. } => volumes.ensure(name, labels).map(drop),
            MountSource::Volume { name: None, .. } => volumes.ensure_of_task(&id, number).map(drop),
            MountSource::Bind(_) | MountSource::BindSlave(_) | MountSource::Tmpfs { .. } => Ok(()),
        })
    });
    made.await.map_err(|error| chain(&error))?.map_err(|error| chain(&error))
}

/// Refuses a task that would find an empty volume in place of one on another node: a slot may be given what it ran
/// before its service left that volume. Global services use those of each node.
fn check(views: &Views, node: NodeId, order: &TaskOrder) -> Result<(), String> {
    let global = views.services.iter().any(|service| service.id == order.service && service.spec.mode.is_global());
    let mut volumes = order.spec.container.volumes().filter(|_| !global);
    let away = volumes.find_map(|name| Some((name, views.volumes.get(name).filter(|holder| **holder != node)?)));
    let Some((name, holder)) = away else { return Ok(()) };
    let holder = views.member(holder).map_or_else(|| holder.to_string(), |member| member.meta.name.to_string());
    Err(format!(
        "volume {name} lives on node {holder}, and would be empty here: `shoal volume move` brings it here, \
         `shoal volume import` a backup of it"
    ))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::net::Ipv6Addr;

    use shoal_cluster::TaskId;
    use shoal_cluster::address::Addresses;
    use shoal_cluster::intent::model::service::Mode;
    use shoal_cluster::intent::model::service::container::{Mount, VolumeName};

    use super::*;

    #[test]
    fn a_task_does_not_start_with_an_empty_volume_in_place_of_one_on_another_node() {
        let mut views = crate::testing::views();
        let (name, web) = (VolumeName::new("data").unwrap(), views.services[1].clone());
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
            spec,
        };
        let [own, other] = [1, 2].map(|number| NodeId([number; 32]));
        assert_eq!(check(&views, own, &order), Ok(()), "it is to be made");
        views.volumes.insert(name, other);
        assert_eq!(check(&views, other, &order), Ok(()));
        let refused = check(&views, own, &order).unwrap_err();
        assert!(refused.contains("volume data lives on node node-b"), "{refused}");
        views.services[1].spec.mode = Mode::Global;
        assert_eq!(check(&views, own, &order), Ok(()), "each node has its own");
    }
}
