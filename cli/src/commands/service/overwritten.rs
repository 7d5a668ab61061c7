//! Detects that another client has undone a change while a command was waiting for the tasks.

use anyhow::ensure;
use bollard::models::{Service, ServiceSpec};
use shoal_client::Client;
use shoal_cluster::intent::model::service::restrictions::KEPT_SEPARATOR;

use crate::commands::stack::diff;

/// Fails if `edit` would have to be applied again to a field that has changed since the command's own write. Changes
/// to other fields do not matter.
pub(super) fn check(
    written: &ServiceSpec,
    current: &ServiceSpec,
    edit: impl Fn(&mut ServiceSpec) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut again = current.clone();
    edit(&mut again)?;
    if let (Some(task), Some(current)) = (&mut again.task_template, &current.task_template) {
        task.force_update = current.force_update;
        if let (Some(container), Some(current)) = (&mut task.container_spec, &current.container_spec) {
            diff::keep_equivalent_lists(container, current);
        }
    }

    let changed = diff::differences(written, current);
    let mut lost = diff::differences(&again, current);
    lost.retain(|field| changed.contains(field));

    let name = current.name.as_deref().unwrap_or_default();
    ensure!(
        lost.is_empty(),
        "another command has changed {} of service {name} in the meantime: see `shoal service history {name}`",
        lost.join(", ")
    );
    Ok(())
}

/// Fails if a service no longer runs the container that a rollback has restored.
pub(in crate::commands) async fn check_restored(restored: &ServiceSpec, client: &Client) -> anyhow::Result<()> {
    let current = client.service(restored.name.as_deref().unwrap_or_default()).await?.spec.unwrap_or_default();
    let container = restored.task_template.as_ref().and_then(|task| task.container_spec.as_ref());
    check(restored, &current, |spec| {
        spec.task_template.get_or_insert_default().container_spec = container.cloned();
        Ok(())
    })
}

/// Fails if a service has returned to a version from before a forced update, such as a restart or the update of a
/// secret. The update status does not show this if the service has been scaled since the rollback.
pub(in crate::commands) fn check_forced(written: &Service, current: &Service) -> anyhow::Result<()> {
    let name = current.spec.as_ref().and_then(|spec| spec.name.as_deref()).unwrap_or_default();
    ensure!(
        forced_updates(current) >= forced_updates(written),
        "the update of service {name} was rolled back: see `shoal service history {name}`"
    );
    Ok(())
}

/// Returns the end of the update status, which names the restrictions that an automatic rollback keeps, if any.
pub(in crate::commands) fn kept_by_rollback(service: &Service) -> String {
    let message = service.update_status.as_ref().and_then(|status| status.message.as_deref()).unwrap_or_default();
    message.find(KEPT_SEPARATOR).map_or_default(|start| message[start..].to_owned())
}

fn forced_updates(service: &Service) -> u64 {
    service.spec.as_ref().and_then(|spec| spec.task_template.as_ref()?.force_update).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn forced(count: u64) -> Service {
        serde_json::from_value(json!({ "Spec": { "TaskTemplate": { "ForceUpdate": count } } })).unwrap()
    }

    #[test]
    fn only_an_earlier_version_undoes_a_forced_update() {
        check_forced(&forced(2), &forced(2)).unwrap();
        check_forced(&forced(2), &forced(3)).unwrap();
        assert!(check_forced(&forced(2), &forced(1)).is_err());
    }
}
