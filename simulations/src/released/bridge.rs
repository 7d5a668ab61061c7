//! How inputs and commands reach the released core, and its actions the world.
//!
//! Messages and records are bytes for both. Specs and the orders of tasks cross as a node keeps the latter with its
//! containers: as JSON, by the names of their fields, so that either core may know some that the other does not.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use released_core as old;
use serde::Serialize;
use serde::de::DeserializeOwned;
use shoal_cluster::intent::index::count;
use shoal_cluster::membership::member::{NodeMeta, Role};
use shoal_cluster::{
    Action, Command, CommandError, Config, Event, Input, Instant, NewObject, NodeId, Now, ObjectId, Receipt,
    RestoreError, ServiceId, TaskCommand, TaskEvent, TaskId,
};

use super::Released;

/// The newest format that the released core can read, and the rules that it plans by.
const FORMAT: u16 = 1;
const _: () = assert!(FORMAT == old::plan::VERSION && FORMAT == old::wire::WIRE_VERSION, "one number for all");

/// The released core of one node.
#[derive(Debug)]
struct Core(old::Cluster);

/// Makes the released core of a node from its records, whichever core wrote them.
pub(crate) fn restore(
    id: NodeId,
    config: &Config,
    seed: [u8; 32],
    at: Now,
    records: &[Vec<u8>],
) -> Result<Option<Box<dyn Released>>, RestoreError> {
    let notary = match config.meta.role {
        Role::Manager => old::notary::Hashes::Manager,
        Role::Worker => old::notary::Hashes::Worker(node(id)),
    };
    let contacts = config.contacts.iter().map(|(id, address)| (node(*id), *address)).collect();
    let mut theirs = old::Config::new(config.shoal, config.epoch, meta_to(&config.meta), contacts, Arc::new(notary));
    theirs.tombstone_horizon = config.tombstone_horizon;
    match old::Cluster::restore(node(id), theirs, seed, now(at), records.iter().cloned()) {
        Ok(core) => Ok(Some(Box::new(Core(core)))),
        Err(old::RestoreError::Record { index, reason }) => Err(RestoreError::Record { index, reason }),
    }
}

impl Released for Core {
    fn handle(&mut self, at: Now, input: Input) {
        self.0.handle(now(at), input_to(input));
    }

    fn apply(&mut self, at: Now, command: Command) -> Result<Receipt, CommandError> {
        match self.0.apply(now(at), command_to(command)) {
            Ok(old::Receipt::Service { id, version }) => Ok(Receipt::Service { id: ServiceId(id.0), version }),
            Ok(old::Receipt::Done) => Ok(Receipt::Done),
            Err(error) => Err(error_from(error)),
        }
    }

    fn poll(&mut self) -> Option<Action> {
        std::iter::from_fn(|| self.0.poll()).find_map(action_from)
    }

    fn poll_timeout(&self) -> Instant {
        Instant::from_micros(self.0.poll_timeout().as_micros())
    }

    fn snapshot(&self) -> Vec<Vec<u8>> {
        self.0.snapshot()
    }

    fn incarnation(&self) -> u64 {
        self.0.membership().own().incarnation
    }

    fn epoch(&self) -> u64 {
        self.0.membership().own().meta.run
    }

    fn is_leaving(&self) -> bool {
        self.0.membership().own().meta.leaving
    }

    fn address_of(&self, id: &NodeId) -> Option<SocketAddr> {
        self.0.membership().members().get(&node(*id)).map(|member| member.meta.gossip)
    }

    fn up(&self) -> BTreeMap<NodeId, SocketAddr> {
        let members = self.0.membership().members().values().filter(|member| member.state.is_up());
        members.map(|member| (NodeId(member.id.0), member.meta.gossip)).collect()
    }

    fn digests(&self) -> ([u8; 32], [u8; 32]) {
        (self.0.intent().digest(), self.0.plan().digest)
    }

    fn has_bytes(&self, object: &ObjectId) -> bool {
        self.0.intent().sealed().has(&old::ObjectId(object.0))
    }
}

/// Returns a value as the other core has it.
fn cross<Here: Serialize, There: DeserializeOwned>(value: &Here) -> There {
    let value = serde_json::to_value(value).expect("it has a form in JSON");
    serde_json::from_value(value)
        .unwrap_or_else(|error| panic!("one release does not read what the other writes: {error}"))
}

fn now(at: Now) -> old::Now {
    old::Now { mono: old::Instant::from_micros(at.mono.as_micros()), wall_ms: at.wall_ms }
}

fn node(id: NodeId) -> old::NodeId {
    old::NodeId(id.0)
}

fn task(id: TaskId) -> old::TaskId {
    old::TaskId(id.0)
}

