//! Reaches into the nested options of a service's spec.

use bollard::models::{Mount, ServiceSpec, TaskSpecContainerSpec};
use shoal_api::paths::clean;

pub(super) fn container(spec: &ServiceSpec) -> Option<&TaskSpecContainerSpec> {
    spec.task_template.as_ref()?.container_spec.as_ref()
}

pub(super) fn container_mut(spec: &mut ServiceSpec) -> &mut TaskSpecContainerSpec {
    spec.task_template.get_or_insert_default().container_spec.get_or_insert_default()
}

pub(super) fn mounts(spec: &ServiceSpec) -> &[Mount] {
    container(spec).and_then(|container| container.mounts.as_deref()).unwrap_or_default()
}

/// Returns the target of a mount in its shortest spelling.
pub(super) fn target(mount: &Mount) -> String {
    clean(mount.target.as_deref().unwrap_or_default())
}

/// Returns the mount that the service of the same name among `others` has at the same target.
pub(super) fn same_mount<'a>(others: &'a [ServiceSpec], service: &ServiceSpec, mount: &Mount) -> Option<&'a Mount> {
    mounts(namesake(others, service)?).iter().find(|other| target(other) == target(mount))
}

/// Service names are case-insensitive.
pub(super) fn namesake<'a>(others: &'a [ServiceSpec], service: &ServiceSpec) -> Option<&'a ServiceSpec> {
    let name = service.name.as_deref()?;
    others.iter().find(|other| other.name.as_deref().is_some_and(|other| other.eq_ignore_ascii_case(name)))
}
