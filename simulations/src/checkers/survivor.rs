//! Promise 1: a single surviving node accepts every command and resolves the names of the tasks it can run.

use std::collections::BTreeMap;

use shoal_cluster::intent::model::node::NodeSpec;
use shoal_cluster::intent::model::object::{DataKind, NetworkSpec, ObjectName};
use shoal_cluster::intent::model::service::{ImageRef, ServiceSpec, TaskSpec};
use shoal_cluster::name::Name;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{Cluster, Command, NewObject, ObjectId, Receipt, ServiceId};

use super::assertions::Assertion;
use crate::workload::trust;
use crate::world::World;

/// The name and the final replica count of the service that is created on the survivor.
const LAST: &str = "last";
const REPLICAS: u32 = 3;

/// Creates, updates, rolls back and scales a service on the survivor. Also creates and removes a network and a secret.
pub(crate) fn creates(world: &mut World, last: usize) -> Result<ServiceId, String> {
    let id = match world.command(last, Command::CreateService(spec(1, "REVISION=1"))) {
        Some(Ok(Receipt::Service { id, .. })) => id,
        other => return Err(format!("survivor: creating a service on the last node returned {other:?}")),
    };

    let kind = DataKind::Secret;
    let network = ObjectId([1; 16]);
    let secret = ObjectId([2; 16]);
    let new = |id| NewObject { id, name: ObjectName::new(LAST).expect("the name is valid"), labels: BTreeMap::new() };
    let commands = vec![
        Command::UpdateService { id, version: 0, spec: spec(1, "REVISION=2") },
        Command::RollbackService { id, version: 0, to: None },
        Command::UpdateService { id, version: 0, spec: spec(REPLICAS, "REVISION=1") },
        Command::CreateNetwork { new: new(network), spec: NetworkSpec::default() },
        Command::RemoveNetwork(network),
        Command::CreateData { kind, new: new(secret), plain: Plain(vec![1]), is_template: false },
        Command::LabelData { kind, id: secret, version: 0, labels: BTreeMap::new() },
        Command::RemoveData { kind, id: secret },
    ];
    apply_all(world, last, commands).map(|()| id)
}

fn spec(replicas: u32, variable: &str) -> ServiceSpec {
    let image = ImageRef { reference: "whoami:latest".to_owned(), digest: None };
    let mut spec = ServiceSpec::new(Name::new(LAST).expect("the name is valid"), replicas, TaskSpec::new(image));
    spec.task.env.push(variable.to_owned());
    spec
}

/// Sends commands to the survivor, which must accept each of them.
fn apply_all(world: &mut World, last: usize, commands: Vec<Command>) -> Result<(), String> {
    for mut command in commands {
        if let Some(core) = world.core(last) {
            set_current_version(core, &mut command);
        }
        let answer = world.command(last, command.clone());
        if !matches!(answer, Some(Ok(_))) {
            return Err(format!("survivor: {command:?} on the last node returned {answer:?}"));
        }
    }
    Ok(())
}

/// Sets the command's version to the current version of the object that the command changes.
fn set_current_version(core: &Cluster, command: &mut Command) {
    let intent = core.intent();
    let (version, current) = match command {
        Command::UpdateService { id, version, .. } | Command::RollbackService { id, version, .. } => {
            (version, intent.service(id).map(|service| service.index))
        }
        Command::LabelData { kind, id, version, .. } => {
            (version, intent.data(*kind).values().find(|data| data.id == *id).map(|data| data.index))
        }
        Command::UpdateNode { node, version, .. } => (version, intent.nodes().get(node).map(|node| node.index)),
        _ => return,
    };
    *version = current.unwrap_or_default();
}

/// Checks that the survivor resolves the service's name. Then removes the service and one of the failed nodes.
pub(crate) fn serves(world: &mut World, last: usize, id: ServiceId) -> Result<(), String> {
    let answers = world.core(last).and_then(|core| core.plan().names.services.get(LAST).cloned());
    Assertion::Survivor.reach();
    if answers.as_ref().map(Vec::len) != Some(REPLICAS as usize) {
        return Err(format!("survivor: the last node resolves {LAST} to {answers:?}"));
    }

    let mut commands = vec![Command::RemoveService(id)];
    let gone = (last + 1) % world.nodes.len();
    if gone != last {
        let node = world.nodes[gone].id;
        let spec = NodeSpec::default();
        commands.extend([Command::UpdateNode { node, version: 0, spec }, Command::RemoveNode { node, force: false }]);
    }

    let revocations = trust::try_revocation(world, gone, last, false);
    apply_all(world, last, commands)?;
    world.ledger.revocations.extend(revocations.into_iter().filter(|_| gone != last));
    world.nodes[gone].removed_at = (gone != last).then_some((last, world.at_us));
    Ok(())
}
