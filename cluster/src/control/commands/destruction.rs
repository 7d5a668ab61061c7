//! Destroys versions of secrets and configs, and destroys them again after a concurrent rollback.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use super::{contents, objects, rows, services};
use crate::control::Context;
use crate::control::trust::retention;
use crate::control::upgrade::check_understood;
use crate::id::ObjectId;
use crate::intent::key::Key;
use crate::intent::model::contents::{ContentRef, ContentState, ContentVersion};
use crate::intent::model::object::Encrypted;
use crate::intent::model::service::Service;
use crate::io::{CommandError, Receipt, VersionError};

/// Deletes the versions with these parts, and keeps their records.
pub(super) fn destroy(ctx: &mut Context, parts: &BTreeSet<ObjectId>) -> Result<Receipt, CommandError> {
    let encrypted = ctx.intent.encrypted().clone();
    let versions: Vec<&ContentVersion> = parts.iter().filter_map(|parts| encrypted.record(parts)).collect();

    for ContentVersion { content, kind, name, .. } in &versions {
        let what = kind.word();
        let number = content.number;
        let is_listed = ctx.intent.data(*kind).get(name).is_some_and(|data| data.id == content.id);
        if is_listed && encrypted.current(&content.id) == Some(*content) {
            return Err(VersionError::Current { what, name: name.clone(), number }.into());
        }

        let users = services::using(ctx, |spec| encrypted.mounts(&spec.task, content));
        let users: Vec<&str> = users.map(|service| service.spec.name.as_str()).collect();
        if !users.is_empty() {
            return Err(VersionError::InUse { what, name: name.clone(), number, services: users.join(", ") }.into());
        }
    }

    ctx.in_order(|ctx| {
        for version in versions {
            retention::delete_parts(ctx, &version.content);
            let successor = encrypted.current(&version.content.id).map(|current| current.parts);
            rows::write(ctx, &ContentVersion { state: ContentState::Destroyed, successor, ..version.clone() })?;
        }
        Ok(Receipt::Done)
    })
}

/// Removes the destroyed versions to which a manager has returned before it learned of their destruction.
pub(crate) fn enforce(ctx: &mut Context) {
    let encrypted = ctx.intent.encrypted().clone();
    for version in encrypted.versions.iter().filter(|version| version.state == ContentState::Destroyed) {
        if let Some(successor) = successor(&encrypted, version) {
            // The next check tries again. Meanwhile, new tasks fail with an error that names the version.
            let _ = ctx.in_order(|ctx| replace(ctx, version, successor));
        }
        retention::delete_parts(ctx, &version.content);
    }
}

/// Returns the first successor of a version that is not destroyed too, if this node has it.
fn successor(encrypted: &Encrypted, version: &ContentVersion) -> Option<ContentRef> {
    // Two managers can destroy each other's current version, so the chain can be a cycle.
    let chain = core::iter::successors(Some(version), |version| encrypted.record(&version.successor?));
    let stored = chain.take(encrypted.versions.len()).find(|version| version.state != ContentState::Destroyed)?;
    encrypted.has_parts(stored.content.parts).then_some(stored.content)
}

/// Makes the object and its services stop using a destroyed version.
fn replace(ctx: &mut Context, version: &ContentVersion, successor: ContentRef) -> Result<Receipt, CommandError> {
    let ContentVersion { content, kind, name, .. } = version;
    let Some(data) = ctx.intent.data(*kind).get(name).filter(|data| data.id == content.id).cloned() else {
        return Ok(Receipt::Done);
    };
    if ctx.intent.encrypted().current(&content.id) == Some(*content) {
        contents::restore(ctx, *kind, &data, successor)?;
    }

    let users = ctx.intent.services().filter(|service| services::contents_in_force(ctx, service).contains(content));
    // An update that has failed with the successor is not repeated.
    let users = users.filter(|service| {
        service.failed_update().is_none_or(|failed| ctx.intent.encrypted().mounts(&failed.spec.task, content))
    });
    let users: Vec<Service> = users.cloned().collect();
    for service in &users {
        check_understood(ctx, &Key::service(&service.spec.name))?;
        objects::mount_current(ctx, service, &content.id)?;
    }
    Ok(Receipt::Done)
}
