//! Finds the services and tasks that mount a volume.

use shoal_cluster::Views;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::view::TaskView;

/// Returns the services that mount a volume, including services without replicas.
pub fn services<'a>(views: &'a Views, name: &VolumeName) -> Vec<&'a Service> {
    let mounts = |service: &&Service| views.in_use(service).any(|spec| spec.mounts_volume(name));
    views.services.iter().filter(mounts).collect()
}

/// Returns a global service that mounts a volume. Each node then has its own volume with that name.
pub fn global_service<'a>(views: &'a Views, name: &VolumeName) -> Option<&'a Service> {
    services(views, name).into_iter().find(|service| service.spec.mode.is_global())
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
    };
    views.tasks.iter().filter(|task| task.reachable && !task.report.state.is_final()).filter(may_mount).collect()
}
