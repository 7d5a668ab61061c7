//! Stops a deployment in which the value of `COMPOSE_PROJECT_NAME` would give a service other data than it has.
//!
//! The variable is the name of the stack. Docker's client and releases up to 0.5.0 take it from the environment or use
//! its default, so the volumes that they have created can have other names.

use anyhow::bail;
use bollard::models::{MountType, ServiceSpec};
use shoal_client::Client;
use shoal_compose::{NAME_VARIABLE, NAMESPACE_LABEL, Stack};

use super::project::{Project, Reading};
use super::specs::{mounts, same_mount};

pub(super) async fn check(
    project: &Project,
    reading: Reading<'_>,
    stack: &Stack,
    deployed: &[ServiceSpec],
    client: &Client,
) -> anyhow::Result<()> {
    if !stack.uses_project_name {
        return Ok(());
    }

    let outer = project.sources.variables.get(NAME_VARIABLE);
    let reading =
        Reading { name_variable: outer.as_deref(), check: &|_| Ok(()), convert: shoal_compose::preview, ..reading };
    // Files that cannot be read in this way have never been deployed in this way.
    let Ok(earlier) = project.read(reading) else { return Ok(()) };
    let volumes = client.unmeasured_volumes().await?.volumes;

    for service in &stack.services {
        for mount in mounts(service) {
            let old = same_mount(&earlier.services, service, mount).and_then(|old| old.source.as_ref());
            let Some((old, new)) = old.zip(mount.source.as_ref()).filter(|(old, new)| old != new) else { continue };

            let is_in_use = match same_mount(deployed, service, mount) {
                Some(current) => current.source.as_ref() == Some(old),
                // The volumes of a stack outlive `stack rm`.
                None if mount.typ == Some(MountType::VOLUME) => {
                    let mut own = volumes
                        .iter()
                        .filter(|it| it.labels.get(NAMESPACE_LABEL).is_some_and(|it| it == reading.stack));
                    own.any(|volume| volume.name == *old) && volumes.iter().all(|volume| volume.name != *new)
                }
                None => false,
            };
            if is_in_use {
                bail!(
                    "{} has its data in {old}, but would get {new}, because {NAME_VARIABLE} is the name of the stack. \
                     To keep the data, write {old} in the file in place of that name. To start without it, deploy \
                     once with {NAME_VARIABLE}={} in the environment",
                    service.name.as_deref().unwrap_or_default(),
                    reading.stack
                );
            }
        }
    }
    Ok(())
}
