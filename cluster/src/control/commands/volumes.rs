//! Commands that record where volumes are stored.

use alloc::vec::Vec;

use super::services;
use crate::control::Context;
use crate::control::volumes;
use crate::id::NodeId;
use crate::intent::model::home::{Dependents, HomeKind};
use crate::intent::model::service::container::{VolumeName, VolumeOptions};
use crate::intent::model::service::driver::VolumeDriver;
use crate::intent::model::service::{Service, ServiceSpec, anonymous};
use crate::io::{CommandError, Receipt};
use crate::limits::SHARES_MAX;
use crate::plan;

pub(super) fn claim(ctx: &mut Context, name: &VolumeName) -> Result<Receipt, CommandError> {
    match ctx.intent.claims().node_of(name) {
        Some(node) if node != ctx.own => Err(CommandError::VolumeElsewhere { volume: name.clone(), node }),
        Some(_) => Ok(Receipt::Done),
        None => {
            let entry = ctx.intent.claim_volume(ctx.now.wall_ms, name);
            ctx.publish(entry);
            Ok(Receipt::Done)
        }
    }
}

pub(super) fn place(ctx: &mut Context, name: &VolumeName, node: NodeId) -> Result<Receipt, CommandError> {
    if !ctx.membership.members().contains_key(&node) {
        return Err(CommandError::NoSuchNode(node));
    }

    let dependents = Dependents::of(ctx.intent.homes(), name);
    for name in [name].into_iter().chain(&dependents.writers) {
        let entry = ctx.intent.place_volume(ctx.now.wall_ms, name, &node);
        ctx.publish(entry);
    }
    for reader in &dependents.readers {
        let service = ctx.intent.homes().get(reader).and_then(|(_, home)| ctx.intent.service_named(&home.service));
        if service.is_some_and(|service| ctx.state().suits(&node, &service.spec)) {
            let entry = ctx.intent.place_volume(ctx.now.wall_ms, reader, &node);
            ctx.publish(entry);
        } else {
            volumes::release(ctx, reader);
        }
    }
    Ok(Receipt::Done)
}

pub(super) fn record_data(ctx: &mut Context, names: &[VolumeName]) -> Receipt {
    for name in names {
        let entry = ctx.intent.record_volume_data(ctx.now.wall_ms, name);
        ctx.publish_all(entry);
    }
    Receipt::Done
}

pub(super) fn release(ctx: &mut Context, name: &VolumeName) -> Result<Receipt, CommandError> {
    if ctx.intent.homes().contains_key(name) {
        return release_home(ctx, name);
    }
    let Some(holder) = ctx.intent.volumes().get(name) else {
        return Ok(Receipt::Done);
    };

    // A volume is in use only while its node is up. If the operator gives up on a node that is down, the service
    // creates the volume again elsewhere.
    let mounts_volume = |spec: &ServiceSpec| !spec.mode.is_global() && spec.mounts_volume(name);
    if ctx.membership.is_up(holder)
        && let Some(service) = services::using(ctx, mounts_volume).next().or_else(|| anonymous_user(ctx, name))
    {
        return Err(CommandError::VolumeInUse { volume: name.clone(), service: service.spec.name.clone() });
    }
    if *holder != ctx.own && ctx.intent.signatory().is_none() {
        return Err(CommandError::NotManager);
    }

    volumes::release(ctx, name);
    Ok(Receipt::Done)
}

/// Returns the service whose next task would mount an anonymous volume.
fn anonymous_user<'a>(ctx: &'a Context, name: &VolumeName) -> Option<&'a Service> {
    let (owner, slot) = anonymous::owner(name)?;
    let service = ctx.intent.service_named(&owner).filter(|service| service.spec.has_slot(slot))?;
    let mut specs = ctx.intent.in_use(service);
    specs.any(|spec| ctx.intent.claims().uses_anonymous(service, &spec.task, slot, name)).then_some(service)
}

/// Gives up a home, and the homes of other services that would lead its slot back to the same node.
///
/// A task that still runs on that node claims its home again.
fn release_home(ctx: &mut Context, name: &VolumeName) -> Result<Receipt, CommandError> {
    if ctx.intent.signatory().is_none() {
        return Err(CommandError::NotManager);
    }

    let Dependents { writers, readers } = Dependents::of(ctx.intent.homes(), name);
    for name in [name].into_iter().chain(&writers).chain(&readers) {
        volumes::release(ctx, name);
    }
    Ok(Receipt::Done)
}

