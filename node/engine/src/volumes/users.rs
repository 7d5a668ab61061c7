//! Finds the services and tasks that mount a volume.

use shoal_cluster::Views;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::view::TaskView;

/// Returns the services that mount a volume, including services without replicas.
///
/// An anonymous volume belongs to one slot, so its service mounts it only while it has that slot.
pub fn services<'a>(views: &'a Views, name: &VolumeName) -> Vec<&'a Service> {
    let mounts = |service: &&Service| {
        let slot = service.anonymous_slot(name).filter(|slot| service.spec.has_slot(*slot));
        views.in_use(service).any(|spec| {
            spec.mounts_volume(name)
                || slot.is_some_and(|slot| views.claims().uses_anonymous(service, &spec.task, slot, name))
        })
    };
    views.services.iter().filter(mounts).collect()
}

/// Returns a global service that mounts a volume. Each node then has its own volume with that name.
pub fn global_service<'a>(views: &'a Views, name: &VolumeName) -> Option<&'a Service> {
    services(views, name).into_iter().find(|service| service.spec.mode.is_global())
}

/// Returns `true` if a name means a share: it was created as one, or services mount it only with driver options.
///
/// A node can still have a directory with that name, from the time before the services got those options.
pub fn is_share(views: &Views, name: &VolumeName) -> bool {
    let has_options = views.specs_in_use().any(|spec| {
        let container = &spec.task.container;
        container.volume_options.keys().any(|share| {
            share == name || container.volume_templates.get(share).is_some_and(|template| template.matches(name))
        })
    });
    views.shares.contains_key(name) || (has_options && services(views, name).is_empty())
}

/// Returns the unfinished tasks on reachable nodes that may mount a volume.
///
/// This includes all tasks of removed services, because their mounts are no longer known.
pub fn live_tasks<'a>(views: &'a Views, name: &VolumeName) -> Vec<&'a TaskView> {
    let may_mount = |task: &&TaskView| {
        let report = &task.report;
        let Some(service) = views.service(&report.service) else { return true };
        let spec = service.spec_of(report.revision).unwrap_or(&service.spec);
        spec.task.container.volumes_of_slot(report.slot).any(|mounted| mounted == *name)
            || views.claims().uses_anonymous(service, &spec.task, report.slot, name)
    };
    views.tasks.iter().filter(|task| task.reachable && !task.report.state.is_final()).filter(may_mount).collect()
}

#[cfg(test)]
mod tests {
    use shoal_cluster::intent::model::service::anonymous;
    use shoal_cluster::intent::model::service::container::{Mount, VolumeOptions};

    use super::*;
    use crate::testing::cluster::views;

    #[test]
    fn anonymous_volume_is_used_while_its_slot_exists() {
        let views = views();
        let db = &views.services[0];
        for (slot, users) in [(db.spec.replicas, 1), (db.spec.replicas + 1, 0)] {
            let name = anonymous::volume_name(&db.spec.name, &db.id, slot, "/data");
            assert_eq!(services(&views, &name).len(), users, "slot {slot}");
        }
    }

    #[test]
    fn volume_becomes_a_share_when_no_service_mounts_its_directory() {
        let name = VolumeName::new("data").unwrap();
        let mut views = views();
        for index in 0..2 {
            views.services[index].spec.task.container.mounts = vec![Mount::volume(name.clone())];
        }

        for index in 0..2 {
            assert!(!is_share(&views, &name));
            views.services[index].spec.task.container.volume_options.insert(name.clone(), VolumeOptions::default());
        }
        assert!(is_share(&views, &name));
    }
}
