//! Validates operator commands against the replicated state and writes the results to intent.

mod access;
mod backups;
mod canary;
mod certificates;
mod contents;
mod deployments;
pub(super) mod destruction;
mod encryption;
mod https;
mod image_tags;
mod monitoring;
mod objects;
mod ports;
mod releases;
pub(super) mod removed;
mod reservations;
mod rows;
mod services;
mod stack_rollback;
mod trust;
mod volumes;

use alloc::collections::BTreeSet;
use alloc::string::ToString;
use core::fmt;

pub(crate) use self::reservations::reserves_nothing;
use super::{Context, removal, schedules, upgrade};
use crate::id::NodeId;
use crate::intent::key::Key;
use crate::intent::model::deployment::Deployment;
use crate::intent::model::node::NodeSpec;
use crate::intent::model::service::container::VolumeName;
use crate::io::{Command, CommandError, MonitoringCommand, Receipt, TrustCommand};
use crate::knowledge::{Doubt, Step};
use crate::mutation::{self, Mutation};

/// The result of a command that was accepted.
pub(crate) struct Outcome {
    pub(crate) receipt: Receipt,
    pub(crate) effect: Option<Effect>,
}

/// A change that a command makes to a controller instead of intent. The caller must carry it out.
pub(crate) enum Effect {
    HoldVolumes(BTreeSet<VolumeName>),
    TakeOver,
    Salvage,
}

impl From<Effect> for Outcome {
    fn from(effect: Effect) -> Self {
        Self { receipt: Receipt::Done, effect: Some(effect) }
    }
}

/// Rejects a credential with a limited lifetime, which would be valid for too long by the error of the clock.
fn check_clock(ctx: &Context, command: &Command) -> Result<(), CommandError> {
    let expires = matches!(command, Command::Trust(TrustCommand::AddToken { valid_ms: Some(_), .. }))
        || matches!(command, Command::Monitoring(MonitoringCommand::AddGrant(grant)) if grant.until_ms.is_some());

    match ctx.knowledge().doubt(Step::Timed) {
        // A script that has just started the daemon must not fail.
        Some(doubt) if expires && doubt != Doubt::ClockUnchecked => Err(CommandError::ClockInDoubt(doubt)),
        Some(_) | None => Ok(()),
    }
}

