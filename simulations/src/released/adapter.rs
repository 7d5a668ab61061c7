//! Adapts the previous release's core to the input and output types of the current core.
//!
//! Messages and records are plain bytes for both cores. Specs and task orders are converted through JSON, which is
//! also how a real node stores task orders with its containers. Each core can thus have fields that the other lacks.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use shoal_cluster::membership::member::{NodeMeta, Role};
use shoal_cluster::wire::extension::FORMAT_OLDEST;
use shoal_cluster::{
    Action, Command, CommandError, Config, Event, Input, Instant, NewObject, NodeId, Now, ObjectId, Receipt,
    RestoreError, ServiceId, TaskCommand, TaskEvent, TaskId, TrustCommand,
};
use shoal_previous as old;

use super::Released;

const _: () = assert!(old::plan::VERSION == FORMAT_OLDEST, "FORMAT_OLDEST is the format of the previous release");

/// Restores the core from a node's records, whichever core wrote them.
pub(crate) fn restore(
    id: NodeId,
    config: &Config,
    seed: [u8; 32],
    at: Now,
    records: &[Vec<u8>],
) -> Result<Box<dyn Released>, RestoreError> {
    let contacts = config.contacts.iter().map(|(id, address)| (node(*id), *address)).collect();
    let signer = match config.meta.role {
        Role::Manager => old::signer::HashSigner::Manager,
        Role::Worker => old::signer::HashSigner::Worker(node(id)),
    };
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

#[derive(Debug)]
struct Core(old::Cluster);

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
        self.0.membership().own().meta.epoch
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
        self.0.intent().encrypted().has(&old::ObjectId(object.0))
    }
}

/// Converts a value to the corresponding type of the other core.
fn convert<From: Serialize, To: DeserializeOwned>(value: &From) -> To {
    let value = serde_json::to_value(value).expect("the value can be represented as JSON");
    serde_json::from_value(value).unwrap_or_else(|error| panic!("one release cannot read another's value: {error}"))
}

fn now(at: Now) -> old::Now {
    old::Now { mono: old::Instant::from_micros(at.mono.as_micros()), wall_ms: at.wall_ms }
}

fn node(id: NodeId) -> old::NodeId {
    old::NodeId(id.0)
}

fn meta_to(meta: &NodeMeta) -> old::membership::member::NodeMeta {
    convert(&NodeMeta {
        wire_version: FORMAT_OLDEST,
        plan_version: meta.plan_version.min(FORMAT_OLDEST),
        software: "released".into(),
        ..meta.clone()
    })
}

fn input_to(input: Input) -> old::Input {
    match input {
        Input::Received { from, message } => old::Input::Received { from: node(from), message },
        Input::PeerConnected(peer) => old::Input::PeerConnected(node(peer)),
        Input::PeerLost(peer) => old::Input::PeerLost(node(peer)),
        Input::LinkDown(is_down) => old::Input::LinkDown(is_down),
        Input::Task(event) => old::Input::Task(task_event_to(event)),
        Input::Timeout => old::Input::Timeout,
        other => panic!("the adapter does not support the input {other:?}"),
    }
}

fn task_event_to(event: TaskEvent) -> old::TaskEvent {
    let task = |id: TaskId| old::TaskId(id.0);
    match event {
        TaskEvent::AlreadyExited(ids) => old::TaskEvent::AlreadyExited(convert(&ids)),
        TaskEvent::Recovered(found) => old::TaskEvent::Recovered(convert(&found)),
        TaskEvent::Prepared(id) => old::TaskEvent::Prepared(task(id)),
        TaskEvent::Starting(id) => old::TaskEvent::Starting(task(id)),
        TaskEvent::Running(id) => old::TaskEvent::Running(task(id)),
        TaskEvent::Unhealthy(id) => old::TaskEvent::Unhealthy(task(id)),
        TaskEvent::StartFailed { id, exit_code, error } => {
            old::TaskEvent::StartFailed { id: task(id), exit_code, error }
        }
        TaskEvent::Ended { id, exit_code, error } => old::TaskEvent::Ended { id: task(id), exit_code, error },
        other => panic!("the adapter does not support the event {other:?}"),
    }
}

