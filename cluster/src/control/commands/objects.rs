//! Commands for networks, secrets, configs and the cluster settings.

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use super::{check_index, contents, deployments, https, removed, rows, services};
use crate::control::Context;
use crate::control::trust::{keys, retention};
use crate::control::upgrade::{check_format, check_understood};
use crate::id::ObjectId;
use crate::intent::key::Key;
use crate::intent::model::contents::ContentState;
use crate::intent::model::deployment::Deployed;
use crate::intent::model::object::{
    BUILT_IN, Data, DataKind, DataSpec, Network, NetworkSpec, Object, ObjectName, Objects, labels_fit,
};
use crate::intent::model::removed::RemovedObject;
use crate::intent::model::service::{Service, ServiceSpec};
use crate::intent::model::verbatim::Verbatim;
use crate::intent::trust::keyring::values;
use crate::io::{CommandError, NewObject, Receipt};
use crate::limits::{ALL_DATA_BYTES_MAX, ENCRYPTION_BYTES_MAX, OBJECTS_MAX, VERBATIM_BYTES_MAX};
use crate::signer::vault::Plain;
use crate::wire;
use crate::wire::extension::Extensible;

/// The word for a network in error messages.
const NETWORK: &str = "network";

pub(super) fn update_settings(ctx: &mut Context, read_index: u64, verbatim: Verbatim) -> Result<Receipt, CommandError> {
    let name = ObjectName::built_in();
    check_index("swarm", &name, read_index, ctx.intent.settings().index)?;
    check_verbatim("swarm", &name, &verbatim)?;
    check_understood(ctx, &Key::settings())?;

    let entry = ctx.intent.write_settings(ctx.now.wall_ms, verbatim);
    ctx.publish(entry);
    Ok(Receipt::Done)
}

pub(super) fn create_network(ctx: &mut Context, new: NewObject, spec: NetworkSpec) -> Result<Receipt, CommandError> {
    if new.name.as_str() == BUILT_IN {
        return Err(CommandError::ObjectTaken { what: NETWORK, name: new.name });
    }
    check_new(NETWORK, ctx.intent.networks(), &new)?;
    check_verbatim(NETWORK, &new.name, &spec.verbatim)?;

    let network: Network = new_object(ctx, new, spec);
    check_format(ctx, network.format())?;

    let entry = ctx.intent.write_network(ctx.now.wall_ms, &network);
    ctx.publish(entry);
    Ok(Receipt::Done)
}

pub(super) fn remove_network(ctx: &mut Context, id: &ObjectId) -> Result<Receipt, CommandError> {
    let network = find(NETWORK, ctx.intent.networks(), id)?.clone();
    let name = network.name.clone();
    check_network_unused(ctx, &network)?;
    deployments::record(ctx, Deployed::RemovedNetwork(network.clone()), None)?;
    removed::keep_copy(ctx, &RemovedObject::Network(network))?;

    let entry = ctx.intent.remove_network(ctx.now.wall_ms, &name);
    ctx.publish(entry);
    Ok(Receipt::Done)
}

pub(super) fn check_network_unused(ctx: &Context, network: &Network) -> Result<(), CommandError> {
    let is_attached = |spec: &ServiceSpec| spec.networks.iter().any(|attachment| attachment.network == network.name);
    check_unused(ctx, NETWORK, &network.name, is_attached)
}

pub(super) fn create_data(
    ctx: &mut Context,
    kind: DataKind,
    new: NewObject,
    plain: &Plain,
    is_template: bool,
) -> Result<Receipt, CommandError> {
    let bytes = check_size(ctx, kind, &new.name, plain)?;
    check_new(kind.word(), ctx.intent.data(kind), &new)?;

    let data: Data = new_object(ctx, new, DataSpec { bytes, is_template });
    check_format(ctx, data.format())?;

    if keys::needs_new_ring(ctx) {
        // No manager may have the object without the ring, in case this node is lost.
        return ctx.in_order(|ctx| write_new_data(ctx, kind, &data, plain));
    }
    write_new_data(ctx, kind, &data, plain)
}

fn write_new_data(ctx: &mut Context, kind: DataKind, data: &Data, plain: &Plain) -> Result<Receipt, CommandError> {
    // The contents are written first, so that a node that knows the object does not wait long for them.
    keys::write_encrypted(ctx, &data.id, 0, plain);

    let entry = ctx.intent.write_data(ctx.now.wall_ms, kind, data);
    ctx.publish(entry);
    Ok(Receipt::Done)
}

