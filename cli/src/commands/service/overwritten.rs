//! Detects that another client has undone a change while a command was waiting for the tasks.

use anyhow::ensure;
use bollard::models::ServiceSpec;
use shoal_client::Client;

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