fn command_to(command: Command) -> old::Command {
    match command {
        Command::CreateService(spec) => old::Command::CreateService(convert(&spec)),
        Command::UpdateService { id, version, spec } => {
            old::Command::UpdateService { id: convert(&id), version, spec: convert(&spec) }
        }
        Command::RollbackService { id, version, to } => old::Command::RollbackService { id: convert(&id), version, to },
        Command::RemoveService(id) => old::Command::RemoveService(convert(&id)),
        Command::UpdateNode { node: id, version, spec } => {
            old::Command::UpdateNode { node: node(id), version, spec: convert(&spec) }
        }
        Command::RemoveNode { node: id, force } => old::Command::RemoveNode { node: node(id), force },
        Command::PlaceVolume { name, node: id } => old::Command::PlaceVolume { name: convert(&name), node: node(id) },
        Command::ReleaseVolume(name) => old::Command::ReleaseVolume(convert(&name)),
        Command::CreateNetwork { new, spec } => {
            old::Command::CreateNetwork { new: object_to(new), spec: convert(&spec) }
        }
        Command::RemoveNetwork(id) => old::Command::RemoveNetwork(convert(&id)),
        Command::CreateData { kind, new, plain, is_template } => old::Command::CreateData {
            kind: convert(&kind),
            new: object_to(new),
            plain: old::signer::vault::Plain(plain.0),
            is_template,
        },
        Command::RemoveData { kind, id } => old::Command::RemoveData { kind: convert(&kind), id: convert(&id) },
        Command::Trust(TrustCommand::Demote(id)) => old::Command::Trust(old::TrustCommand::Demote(node(id))),
        Command::Trust(TrustCommand::Promote(id)) => old::Command::Trust(old::TrustCommand::Promote(node(id))),
        Command::UpdateSettings { version, verbatim } => old::Command::UpdateSettings { version, verbatim },
        Command::TakeOver => old::Command::TakeOver,
        Command::HandOver => old::Command::HandOver,
        Command::Leave => old::Command::Leave,
        other => panic!("the adapter does not support the command {other:?}"),
    }
}

fn object_to(new: NewObject) -> old::NewObject {
    old::NewObject { id: convert(&new.id), name: convert(&new.name), labels: new.labels }
}

/// Converts the errors that the workload expects.
fn error_from(error: old::CommandError) -> CommandError {
    match error {
        old::CommandError::Gone { name, version, missing } => {
            CommandError::Gone { name: convert(&name), version, missing }
        }
        old::CommandError::NameTaken(name) => CommandError::NameTaken(convert(&name)),
        old::CommandError::NodeRemoved(id) => CommandError::NodeRemoved(NodeId(id.0)),
        old::CommandError::NoSuchNode(id) => CommandError::NoSuchNode(NodeId(id.0)),
        old::CommandError::NoSuchObject { what, name } => CommandError::NoSuchObject { what, name },
        old::CommandError::NotManager => CommandError::NotManager,
        old::CommandError::ObjectInUse { what, name, services } => {
            CommandError::ObjectInUse { what, name: convert(&name), services }
        }
        old::CommandError::Removed => CommandError::Removed,
        old::CommandError::TakesRoom { name, displaced } => CommandError::TakesRoom { name: convert(&name), displaced },
        old::CommandError::FormatBehind { needs, in_force, behind } => {
            CommandError::FormatBehind { needs, in_force, behind }
        }
        old::CommandError::VolumesApart { one, other } => {
            CommandError::VolumesApart { one: convert(&one), other: convert(&other) }
        }
        old::CommandError::VolumeInUse { volume, service } => {
            CommandError::VolumeInUse { volume: convert(&volume), service: convert(&service) }
        }
        other => panic!("the released core rejected a command based on its own state: {other}"),
    }
}

/// Converts an action. Drops the notifications that the world does not use.
fn action_from(action: old::Action) -> Option<Action> {
    match action {
        old::Action::Persist(record) => Some(Action::Persist(record)),
        old::Action::Send { to, message } => Some(Action::Send { to: NodeId(to.0), message }),
        old::Action::Task(command) => Some(Action::Task(task_command_from(command))),
        old::Action::Notify(old::Event::BlockLost { to }) => {
            Some(Action::Notify(Event::BlockLost { to: NodeId(to.0) }))
        }
        old::Action::Notify(_) => None,
    }
}

fn task_command_from(command: old::TaskCommand) -> TaskCommand {
    match command {
        old::TaskCommand::Start(order) => TaskCommand::Start(convert(&order)),
        old::TaskCommand::Prepare(order) => TaskCommand::Prepare(convert(&order)),
        old::TaskCommand::Stop(id) => TaskCommand::Stop(TaskId(id.0)),
        old::TaskCommand::Drain(id) => TaskCommand::Drain(TaskId(id.0)),
        old::TaskCommand::Remove(id) => TaskCommand::Remove(TaskId(id.0)),
    }
}
