//! Records the changes that a deployment of a stack makes, so that a rollback can undo them.

use alloc::boxed::Box;
use alloc::vec::Vec;

use super::rows;
use crate::control::Context;
use crate::intent::key::Key;
use crate::intent::model::deployment::{Deployed, Deployment, Position, Replaced, STACK_LABEL, Undo, Written};
use crate::intent::model::object::{Data, DataKind, ObjectName};
use crate::intent::model::service::container::VolumeName;
use crate::intent::model::service::{Service, ServiceSpec};
use crate::io::{CommandError, VersionError};
use crate::limits::{DEPLOYMENTS_MAX, VALUE_BYTES_MAX};
use crate::reports::task::TaskState;
use crate::wire::extension;

/// Rejects a deployment after a later deployment of its stack has changed something. They would leave a mixture.
pub(super) fn check_newest(ctx: &Context, deployment: &Deployment) -> Result<(), CommandError> {
    let positions = ctx.intent.deployments().positions(&deployment.stack);
    let mut earlier = positions.iter().rev().skip_while(|position| position.id == deployment.id);
    if earlier.any(|position| position.id == deployment.id) {
        return Err(VersionError::Superseded(deployment.stack.clone()).into());
    }
    Ok(())
}

/// Records that a service is about to get this spec.
pub(super) fn record_write(ctx: &mut Context, spec: &ServiceSpec) -> Result<(), CommandError> {
    if ctx.deployment.is_none() {
        return Ok(());
    }

    let before = match recorded(ctx, &Key::service(&spec.name)) {
        Some(change) => change.spec().cloned(),
        None => {
            let before = ctx.intent.service_named(&spec.name).map(|service| working_spec(ctx, service));
            if before.as_ref().is_some_and(|before| before.has_settings_of(spec)) {
                return Ok(());
            }
            before
        }
    };

    match before {
        Some(before) => record(ctx, Deployed::UpdatedService(replaced(ctx, before, spec)), Some(spec)),
        None => record(ctx, Deployed::CreatedService(spec.name.clone()), None),
    }
}

/// Records the settings that an update changes. A value that is only encrypted for the first time has not changed.
fn replaced(ctx: &Context, before: ServiceSpec, after: &ServiceSpec) -> Box<Replaced> {
    let mut decryptor = ctx.intent.decryptor();
    let mut replaced = Replaced::new(decryptor.spec(before.clone()), Some(&decryptor.spec(after.clone())));
    replaced.spec = before;
    replaced
}

/// Records that a service is about to be removed. Outside a deployment, forgets a stack that loses its last service.
pub(super) fn record_removal(ctx: &mut Context, service: &Service) -> Result<(), CommandError> {
    if ctx.deployment.is_some() {
        // A rollback must not create a one-time task again.
        if service.spec.can_complete() && has_completed(ctx, service) {
            return Ok(());
        }

        let before = recorded(ctx, &Key::service(&service.spec.name)).and_then(Deployed::spec).cloned();
        let before = before.unwrap_or_else(|| working_spec(ctx, service));
        return record(ctx, Deployed::RemovedService(Replaced::new(before, None)), None);
    }

    if let Some(Ok(stack)) = service.spec.labels.get(STACK_LABEL).map(|label| ObjectName::new(label))
        && !ctx.intent.services().any(|other| other.id != service.id && other.spec.is_in_stack(&stack))
    {
        let table = ctx.intent.deployments().clone();
        rows::remove(ctx, &table, |undo| undo.stack == stack);
        let releases = ctx.intent.releases().clone();
        rows::remove(ctx, &releases, |release| release.stack == stack);
    }
    Ok(())
}

/// Records that a secret or config is about to be changed or removed.
pub(super) fn record_data(ctx: &mut Context, kind: DataKind, data: &Data) -> Result<(), CommandError> {
    if let Some(content) = ctx.intent.encrypted().current(&data.id)
        && recorded(ctx, &Key::object(kind.kind(), &data.name)).is_none()
    {
        record(ctx, Deployed::Data { kind, data: data.clone(), content }, None)?;
    }
    Ok(())
}

/// Records a change if the command belongs to a deployment, and forgets the oldest deployments of its stack.
pub(super) fn record(ctx: &mut Context, change: Deployed, after: Option<&ServiceSpec>) -> Result<(), CommandError> {
    let Some(Deployment { stack, id }) = ctx.deployment.clone() else { return Ok(()) };
    let table = ctx.intent.deployments().clone();
    let mut positions = table.positions(&stack);

    let sequence = positions.last().map_or(0, |last| last.sequence.saturating_add(1));
    let written_ms = ctx.now.wall_ms;
    let existing = positions.iter().find(|position| position.id == id).copied();
    let position = existing.unwrap_or(Position { sequence, started_ms: written_ms, id });
    let after = after.map(|spec| Written(spec.clone()).into());
    let anonymous_volume = anonymous_volume(ctx, &change);
    let mut undo =
        Undo { stack: stack.clone(), position, written_ms, change, has_marks: true, after, anonymous_volume };
    if extension::encode(&undo).len() > VALUE_BYTES_MAX {
        undo.after = None;
    }
    rows::write(ctx, &undo)?;

    positions.insert(position);
    if let Some(expired) = positions.iter().nth_back(DEPLOYMENTS_MAX) {
        rows::remove(ctx, &table, |undo| undo.stack == stack && undo.position <= *expired);
    }
    Ok(())
}

/// Returns a claimed anonymous volume of the service that a change is about to remove.
fn anonymous_volume(ctx: &Context, change: &Deployed) -> Option<VolumeName> {
    if !matches!(change, Deployed::RemovedService(_)) || !ctx.intent.has_homes() {
        return None;
    }
    let service = ctx.intent.service_named(change.service()?)?;
    ctx.intent.volumes().keys().find(|name| service.anonymous_slot(name).is_some()).cloned()
}

/// Returns the change of an object that the command's deployment has already made.
fn recorded<'a>(ctx: &'a Context, object: &Key) -> Option<&'a Deployed> {
    let changes = ctx.intent.deployments().changes(ctx.deployment.as_ref()?);
    changes.into_iter().map(|undo| &undo.change).find(|change| change.object() == *object)
}

fn working_spec(ctx: &Context, service: &Service) -> ServiceSpec {
    service.last_working(ctx.intent.outcome(service)).into_owned()
}

/// Applies [`TaskState::have_completed`] to the reported tasks of a service.
pub(super) fn has_completed(ctx: &Context, service: &Service) -> bool {
    let tasks = ctx.reports.iter().flat_map(|(_, report)| report.tasks_in(service.id, 0..=u32::MAX));
    TaskState::have_completed(&tasks.map(|task| task.outcome()).collect::<Vec<_>>())
}