pub(super) fn update_data(
    ctx: &mut Context,
    kind: DataKind,
    id: &ObjectId,
    plain: &Plain,
) -> Result<Receipt, CommandError> {
    let current = find(kind.word(), ctx.intent.data(kind), id)?.clone();
    let spec = DataSpec { bytes: check_size(ctx, kind, &current.name, plain)?, ..current.spec };
    check_understood(ctx, &Key::object(kind.kind(), &current.name))?;
    if ctx.intent.services().any(|service| https::uses_passwords(ctx, &service.spec, &current)) {
        https::check_passwords(&current, plain)?;
    }

    let affected: Vec<Service> =
        ctx.intent.services().filter(|service| follows_update(ctx, service, id)).cloned().collect();
    for service in &affected {
        check_understood(ctx, &Key::service(&service.spec.name))?;
    }

    let version = current.version.saturating_add(1);
    let data = Data { version, updated_ms: ctx.now.wall_ms, author: ctx.own, spec, ..current.clone() };
    // Contents that are still encrypted with the data key of format 1 have no version that could be kept.
    let previous = ctx.intent.encrypted().current(id);

    // No node may delete old contents, or replace a task, before it has the new contents.
    ctx.in_order(|ctx| {
        deployments::record_data(ctx, kind, &current)?;
        match previous {
            Some(previous) => contents::add(ctx, kind, &current, previous, plain)?,
            None => keys::write_encrypted(ctx, id, contents::next_revision(ctx, id), plain),
        }
        let entry = ctx.intent.write_data(ctx.now.wall_ms, kind, &data);
        ctx.publish(entry);

        for service in &affected {
            if previous.is_some() {
                mount_current(ctx, service, id)?;
            } else {
                replace_tasks(ctx, service)?;
            }
        }
        retention::trim(ctx, id);
        Ok(Receipt::Done)
    })
}

/// Returns `true` if an update of this secret or config writes a new version of a service.
fn follows_update(ctx: &Context, service: &Service, id: &ObjectId) -> bool {
    let spec = &service.spec;
    if !spec.task.container.files.iter().any(|file| file.id == *id) {
        return false;
    }
    if ctx.intent.encrypted().current(id).is_none() {
        return spec.restarts_for_contents();
    }

    // A deployment updates its own services in the order of their dependencies, each in a single version.
    ctx.deployment.as_ref().is_none_or(|deployment| !spec.is_in_stack(&deployment.stack))
}

/// Gives a service the current version of a secret or config.
pub(super) fn mount_current(ctx: &mut Context, service: &Service, id: &ObjectId) -> Result<Receipt, CommandError> {
    let mut kept = services::contents_in_force(ctx, service);
    kept.retain(|content| content.id != *id);

    let mut spec = service.spec.clone();
    services::renew_contents(ctx, service, &mut spec, &kept);
    let next = services::next_version(ctx, service, spec, false);
    services::write(ctx, next)
}

/// Starts a rolling update that replaces a service's tasks, so that they get new contents without a pin.
fn replace_tasks(ctx: &mut Context, service: &Service) -> Result<Receipt, CommandError> {
    let mut spec = service.spec.clone();
    spec.task.force_update = service.next_force_update(spec.task.force_update);

    let next = services::next_version(ctx, service, spec, false);
    services::write(ctx, next)
}

pub(super) fn label_data(
    ctx: &mut Context,
    kind: DataKind,
    id: &ObjectId,
    read_index: u64,
    labels: BTreeMap<String, String>,
) -> Result<Receipt, CommandError> {
    let current = find(kind.word(), ctx.intent.data(kind), id)?.clone();
    check_index(kind.word(), &current.name, read_index, current.index)?;
    check_understood(ctx, &Key::object(kind.kind(), &current.name))?;
    check_labels(kind.word(), &current.name, &labels)?;
    if labels != current.labels {
        deployments::record_data(ctx, kind, &current)?;
    }

    let version = current.version.saturating_add(1);
    let data = Data { version, updated_ms: ctx.now.wall_ms, author: ctx.own, labels, ..current };
    let entry = ctx.intent.write_data(ctx.now.wall_ms, kind, &data);
    ctx.publish(entry);
    Ok(Receipt::Done)
}

pub(super) fn remove_data(ctx: &mut Context, kind: DataKind, id: &ObjectId) -> Result<Receipt, CommandError> {
    let data = find(kind.word(), ctx.intent.data(kind), id)?.clone();
    let name = data.name.clone();

    if kind == DataKind::Secret
        && let Some(zone) = ctx.intent.certificates().zone_using(&name)
    {
        return Err(CommandError::SecretOfZone { name, zone: zone.name.clone() });
    }

    // Compare by name, because the removal also covers objects that were created concurrently under the same name.
    let mounts_file =
        |spec: &ServiceSpec| spec.task.container.files.iter().any(|file| file.kind == kind && file.name == name);
    check_unused(ctx, kind.word(), &name, mounts_file)?;
    // A rollback can restore the label that names a file of passwords.
    let uses_passwords = |service: &&Service| {
        let working = service.last_working(ctx.intent.verdict(service).into());
        https::uses_passwords(ctx, &service.spec, &data) || https::uses_passwords(ctx, &working, &data)
    };
    if let Some(user) = ctx.intent.services().find(uses_passwords) {
        return Err(CommandError::ObjectInUse { what: kind.word(), name, services: user.spec.name.to_string() });
    }

    // The contents stay for the rollback of a deployment, or for a service that this node does not know yet, unless
    // several objects have the name.
    let key = Key::object(kind.kind(), &name);
    let may_return = ctx.deployment.is_some() || removed::needs_copy(ctx);
    let is_name_unique = values::<Data>(ctx.intent.versions(&key)).all(|other| other.id == *id);
    if may_return
        && is_name_unique
        && let Some(content) = ctx.intent.encrypted().current(id)
    {
        if ctx.deployment.is_some() {
            deployments::record_data(ctx, kind, &data)?;
        } else {
            // Without the records, no rollback restores the object from the contents that stay.
            let records = ctx.intent.deployments().clone();
            rows::remove(ctx, &records, |undo| undo.change.restores_data(id));
        }
        contents::set_state(ctx, kind, &data, content, ContentState::Pruned)?;
        removed::keep_copy(ctx, &RemovedObject::Data(kind, data))?;
        ctx.delete(key);
        return Ok(Receipt::Done);
    }

    let entries = ctx.intent.remove_data(ctx.now.wall_ms, kind, &name);
    ctx.publish_all(entries);
    Ok(Receipt::Done)
}

