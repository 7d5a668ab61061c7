//! Adds and restores the versions of secrets and configs.

use alloc::string::ToString;

use super::rows;
use crate::control::Context;
use crate::control::trust::keys;
use crate::id::ObjectId;
use crate::intent::key::{Key, Kind};
use crate::intent::model::contents::{ContentRef, ContentState, ContentVersion};
use crate::intent::model::object::{Data, DataKind, ObjectName};
use crate::intent::model::service::ServiceSpec;
use crate::intent::trust::keyring::Content;
use crate::io::{CommandError, VersionError};
use crate::signer::vault::Plain;
use crate::wire::extension;

/// Makes `plain` the current version of a secret or config, and keeps the `previous` version.
pub(super) fn add(
    ctx: &mut Context,
    kind: DataKind,
    data: &Data,
    previous: ContentRef,
    plain: &Plain,
) -> Result<(), CommandError> {
    set_state(ctx, kind, data, previous, ContentState::Stored)?;

    // Deploying the good file again after a rollback must not replace the tasks that already have it.
    match find_earlier(ctx, previous, plain) {
        Some(earlier) => restore(ctx, kind, data, earlier)?,
        None => write_new(ctx, kind, data, plain)?,
    }

    // The contents in a deployment belong to that release, and are rolled back with it.
    if ctx.deployment.is_none() {
        mark_replaced(ctx, data.id)?;
    }
    Ok(())
}

/// Marks all earlier versions that this node knows, so that rollbacks need no clock to find out what came later.
fn mark_replaced(ctx: &mut Context, id: ObjectId) -> Result<(), CommandError> {
    let encrypted = ctx.intent.encrypted().clone();
    let successor = encrypted.current(&id).map(|current| current.parts);
    for version in encrypted.records_of(id) {
        if version.successor.is_none() && Some(version.content.parts) != successor {
            rows::write(ctx, &ContentVersion { successor, ..version.clone() })?;
        }
    }
    Ok(())
}

fn write_new(ctx: &mut Context, kind: DataKind, data: &Data, plain: &Plain) -> Result<(), CommandError> {
    let original = ctx.intent.encrypted().original(&data.id);
    keys::write_version(ctx, &data.id, next_revision(ctx, &data.id), original, plain);

    let content = ctx.intent.encrypted().current(&data.id).expect("the contents have just been written");
    let name = data.name.clone();
    let written_ms = ctx.now.wall_ms;
    rows::write(ctx, &ContentVersion { content, kind, name, written_ms, state: ContentState::Stored, successor: None })
}

/// Returns a version other than `current` that has these bytes.
fn find_earlier(ctx: &Context, current: ContentRef, plain: &Plain) -> Option<ContentRef> {
    let encrypted = ctx.intent.encrypted();
    let versions = encrypted.records_of(current.id).map(|version| version.content);
    versions
        .filter(|content| *content != current && !encrypted.is_destroyed(content))
        .filter(|content| encrypted.open_version(content, &ctx.own, &*ctx.config.signer).as_ref() == Some(plain))
        .max()
}

/// Makes a stored version the current version.
pub(super) fn restore(ctx: &mut Context, kind: DataKind, data: &Data, content: ContentRef) -> Result<(), CommandError> {
    let encrypted = ctx.intent.encrypted().clone();
    if encrypted.is_destroyed(&content) {
        return Err(missing(ctx, kind, &data.name, &content));
    }
    let bytes = encrypted.bytes(content.parts).ok_or_else(|| missing(ctx, kind, &data.name, &content))?;

    // The parts are written again, because another manager may just have deleted them as unused.
    let parts = ctx.intent.write_parts(ctx.now.wall_ms, content.parts, &bytes);
    ctx.publish_all(parts);
    set_state(ctx, kind, data, content, ContentState::Stored)?;

    let value = Content {
        revision: next_revision(ctx, &data.id),
        parts: content.parts,
        ring: content.ring,
        was_shared: content.number == 1 && ctx.intent.trust().data_key().is_some(),
        original: encrypted.original(&data.id),
    };
    let entry = ctx.intent.write(ctx.now.wall_ms, Key::of(Kind::Content, data.id), Some(extension::encode(&value)));
    ctx.publish(entry);
    Ok(())
}

pub(super) fn next_revision(ctx: &Context, id: &ObjectId) -> u64 {
    ctx.intent.encrypted().contents().get(id).map_or(0, |content| content.revision).saturating_add(1)
}

/// Writes the record of a version that is or becomes current, unless it was destroyed.
pub(super) fn set_state(
    ctx: &mut Context,
    kind: DataKind,
    data: &Data,
    content: ContentRef,
    state: ContentState,
) -> Result<(), CommandError> {
    if ctx.intent.encrypted().is_destroyed(&content) {
        return Ok(());
    }

    let version = ContentVersion { state, successor: None, ..ctx.intent.encrypted().describe(kind, data, content) };
    rows::write(ctx, &version)
}

/// Rejects an earlier spec that mounts a removed secret or config, or a version which this node does not have.
pub(super) fn check_stored(ctx: &Context, spec: &ServiceSpec) -> Result<(), CommandError> {
    let encrypted = ctx.intent.encrypted();
    for file in &spec.task.container.files {
        if is_removed(ctx, &file.id) {
            return Err(CommandError::NoSuchObject { what: file.kind.word(), name: file.name.to_string() });
        }
        if let Some(content) = encrypted.mounted(&spec.task, &file.id)
            && (encrypted.is_destroyed(&content)
                || (!encrypted.has_parts(content.parts) && encrypted.current(&file.id) != Some(content)))
        {
            return Err(missing(ctx, file.kind, &file.name, &content));
        }
    }
    Ok(())
}

/// Returns `true` for a secret or config whose contents have outlived its removal, unless a deployment has pruned it.
fn is_removed(ctx: &Context, id: &ObjectId) -> bool {
    let encrypted = ctx.intent.encrypted();
    let Some(version) = encrypted.current(id).and_then(|current| encrypted.record(&current.parts)) else {
        return false;
    };

    version.state == ContentState::Pruned
        && ctx.intent.data(version.kind).get(&version.name).is_none_or(|data| data.id != *id)
        && !ctx.intent.deployments().iter().any(|undo| undo.change.restores_data(id))
}

/// Returns the error for a version whose parts this node does not have.
pub(super) fn missing(ctx: &Context, kind: DataKind, name: &ObjectName, content: &ContentRef) -> CommandError {
    let what = kind.word();
    let name = name.clone();
    if ctx.intent.encrypted().is_destroyed(content) {
        VersionError::Destroyed { what, name, number: content.number }.into()
    } else if ctx.intent.encrypted().current(&content.id).is_some() {
        VersionError::Missing { what, name, number: content.number }.into()
    } else {
        CommandError::NoSuchObject { what, name: name.to_string() }
    }
}