/// Returns what a node says of itself, in the released words.
fn meta_to(meta: &NodeMeta) -> old::membership::member::NodeMeta {
    old::membership::member::NodeMeta {
        name: cross(&meta.name),
        gossip: meta.gossip,
        tunnel: meta.tunnel,
        role: cross(&meta.role),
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

fn input_to(input: Input) -> old::Input {
    match input {
        Input::Received { from, message } => old::Input::Received { from: node(from), message },
        Input::PeerConnected(peer) => old::Input::PeerConnected(node(peer)),
        Input::PeerLost(peer) => old::Input::PeerLost(node(peer)),
        Input::Task(event) => old::Input::Task(match event {
            TaskEvent::Recovered(found) => old::TaskEvent::Recovered(cross(&found)),
            TaskEvent::Starting(id) => old::TaskEvent::Starting(task(id)),
            TaskEvent::Running(id) => old::TaskEvent::Running(task(id)),
            TaskEvent::Unhealthy(id) => old::TaskEvent::Unhealthy(task(id)),
            TaskEvent::Ended { id, exit_code, error } => old::TaskEvent::Ended { id: task(id), exit_code, error },
        }),
        Input::Timeout => old::Input::Timeout,
        other => panic!("the world hands in no {other:?}"),
    }
}

fn command_to(command: Command) -> old::Command {
    let new = |new: NewObject| old::NewObject { id: cross(&new.id), name: cross(&new.name), labels: new.labels };
    match command {
        Command::CreateService(spec) => old::Command::CreateService(cross(&spec)),
        Command::UpdateService { id, version, spec } => {
            old::Command::UpdateService { id: cross(&id), version: count(version), spec: cross(&spec) }
        }
        Command::RollbackService { id, version, to } => {
            old::Command::RollbackService { id: cross(&id), version: count(version), to }
        }
        Command::RemoveService(id) => old::Command::RemoveService(cross(&id)),
        Command::UpdateNode { node: id, version, spec } => {
            old::Command::UpdateNode { node: node(id), version: count(version), spec: cross(&spec) }
        }
        Command::ReleaseVolume(name) => old::Command::ReleaseVolume(cross(&name)),
        Command::CreateNetwork { new: object, spec } => {
            old::Command::CreateNetwork { new: new(object), spec: cross(&spec) }
        }
        Command::RemoveNetwork(id) => old::Command::RemoveNetwork(cross(&id)),
        Command::CreateData { kind, new: object, plain } => old::Command::CreateData {
            kind: cross(&kind),
            new: new(object),
            bytes: plain.0.len() as u32,
            sealed: plain.0,
        },
        Command::RemoveData { kind, id } => old::Command::RemoveData { kind: cross(&kind), id: cross(&id) },
        Command::HandOver => old::Command::HandOver,
        Command::Leave => old::Command::Leave,
        other => panic!("no operator turns to a released node with {other:?}"),
    }
}

/// Returns an error that operators in the world know how to take. Any other is a finding.
fn error_from(error: old::CommandError) -> CommandError {
    match error {
        old::CommandError::Gone { name, version, missing } => {
            CommandError::Gone { name: cross(&name), version, missing }
        }
        old::CommandError::NoSuchNode(id) => CommandError::NoSuchNode(NodeId(id.0)),
        old::CommandError::NoSuchObject { what, name } => CommandError::NoSuchObject { what, name },
        old::CommandError::ObjectInUse { what, name, services } => {
            CommandError::ObjectInUse { what, name: cross(&name), services }
        }
        old::CommandError::VolumesApart { one, other } => {
            CommandError::VolumesApart { one: cross(&one), other: cross(&other) }
        }
        old::CommandError::VolumeInUse { volume, service } => {
            CommandError::VolumeInUse { volume: cross(&volume), service: cross(&service) }
        }
        other => panic!("a released node refuses what was made from its own view: {other}"),
    }
}

/// Returns what the world is to do; nothing for most of what operators are told.
fn action_from(action: old::Action) -> Option<Action> {
    let id = |id: old::TaskId| TaskId(id.0);
    match action {
        old::Action::Persist(record) => Some(Action::Persist(record)),
        old::Action::Send { to, message } => Some(Action::Send { to: NodeId(to.0), message }),
        old::Action::Task(command) => Some(Action::Task(match command {
            old::TaskCommand::Start(order) => TaskCommand::Start(cross(&order)),
            old::TaskCommand::Stop(task) => TaskCommand::Stop(id(task)),
            old::TaskCommand::Drain(task) => TaskCommand::Drain(id(task)),
            old::TaskCommand::Remove(task) => TaskCommand::Remove(id(task)),
        })),
        old::Action::Notify(old::Event::BlockLost { to }) => {
            Some(Action::Notify(Event::BlockLost { to: NodeId(to.0) }))
        }
        old::Action::Notify(_) => None,
    }
}