/// Returns the revision of each secret and config that a spec mounts without a pin, except for first revisions.
pub(super) fn content_revisions(ctx: &Context, spec: &ServiceSpec) -> BTreeMap<ObjectId, u64> {
    let mounted = ctx.intent.encrypted().all_mounted(&spec.task);
    let updated = mounted.filter(|content| content.number > 1 && spec.task.pinned(&content.id).is_none());
    updated.map(|content| (content.id, content.number - 1)).collect()
}

/// Rejects a spec that refers to a network, secret or config that does not exist.
pub(super) fn check_references(ctx: &Context, spec: &ServiceSpec) -> Result<(), CommandError> {
    for attachment in &spec.networks {
        let name = &attachment.network;
        if name.as_str() != BUILT_IN && !ctx.intent.networks().contains_key(name) {
            return Err(CommandError::NoSuchObject { what: NETWORK, name: name.to_string() });
        }
    }

    for file in &spec.task.container.files {
        // If two objects were created concurrently under one name, only one is listed. Services may keep using the
        // other object as long as its contents exist.
        let is_listed = ctx.intent.data(file.kind).values().any(|data| data.id == file.id);
        if !is_listed && !ctx.intent.encrypted().has(&file.id) {
            return Err(CommandError::NoSuchObject { what: file.kind.word(), name: file.name.to_string() });
        }
    }
    Ok(())
}

/// Returns the size of the contents in bytes, or an error if they exceed a limit.
fn check_size(ctx: &Context, kind: DataKind, name: &ObjectName, plain: &Plain) -> Result<u32, CommandError> {
    let what = kind.word();
    let size = plain.0.len();
    if size > kind.bytes_max() {
        return Err(CommandError::TooManyBytes { what, name: name.clone(), bytes_max: kind.bytes_max() });
    }

    if ctx.intent.bytes() + size + ENCRYPTION_BYTES_MAX > ALL_DATA_BYTES_MAX {
        return Err(CommandError::NoRoom { what, bytes_max: ALL_DATA_BYTES_MAX });
    }
    Ok(size as u32)
}

fn check_unused(
    ctx: &Context,
    what: &'static str,
    name: &ObjectName,
    uses: impl Fn(&ServiceSpec) -> bool,
) -> Result<(), CommandError> {
    let users: Vec<&str> = services::using(ctx, uses).map(|service| service.spec.name.as_str()).collect();
    if !users.is_empty() {
        return Err(CommandError::ObjectInUse { what, name: name.clone(), services: users.join(", ") });
    }
    Ok(())
}

fn check_new<T>(what: &'static str, existing: &Objects<T>, new: &NewObject) -> Result<(), CommandError> {
    if existing.contains_key(&new.name) {
        return Err(CommandError::ObjectTaken { what, name: new.name.clone() });
    }
    if existing.len() >= OBJECTS_MAX {
        return Err(CommandError::TooManyObjects { what, max: OBJECTS_MAX });
    }
    check_labels(what, &new.name, &new.labels)
}

fn check_labels(what: &'static str, name: &ObjectName, labels: &BTreeMap<String, String>) -> Result<(), CommandError> {
    if !labels_fit(labels) {
        return Err(CommandError::TooManyLabels { what, name: name.clone() });
    }
    Ok(())
}

fn check_verbatim(what: &'static str, name: &ObjectName, verbatim: &Verbatim) -> Result<(), CommandError> {
    if wire::encode(verbatim).len() > VERBATIM_BYTES_MAX {
        return Err(CommandError::TooManyBytes { what, name: name.clone(), bytes_max: VERBATIM_BYTES_MAX });
    }
    Ok(())
}

fn new_object<T>(ctx: &Context, new: NewObject, spec: T) -> Object<T> {
    let NewObject { id, name, labels } = new;
    let now_ms = ctx.now.wall_ms;
    Object { id, name, version: 1, index: 0, created_ms: now_ms, updated_ms: now_ms, author: ctx.own, labels, spec }
}

fn find<'a, T>(what: &'static str, objects: &'a Objects<T>, id: &ObjectId) -> Result<&'a Object<T>, CommandError> {
    let found = objects.values().find(|object| object.id == *id);
    found.ok_or_else(|| CommandError::NoSuchObject { what, name: id.to_string() })
}
