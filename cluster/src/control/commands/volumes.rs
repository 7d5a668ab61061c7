//! Commands that record where volumes are stored.

use super::services;
use crate::control::Context;
use crate::control::volumes;
use crate::id::NodeId;
use crate::intent::model::service::container::{VolumeName, VolumeOptions};
use crate::intent::model::service::driver::VolumeDriver;
use crate::intent::model::service::{Service, ServiceSpec};
use crate::io::{CommandError, Receipt};
use crate::limits::SHARES_MAX;
use crate::plan;

pub(super) fn claim(ctx: &mut Context, name: &VolumeName) -> Result<Receipt, CommandError> {
    match ctx.intent.volumes().get(name) {
        Some(node) if *node != ctx.own => Err(CommandError::VolumeElsewhere { volume: name.clone(), node: *node }),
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

    let entry = ctx.intent.place_volume(ctx.now.wall_ms, name, &node);
    ctx.publish(entry);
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
    let Some(holder) = ctx.intent.volumes().get(name) else {
        return Ok(Receipt::Done);
    };

    // A volume is in use only while its node is up. If the operator gives up on a node that is down, the service
    // creates the volume again elsewhere.
    let mounts_volume = |spec: &ServiceSpec| !spec.mode.is_global() && spec.mounts_volume(name);
    if ctx.membership.is_up(holder)
        && let Some(service) = services::using(ctx, mounts_volume).next()
    {
        return Err(CommandError::VolumeInUse { volume: name.clone(), service: service.spec.name.clone() });
    }
    if *holder != ctx.own && ctx.intent.signatory().is_none() {
        return Err(CommandError::NotManager);
    }

    volumes::release(ctx, name);
    Ok(Receipt::Done)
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

    match plan::volumes::apart_in_any_slot(&ctx.intent, spec) {
        Some([one, other]) => Err(CommandError::VolumesApart { one, other }),
        None => Ok(()),
    }
}
