//! The part of the adapter that is the same for every released core.
//!
//! Messages and records are plain bytes for all cores. Specs and task orders are converted through JSON, which is also
//! how a real node stores task orders with its containers. Each core can therefore have fields that the other lacks.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Converts a value to the corresponding type of another core.
pub(super) fn convert<From: Serialize, To: DeserializeOwned>(value: &From) -> To {
    let value = serde_json::to_value(value).expect("the value can be represented as JSON");
    serde_json::from_value(value).unwrap_or_else(|error| panic!("one release cannot read another's value: {error}"))
}

/// Defines `Core`, an adapter that implements [`Released`](super::Released) for the crate that is imported as `old`.
///
/// The releases have the same interface but distinct types, so the adapter cannot be generic. The calling module
/// provides the parts that differ: `epoch`, `has_bytes`, `version_to`, `create_data`, `other_error`, `newer_input` and
/// `newer_command`. The arguments are match arms for the task commands that the first release lacks.
macro_rules! adapter {
    ($($newer:pat => $converted:expr),*) => {
        #[derive(Debug)]
        struct Core(old::Cluster);

        impl Released for Core {
            fn handle(&mut self, at: Now, input: Input) {
                self.0.handle(now(at), newer_input(&input).unwrap_or_else(|| input_to(input)));
            }

            fn apply(&mut self, at: Now, command: Command) -> Result<Receipt, CommandError> {
                match self.0.apply(now(at), newer_command(&command).unwrap_or_else(|| command_to(command))) {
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

            fn format(&self) -> u16 {
                FORMAT
            }

            fn assignment(&self, (service, slot): (ServiceId, u32)) -> Option<NodeId> {
                self.0.plan().assignments.get(&(old::ServiceId(service.0), slot)).map(|node| NodeId(node.0))
            }

            fn incarnation(&self) -> u64 {
                self.0.membership().own().incarnation
            }

            fn epoch(&self) -> u64 {
                epoch(&self.0)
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

            fn has_partial_report(&self) -> bool {
                let reports = self.0.reports();
                reports.iter().any(|(node, report)| report.head() != reports.head(node))
            }

            fn has_bytes(&self, object: &ObjectId) -> bool {
                has_bytes(&self.0, &old::ObjectId(object.0))
            }
        }

        fn now(at: Now) -> old::Now {
            old::Now { mono: old::Instant::from_micros(at.mono.as_micros()), wall_ms: at.wall_ms }
        }

        fn node(id: NodeId) -> old::NodeId {
            old::NodeId(id.0)
        }

        fn input_to(input: Input) -> old::Input {
            let task = |id: TaskId| old::TaskId(id.0);
            match input {
                Input::Received { from, message } => old::Input::Received { from: node(from), message },
                Input::PeerConnected(peer) => old::Input::PeerConnected(node(peer)),
                Input::PeerLost(peer) => old::Input::PeerLost(node(peer)),
                Input::Task(event) => old::Input::Task(match event {
                    TaskEvent::Recovered(found) => old::TaskEvent::Recovered(convert(&found)),
                    TaskEvent::History(_) => panic!("the simulator keeps no finished containers"),
                    TaskEvent::AlreadyExited(_) | TaskEvent::Prepared(_) | TaskEvent::ShuttingDown => {
                        panic!("this release does not get this event")
                    }
                    TaskEvent::Starting(id) => old::TaskEvent::Starting(task(id)),
                    TaskEvent::Running(id) => old::TaskEvent::Running(task(id)),
                    TaskEvent::Unhealthy(id) => old::TaskEvent::Unhealthy(task(id)),
                    TaskEvent::StartFailed { id, exit_code, error } | TaskEvent::Ended { id, exit_code, error } => {
                        old::TaskEvent::Ended { id: task(id), exit_code, error }
                    }
                }),
                Input::Timeout => old::Input::Timeout,
                other => panic!("the adapter does not support the input {other:?}"),
            }
        }

        fn command_to(command: Command) -> old::Command {
            let object_to =
                |new: NewObject| old::NewObject { id: convert(&new.id), name: convert(&new.name), labels: new.labels };
            match command {
                Command::CreateService(spec) => old::Command::CreateService(convert(&spec)),
                Command::UpdateService { id, version, spec } => {
                    old::Command::UpdateService { id: convert(&id), version: version_to(version), spec: convert(&spec) }
                }
                Command::RollbackService { id, version, to } => {
                    old::Command::RollbackService { id: convert(&id), version: version_to(version), to }
                }
                Command::RemoveService(id) => old::Command::RemoveService(convert(&id)),
                Command::UpdateNode { node: id, version, spec } => {
                    old::Command::UpdateNode { node: node(id), version: version_to(version), spec: convert(&spec) }
                }
                Command::ReleaseVolume(name) => old::Command::ReleaseVolume(convert(&name)),
                Command::CreateNetwork { new, spec } => {
                    old::Command::CreateNetwork { new: object_to(new), spec: convert(&spec) }
                }
                Command::RemoveNetwork(id) => old::Command::RemoveNetwork(convert(&id)),
                Command::CreateData { kind, new, plain, is_template: false } => {
                    create_data(convert(&kind), object_to(new), plain.0)
                }
                Command::RemoveData { kind, id } => old::Command::RemoveData { kind: convert(&kind), id: convert(&id) },
                Command::HandOver => old::Command::HandOver,
                Command::Leave => old::Command::Leave,
                other => panic!("the adapter does not support the command {other:?}"),
            }
        }

        /// Converts the errors that the workload expects.
        fn error_from(error: old::CommandError) -> CommandError {
            match error {
                old::CommandError::Gone { name, version, missing } => {
                    CommandError::Gone { name: convert(&name), version, missing }
                }
                old::CommandError::NoSuchNode(id) => CommandError::NoSuchNode(NodeId(id.0)),
                old::CommandError::NoSuchObject { what, name } => CommandError::NoSuchObject { what, name },
                old::CommandError::ObjectInUse { what, name, services } => {
                    CommandError::ObjectInUse { what, name: convert(&name), services }
                }
                old::CommandError::VolumesApart { one, other } => {
                    CommandError::VolumesApart { one: convert(&one), other: convert(&other) }
                }
                old::CommandError::VolumeInUse { volume, service } => {
                    CommandError::VolumeInUse { volume: convert(&volume), service: convert(&service) }
                }
                other => other_error(&other)
                    .unwrap_or_else(|| panic!("a released core rejected a command based on its own state: {other}")),
            }
        }

        /// Converts an action. Drops the notifications that the world does not use.
        fn action_from(action: old::Action) -> Option<Action> {
            let id = |id: old::TaskId| TaskId(id.0);
            match action {
                old::Action::Persist(record) => Some(Action::Persist(record)),
                old::Action::Send { to, message } => Some(Action::Send { to: NodeId(to.0), message }),
                old::Action::Task(command) => Some(Action::Task(match command {
                    old::TaskCommand::Start(order) => TaskCommand::Start(convert(&order)),
                    old::TaskCommand::Stop(task) => TaskCommand::Stop(id(task)),
                    old::TaskCommand::Drain(task) => TaskCommand::Drain(id(task)),
                    old::TaskCommand::Remove(task) => TaskCommand::Remove(id(task)),
                    $($newer => $converted,)*
                })),
                old::Action::Notify(old::Event::BlockLost { to }) => {
                    Some(Action::Notify(Event::BlockLost { to: NodeId(to.0) }))
                }
                old::Action::Notify(_) => None,
            }
        }
    };
}

pub(super) use adapter;
