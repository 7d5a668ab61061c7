//! The adapter for release `f19d1018` (format 16). Paths under `old` use that release's names.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use core_f19d1018 as old;
use shoal_cluster::membership::member::{NodeMeta, Role};
use shoal_cluster::{
    Action, Command, CommandError, Config, Event, Input, Instant, NewObject, NodeId, Now, ObjectId, Receipt,
    RestoreError, ServiceId, TaskCommand, TaskEvent, TaskId,
};

use super::Released;
use super::bridge::{adapter, convert};
use crate::options::Release;

const FORMAT: u16 = Release::Format16.format();
const _: () = assert!(FORMAT == old::plan::VERSION, "the released core has the expected format");

adapter!(old::TaskCommand::Prepare(order) => TaskCommand::Prepare(convert(&order)));

pub(super) fn restore(
    id: NodeId,
    config: &Config,
    seed: [u8; 32],
    at: Now,
    records: &[Vec<u8>],
) -> Result<Box<dyn Released>, RestoreError> {
    let signer = match config.meta.role {
        Role::Manager => old::signer::HashSigner::Manager,
        Role::Worker => old::signer::HashSigner::Worker(node(id)),
    };
    let contacts = config.contacts.iter().map(|(id, address)| (node(*id), *address)).collect();
    let mut old_config =
        old::Config::new(config.shoal, config.epoch, meta_to(&config.meta), contacts, Arc::new(signer));
    old_config.tombstone_horizon = config.tombstone_horizon;
    old_config.rebalance_delay = config.rebalance_delay;

    match old::Cluster::restore(node(id), old_config, seed, now(at), records.iter().cloned()) {
        Ok(core) => Ok(Box::new(Core(core))),
        Err(old::RestoreError::Record { index, reason }) => Err(RestoreError::Record { index, reason }),
        Err(old::RestoreError::Format { needs }) => Err(RestoreError::Format { needs }),
    }
}

fn meta_to(meta: &NodeMeta) -> old::membership::member::NodeMeta {
    convert(&NodeMeta {
        wire_version: FORMAT,
        plan_version: meta.plan_version.min(FORMAT),
        software: "released".into(),
        ..meta.clone()
    })
}

fn epoch(core: &old::Cluster) -> u64 {
    core.membership().own().meta.epoch
}

fn has_bytes(core: &old::Cluster, object: &old::ObjectId) -> bool {
    core.intent().encrypted().has(object)
}

fn version_to(index: u64) -> u64 {
    index
}

fn create_data(kind: old::intent::model::object::DataKind, new: old::NewObject, contents: Vec<u8>) -> old::Command {
    old::Command::CreateData { kind, new, plain: old::signer::vault::Plain(contents), is_template: false }
}

/// Converts the expected errors that the first releases lack.
fn other_error(error: &old::CommandError) -> Option<CommandError> {
    match error {
        old::CommandError::FormatBehind { needs, in_force, behind } => {
            Some(CommandError::FormatBehind { needs: *needs, in_force: *in_force, behind: behind.clone() })
        }
        old::CommandError::NodeRemoved(id) => Some(CommandError::NodeRemoved(NodeId(id.0))),
        old::CommandError::TakesRoom { name, displaced } => {
            Some(CommandError::TakesRoom { name: convert(name), displaced: displaced.clone() })
        }
        old::CommandError::NotManager => Some(CommandError::NotManager),
        old::CommandError::Removed => Some(CommandError::Removed),
        _ => None,
    }
}

/// Converts the inputs that the first releases lack.
fn newer_input(input: &Input) -> Option<old::Input> {
    let event = match input {
        Input::LinkDown(is_down) => return Some(old::Input::LinkDown(*is_down)),
        Input::Task(TaskEvent::Prepared(id)) => old::TaskEvent::Prepared(convert(id)),
        Input::Task(TaskEvent::AlreadyExited(ids)) => old::TaskEvent::AlreadyExited(convert(ids)),
        Input::Task(TaskEvent::StartFailed { id, exit_code, error }) => {
            old::TaskEvent::StartFailed { id: convert(id), exit_code: *exit_code, error: error.clone() }
        }
        _ => return None,
    };
    Some(old::Input::Task(event))
}

/// Converts the commands that only incidents send.
fn newer_command(command: &Command) -> Option<old::Command> {
    Some(match command {
        Command::RemoveNode { node: id, force } => old::Command::RemoveNode { node: node(*id), force: *force },
        Command::Trust(shoal_cluster::TrustCommand::Demote(id)) => {
            old::Command::Trust(old::TrustCommand::Demote(node(*id)))
        }
        Command::Trust(shoal_cluster::TrustCommand::Promote(id)) => {
            old::Command::Trust(old::TrustCommand::Promote(node(*id)))
        }
        Command::UpdateSettings { version, verbatim } => {
            old::Command::UpdateSettings { version: *version, verbatim: verbatim.clone() }
        }
        Command::TakeOver => old::Command::TakeOver,
        _ => return None,
    })
}
