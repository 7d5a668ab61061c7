//! The adapter for release `9c62f4a` (format 1). Paths under `old` use that release's names.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use core_9c62f4a as old;
use shoal_cluster::membership::member::{NodeMeta, Role};
use shoal_cluster::{
    Action, Command, CommandError, Config, Event, Input, Instant, NewObject, NodeId, Now, ObjectId, Receipt,
    RestoreError, ServiceId, TaskCommand, TaskEvent, TaskId,
};

use super::Released;
use super::bridge::{adapter, convert};
use crate::options::Release;

const FORMAT: u16 = Release::Format1.format();
const _: () = assert!(FORMAT == old::plan::VERSION, "the released core has the expected format");

adapter!();

pub(super) fn restore(
    id: NodeId,
    config: &Config,
    seed: [u8; 32],
    at: Now,
    records: &[Vec<u8>],
) -> Result<Box<dyn Released>, RestoreError> {
    let signer = match config.meta.role {
        Role::Manager => old::notary::Hashes::Manager,
        Role::Worker => old::notary::Hashes::Worker(node(id)),
    };
    let contacts = config.contacts.iter().map(|(id, address)| (node(*id), *address)).collect();
    let mut old_config =
        old::Config::new(config.shoal, config.epoch, meta_to(&config.meta), contacts, Arc::new(signer));
    old_config.tombstone_horizon = config.tombstone_horizon;

    match old::Cluster::restore(node(id), old_config, seed, now(at), records.iter().cloned()) {
        Ok(core) => Ok(Box::new(Core(core))),
        Err(old::RestoreError::Record { index, reason }) => Err(RestoreError::Record { index, reason }),
    }
}

fn meta_to(meta: &NodeMeta) -> old::membership::member::NodeMeta {
    old::membership::member::NodeMeta {
        name: convert(&meta.name),
        gossip: meta.gossip,
        tunnel: meta.tunnel,
        role: convert(&meta.role),
        proof: None,
        wire_version: FORMAT,
        plan_version: meta.plan_version.min(FORMAT),
        software: "released".into(),
        os: meta.os.clone(),
        architecture: meta.architecture.clone(),
        nano_cpus: meta.nano_cpus,
        memory_bytes: meta.memory_bytes,
        labels: meta.labels.clone(),
        leaving: false,
        counts: false,
        run: 0,
    }
}

fn epoch(core: &old::Cluster) -> u64 {
    core.membership().own().meta.run
}

fn has_bytes(core: &old::Cluster, object: &old::ObjectId) -> bool {
    core.intent().sealed().has(object)
}

/// This release identifies a version by its write count alone.
fn version_to(index: u64) -> u64 {
    shoal_cluster::intent::index::count(index)
}

fn create_data(kind: old::intent::object::DataKind, new: old::NewObject, contents: Vec<u8>) -> old::Command {
    old::Command::CreateData { kind, new, bytes: contents.len() as u32, sealed: contents }
}

/// Converts the expected errors that only this release has.
fn other_error(_: &old::CommandError) -> Option<CommandError> {
    None
}

fn newer_input(_: &Input) -> Option<old::Input> {
    None
}

fn newer_command(_: &Command) -> Option<old::Command> {
    None
}