/// Runs a command. If the command is rejected, nothing is changed.
pub(crate) fn run(ctx: &mut Context, command: Command) -> Result<Outcome, CommandError> {
    if let Command::ByUser { user, command } = command {
        ctx.user = Some(user);
        let outcome = run(ctx, *command);
        ctx.user = None;
        return outcome;
    }

    if mutation::on(Mutation::LoneNodeRefuses) && ctx.others_count() > 0 && ctx.others_up_count() == 0 {
        return Err(CommandError::TooManyServices(0));
    }
    if ctx.gossip.is_recovering() && !command.is_allowed_during_recovery() {
        return Err(CommandError::StateDamaged);
    }
    if ctx.is_removed() && !command.is_leave() {
        return Err(CommandError::Removed);
    }
    if ctx.intent.signatory().is_none() && !command.is_allowed_on_workers() {
        return Err(CommandError::NotManager);
    }
    check_clock(ctx, &command)?;

    let receipt = match command {
        Command::HoldVolumes(names) => return Ok(Effect::HoldVolumes(names).into()),
        Command::TakeOver => return Ok(Effect::TakeOver.into()),
        Command::Salvage => return Ok(Effect::Salvage.into()),
        Command::CreateService(spec) => encryption::write(ctx, spec, services::create),
        Command::UpdateService { id, version, spec } => {
            encryption::write(ctx, spec, |ctx, spec| services::update(ctx, &id, version, spec))
        }
        Command::RollbackService { id, version, to } => services::rollback(ctx, &id, version, to),
        Command::PromoteCanary(id) => canary::promote(ctx, id),
        Command::JudgeCanary { service, rollout, evidence } => Ok(canary::judge(ctx, service, rollout, &evidence)),
        Command::DeployService { id, version, spec } => {
            encryption::write(ctx, spec, |ctx, spec| services::deploy(ctx, &id, version, spec))
        }
        Command::InDeployment { deployment, command } => return in_deployment(ctx, deployment, *command),
        Command::RecordRelease(event) => releases::record(ctx, event),
        Command::RollbackStack(deployment) => stack_rollback::run(ctx, &deployment),
        Command::DestroyContents(parts) => destruction::destroy(ctx, &parts),
        Command::RunJob(id) => schedules::run_now(ctx, &id),
        Command::RemoveService(id) => services::remove(ctx, &id),
        Command::UpdateNode { node, version, spec } => update_node(ctx, node, version, spec),
        Command::RemoveNode { node, force } => removal::remove_node(ctx, node, force),
        Command::ClaimVolume(name) => volumes::claim(ctx, &name),
        Command::PlaceVolume { name, node } => volumes::place(ctx, &name, node),
        Command::PlaceVolumes { names, node } => {
            // The checks do not depend on the volume, so either all volumes are placed or none.
            names.iter().try_fold(Receipt::Done, |_, name| volumes::place(ctx, name, node))
        }
        Command::RecordVolumes(names) => Ok(volumes::record_data(ctx, &names)),
        Command::ReleaseVolume(name) => volumes::release(ctx, &name),
        Command::WriteShare { name, options } => volumes::write_share(ctx, &name, options.as_ref()),
        Command::TagImage(tag) => image_tags::write(ctx, &tag),
        Command::WritePluginVolume { name, driver } => volumes::write_plugin_volume(ctx, &name, driver),
        Command::CreateNetwork { new, spec } => objects::create_network(ctx, new, spec),
        Command::RemoveNetwork(id) => objects::remove_network(ctx, &id),
        Command::CreateData { kind, new, plain, is_template } => {
            objects::create_data(ctx, kind, new, &plain, is_template)
        }
        Command::UpdateData { kind, id, plain } => objects::update_data(ctx, kind, &id, &plain),
        Command::LabelData { kind, id, version, labels } => objects::label_data(ctx, kind, &id, version, labels),
        Command::RemoveData { kind, id } => objects::remove_data(ctx, kind, &id),
        Command::UpdateSettings { version, verbatim } => objects::update_settings(ctx, version, verbatim),
        Command::Backup(command) => backups::run(ctx, command).map(|()| Receipt::Done),
        Command::Trust(command) => trust::run(ctx, command).map(|()| Receipt::Done),
        Command::Monitoring(command) => monitoring::run(ctx, command).map(|()| Receipt::Done),
        Command::Certificate(command) => certificates::run(ctx, command).map(|()| Receipt::Done),
        Command::ByUser { .. } => unreachable!("handled above"),
        Command::HoldFormat(hold) => {
            upgrade::hold_format(ctx, hold);
            Ok(Receipt::Done)
        }
        Command::HandOver => {
            ctx.membership.hand_over(ctx.now.mono);
            Ok(Receipt::Done)
        }
        Command::Leave => {
            ctx.membership.leave(ctx.now.mono);
            Ok(Receipt::Done)
        }
        Command::Move { from, to } => {
            ctx.membership.move_own(from, to, ctx.now.mono);
            Ok(Receipt::Done)
        }
        Command::Relabel(labels) => {
            ctx.membership.relabel_own(labels, ctx.now.mono);
            Ok(Receipt::Done)
        }
        Command::Retire => {
            removal::retire(ctx);
            Ok(Receipt::Done)
        }
        Command::Compare { most } => {
            ctx.with_gossip(|gossip, replica| gossip.compare(replica, most));
            Ok(Receipt::Done)
        }
    }?;
    Ok(Outcome { receipt, effect: None })
}

fn in_deployment(ctx: &mut Context, deployment: Deployment, command: Command) -> Result<Outcome, CommandError> {
    deployments::check_newest(ctx, &deployment)?;

    ctx.deployment = Some(deployment);
    let outcome = run(ctx, command);
    ctx.deployment = None;
    outcome
}

fn update_node(ctx: &mut Context, node: NodeId, read_index: u64, spec: NodeSpec) -> Result<Receipt, CommandError> {
    spec.check()?;
    if !ctx.membership.members().contains_key(&node) {
        return Err(CommandError::NoSuchNode(node));
    }
    if ctx.intent.out().contains_key(&node) {
        return Err(CommandError::NodeRemoved(node));
    }

    let current = ctx.intent.nodes().get(&node);
    check_index("node", &node, read_index, current.map_or(0, |current| current.index))?;
    upgrade::check_understood(ctx, &Key::node(&node))?;

    let entry = ctx.intent.update_node(ctx.now.wall_ms, node, spec);
    ctx.publish(entry);
    Ok(Receipt::Done)
}

/// Rejects a write if the object has changed since the client read it.
fn check_index(
    what: &'static str,
    name: &dyn fmt::Display,
    read_index: u64,
    current_index: u64,
) -> Result<(), CommandError> {
    if read_index != current_index {
        return Err(CommandError::OutOfSequence { what, name: name.to_string(), named: read_index });
    }
    Ok(())
}