/// Deletes the claims of a service that may leave its data behind. They would soon name a node that it has left.
pub(super) fn release_unneeded(ctx: &mut Context, service: &Service) {
    if !service.spec.allows_moves() {
        return;
    }

    let mut names: Vec<VolumeName> = Vec::new();
    names.extend(ctx.intent.volumes().keys().filter(|name| service.anonymous_slot(name).is_some()).cloned());
    for (name, (_, home)) in ctx.intent.homes().iter() {
        if home.service == service.spec.name && home.kind != HomeKind::Shared {
            names.push(name.clone());
            let Dependents { writers, readers } = Dependents::of(ctx.intent.homes(), name);
            if writers.is_empty() {
                names.extend(readers);
            }
        }
    }
    for name in &names {
        volumes::release(ctx, name);
    }
}

/// Rejects a spec that adds a second writer to a local volume. Replicas that already write together may continue.
pub(super) fn check_one_writer(current: Option<&Service>, spec: &ServiceSpec) -> Result<(), CommandError> {
    let accepted = current.map_or_default(|current| current.spec.volumes_with_second_writer());
    match spec.volumes_with_second_writer().into_iter().find(|volume| !accepted.contains(volume)) {
        Some(volume) => Err(CommandError::SecondWriter { service: spec.name.clone(), volume: volume.clone() }),
        None => Ok(()),
    }
}

pub(super) fn write_share(
    ctx: &mut Context,
    name: &VolumeName,
    options: Option<&VolumeOptions>,
) -> Result<Receipt, CommandError> {
    let shares = ctx.intent.shares();
    if options.is_some() && !shares.contains_key(name) && shares.len() >= SHARES_MAX {
        return Err(CommandError::TooManyObjects { what: "share", max: SHARES_MAX });
    }

    let entry = ctx.intent.write_share(ctx.now.wall_ms, name, options);
    ctx.publish(entry);
    Ok(Receipt::Done)
}

pub(super) fn write_plugin_volume(
    ctx: &mut Context,
    name: &VolumeName,
    driver: VolumeDriver,
) -> Result<Receipt, CommandError> {
    driver.check()?;
    if ctx.intent.plugin_volumes().len() >= SHARES_MAX {
        return Err(CommandError::TooManyObjects { what: "plugin volume", max: SHARES_MAX });
    }

    let entry = ctx.intent.write_plugin_volume(ctx.now.wall_ms, name, driver);
    ctx.publish(entry);
    Ok(Receipt::Done)
}

/// Rejects a spec that mounts volumes which are stored on different nodes.
///
/// Unchanged mounts are accepted, so that a service whose volumes ended up on different nodes can still be scaled down
/// or rolled back. Global services are accepted too, because each of their tasks uses the volumes of its own node.
pub(super) fn check_same_node(
    ctx: &Context,
    current: Option<&Service>,
    spec: &ServiceSpec,
) -> Result<(), CommandError> {
    let container = &spec.task.container;
    let same_mounts = current.is_some_and(|current| current.spec.task.container.mounts == container.mounts);
    if spec.mode.is_global() || same_mounts {
        return Ok(());
    }

    match plan::volumes::apart_in_any_slot(&ctx.intent, spec).or_else(|| apart_from_unnamed(ctx, current, spec)) {
        Some([one, other]) => Err(CommandError::VolumesApart { one, other }),
        None => Ok(()),
    }
}

/// Returns two claims on different nodes that one slot would need, if one of them is a home or an anonymous volume.
fn apart_from_unnamed(
    ctx: &Context,
    current: Option<&Service>,
    spec: &ServiceSpec,
) -> Option<[(VolumeName, NodeId); 2]> {
    if !spec.stays_with_data() || spec.task.container.mounts.is_empty() {
        return None;
    }

    let claims = ctx.intent.claims();
    spec.slot_numbers().find_map(|slot| {
        let mut needed = claims.homes_of_slot(spec, &spec.task, slot);
        if let Some(current) = current {
            // A named volume that hides an anonymous volume can inherit its files only on their node.
            let anonymous = claims.anonymous_of_slot(current, &current.spec.task, slot);
            let is_needed = |name: &VolumeName| current.uses_anonymous(&spec.task, slot, name, |_| true);
            needed.extend(anonymous.into_iter().filter(|(name, _)| is_needed(name)));
            needed.extend(claims.anonymous_of_slot(current, &spec.task, slot));
        }
        needed.extend(claims.named_of_slot(&spec.task, slot));

        let one = needed.first()?;
        let other = needed.iter().find(|(_, node)| *node != one.1)?;
        Some([one.clone(), other.clone()])
    })
}
