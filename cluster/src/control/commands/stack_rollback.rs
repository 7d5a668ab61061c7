//! The command that undoes the last deployment of a stack.

use alloc::string::ToString;
use alloc::vec::Vec;
use core::mem::discriminant;

use super::{contents, deployments, encryption, releases, rows, services};
use crate::control::Context;
use crate::control::upgrade::check_understood;
use crate::intent::model::contents::ContentRef;
use crate::intent::model::deployment::rollback::StackRollback;
use crate::intent::model::deployment::{Deployed, Deployment, Reversal, Undo, reversible};
use crate::intent::model::object::{Data, DataKind};
use crate::intent::model::service::ServiceSpec;
use crate::intent::model::service::https::HTTPS_LABEL;
use crate::io::{CommandError, Receipt, VersionError};

/// Undoes all changes of a deployment, or none.
///
/// Whether a service can be restored depends on the services restored before it, which release ports, routes and
/// room. The rollback is therefore rehearsed on a copy of intent first.
pub(super) fn run(ctx: &mut Context, deployment: &Deployment) -> Result<Receipt, CommandError> {
    let stack = &deployment.stack;
    let table = ctx.intent.deployments().clone();
    if table.positions(stack).last().is_none_or(|last| last.id != deployment.id) {
        return Err(VersionError::Superseded(stack.clone()).into());
    }

    // The specs are compared in plain text, as in the preview. A value has not changed if it was only encrypted.
    let mut decryptor = ctx.intent.decryptor();
    let recorded = table.with_continued(deployment, ctx.intent.releases());
    let stored = reversible(&recorded, ctx.intent.encrypted(), |name| ctx.intent.service_named(name));
    let changes = stored.into_iter().map(|undo| decryptor.undo(&undo).unwrap_or(undo)).collect();
    let specs: Vec<_> = ctx.intent.services().map(|service| decryptor.spec(service.spec.clone())).collect();
    let secrets = ctx.intent.data(DataKind::Secret);
    let StackRollback { changes, .. } = StackRollback::new(changes, specs.iter(), secrets, ctx.intent.networks());
    let rehearsed = ctx.rehearse(|ctx| undo_all(ctx, &changes));
    rehearsed.map_err(|error| match error {
        CommandError::Version(changed @ VersionError::ChangedSince { .. }) => changed,
        _ => VersionError::Irreversible { stack: stack.clone(), reason: error.to_string() },
    })?;

    ctx.in_order(|ctx| {
        undo_all(ctx, &changes)?;
        let undone: Vec<u64> = recorded.iter().map(|undo| undo.position.id).collect();
        rows::remove(ctx, &table, |undo| undo.stack == *stack && undone.contains(&undo.position.id));
        releases::mark_undone(ctx, stack, &undone)?;
        Ok(Receipt::Done)
    })
}

fn undo_all(ctx: &mut Context, changes: &[Undo]) -> Result<(), CommandError> {
    let mut specs = Vec::new();
    for undo in changes {
        check_understood(ctx, &undo.change.object())?;
        match &undo.change {
            Deployed::Data { kind, data, content } => restore_data(ctx, *kind, data, *content)?,
            Deployed::RemovedNetwork(network) if !ctx.intent.networks().contains_key(&network.name) => {
                let entry = ctx.intent.write_network(ctx.now.wall_ms, network);
                ctx.publish(entry);
            }
            _ => {}
        }

        let current = undo.change.service().and_then(|name| ctx.intent.service_named(name)).cloned();
        let in_force = current.as_ref().map(|service| ctx.intent.decryptor().spec(service.spec.clone()));
        let has_completed = current.as_ref().is_some_and(|service| deployments::has_completed(ctx, service));
        match (undo.reversal(in_force.as_ref(), has_completed), &current) {
            (Reversal::Remove, Some(service)) => services::delete(ctx, service),
            (Reversal::Create(spec) | Reversal::Update(spec), _) => specs.push(spec),
            (Reversal::ChangedSince, Some(service)) => {
                let service = service.spec.name.clone();
                return Err(VersionError::ChangedSince { stack: undo.stack.clone(), service }.into());
            }
            _ => {}
        }
    }

    if restore_services(ctx, &mut specs, changes).is_err() {
        release_ports(ctx, &specs)?;
        restore_services(ctx, &mut specs, changes)?;
    }
    Ok(())
}

/// Restores the labels and the contents of a secret or config, unless an operator has removed it since.
fn restore_data(ctx: &mut Context, kind: DataKind, before: &Data, content: ContentRef) -> Result<(), CommandError> {
    let listed = ctx.intent.data(kind).get(&before.name);
    if listed.is_some_and(|data| data.id != before.id) || ctx.intent.encrypted().current(&before.id).is_none() {
        return Ok(());
    }

    let version = listed.unwrap_or(before).version.saturating_add(1);
    let is_current = ctx.intent.encrypted().current(&before.id) == Some(content);
    let spec = if is_current { listed.unwrap_or(before).spec.clone() } else { before.spec.clone() };
    contents::restore(ctx, kind, before, content)?;

    let data = Data { version, updated_ms: ctx.now.wall_ms, author: ctx.own, spec, ..before.clone() };
    let entry = ctx.intent.write_data(ctx.now.wall_ms, kind, &data);
    ctx.publish(entry);
    Ok(())
}

/// Writes the specs in any order that works, and leaves the rejected specs in the list.
fn restore_services(ctx: &mut Context, specs: &mut Vec<ServiceSpec>, changes: &[Undo]) -> Result<(), CommandError> {
    loop {
        let count = specs.len();
        let mut result = Ok(());
        for spec in core::mem::take(specs) {
            if let Err(error) = restore_service(ctx, spec.clone(), changes) {
                result = Err(error);
                specs.push(spec);
            }
        }

        if specs.len() == count {
            return result;
        }
    }
}

fn restore_service(ctx: &mut Context, spec: ServiceSpec, changes: &[Undo]) -> Result<Receipt, CommandError> {
    let spec = encryption::encrypt(ctx, spec)?;
    let Some(current) = ctx.intent.service_named(&spec.name) else {
        contents::check_stored(ctx, &spec)?;
        let removal = changes.iter().find(|undo| undo.change.service() == Some(&spec.name));
        return services::insert(ctx, spec, removal.and_then(|undo| undo.anonymous_volume.as_ref()));
    };
    if discriminant(&current.spec.mode) != discriminant(&spec.mode) {
        return Err(CommandError::ModeChange(spec.name));
    }

    spec.check()?;
    let service = services::restored(ctx, current, spec)?;
    services::write(ctx, service)
}

/// Removes the ports and routes that services are about to lose, in case the deployment has swapped them.
fn release_ports(ctx: &mut Context, targets: &[ServiceSpec]) -> Result<(), CommandError> {
    for target in targets {
        let Some(current) = ctx.intent.service_named(&target.name) else { continue };
        let mut spec = current.spec.clone();
        spec.endpoint.ports.retain(|port| target.endpoint.ports.contains(port));
        if spec.labels.get(HTTPS_LABEL) != target.labels.get(HTTPS_LABEL) {
            spec.labels.remove(HTTPS_LABEL);
        }

        let service = services::next_version(ctx, current, spec, true);
        services::write(ctx, service)?;
    }
    Ok(())
}
