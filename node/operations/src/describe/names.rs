//! Formats the names of nodes, services, slots, containers and images.

use shoal_cluster::intent::model::service::{ImageRef, Service};
use shoal_cluster::view::TaskView;
use shoal_cluster::{NodeId, ServiceId, Views};

/// Returns a node's name, or its ID if the node is no longer known.
pub fn node_name(views: &Views, id: &NodeId) -> String {
    views.member(id).map_or_else(|| id.to_string(), |member| member.meta.name.to_string())
}

/// Returns the service of a task, if the service still exists.
pub fn service_of<'a>(views: &'a Views, task: &TaskView) -> Option<&'a Service> {
    views.service(&task.report.service)
}

/// Returns a task's container name as in Swarm: `SERVICE.SLOT.TASK`, or `SERVICE.NODE.TASK` for a global service.
pub fn container_name(views: &Views, task: &TaskView) -> String {
    let report = &task.report;
    match service_of(views, task) {
        Some(service) => {
            let global = service.spec.mode.is_global();
            let place = if global { task.node.to_string() } else { report.slot.to_string() };
            format!("{}.{place}.{}", service.spec.name, report.id)
        }
        None => format!("{}.{}.{}", report.service, report.slot, report.id),
    }
}

/// Returns a service's name, or its ID if the service no longer exists.
pub fn service_name(views: &Views, id: &ServiceId) -> String {
    views.service(id).map_or_else(|| id.to_string(), |service| service.spec.name.to_string())
}

/// Returns the name of a slot, such as `web.1`. A global service has one slot on a node, so it gets no number.
pub fn slot_name(views: &Views, (id, slot): &(ServiceId, u32)) -> String {
    let is_global = views.service(id).is_some_and(|service| service.spec.mode.is_global());
    if is_global { service_name(views, id) } else { format!("{}.{slot}", service_name(views, id)) }
}

/// Formats an image reference as Docker does. A pinned image looks like `web:latest@sha256:…`.
pub fn image_text(image: &ImageRef) -> String {
    match &image.digest {
        Some(digest) => format!("{}@{digest}", image.reference),
        None => image.reference.clone(),
    }
}
