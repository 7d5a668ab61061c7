//! Tests that versions of services keep their secrets across partitions, and that the stored versions are bounded.

use std::assert_matches;
use std::collections::BTreeMap;
use std::time::Duration;

use crate::support::{World, node_id, spec};
use shoal_cluster::intent::model::deployment::{Deployment, STACK_LABEL};
use shoal_cluster::intent::model::object::{DataKind, ObjectName};
use shoal_cluster::intent::model::service::file::{FileMount, RELOAD_LABEL};
use shoal_cluster::intent::model::service::network::{Port, Protocol, PublishMode};
use shoal_cluster::intent::model::service::{Service, ServiceSpec};
use shoal_cluster::io::VersionError;
use shoal_cluster::limits::{DEPLOYMENTS_MAX, HISTORY_MAX, UNUSED_CONTENTS_MAX};
use shoal_cluster::name::Name;
use shoal_cluster::signer::HashSigner;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{Command, CommandError, NewObject, ObjectId};

const SECRET: ObjectId = ObjectId([1; 16]);
const KIND: DataKind = DataKind::Secret;
/// Longer than the time for which an unused version is kept.
const AFTER_GRACE: Duration = Duration::from_mins(11);

/// Returns a cluster with a secret that consists of the byte 0.
fn world(count: usize) -> World {
    let mut world = World::settled(count);
    world.run(Duration::from_secs(10));
    let new = NewObject { id: SECRET, name: ObjectName::new("key").unwrap(), labels: BTreeMap::new() };
    world.apply(0, Command::CreateData { kind: KIND, new, plain: Plain(vec![0]), is_template: false }).unwrap();
    world.run(Duration::from_secs(10));
    world
}

fn with_secret(service: &str) -> ServiceSpec {
    let mut spec = spec(service, 1);
    let name = ObjectName::new("key").unwrap();
    let file = FileMount { kind: KIND, id: SECRET, name, target: "key".into(), uid: 0, gid: 0, mode: 0o444 };
    spec.task.container.files = vec![file];
    spec.labels.insert(STACK_LABEL.into(), "shop".into());
    spec
}

fn with_ports(service: &str, ports: &[u16]) -> ServiceSpec {
    let mut spec = with_secret(service);
    for &published in ports {
        let mode = PublishMode::Ingress;
        spec.endpoint.ports.push(Port { name: String::new(), protocol: Protocol::Tcp, target: 80, published, mode });
    }
    spec
}

fn replace(byte: u8) -> Command {
    Command::UpdateData { kind: KIND, id: SECRET, plain: Plain(vec![byte]) }
}

fn service(world: &World, name: &str) -> Service {
    world.core(0).intent().service_named(&Name::new(name).unwrap()).unwrap().clone()
}

/// Returns the secret of each version of a service, newest first.
fn secrets(world: &World, name: &str) -> Vec<u8> {
    let encrypted = world.core(0).intent().encrypted();
    let mut bytes = Vec::new();
    for (_, spec) in service(world, name).versions() {
        let content = encrypted.mounted(&spec.task, &SECRET).unwrap();
        bytes.extend(encrypted.open_version(&content, &node_id(0), &HashSigner::Manager).unwrap().0);
    }
    bytes
}

fn deployment(id: u64) -> Deployment {
    Deployment { stack: ObjectName::new("shop").unwrap(), id }
}

fn within(id: u64, command: Command) -> Command {
    Command::InDeployment { deployment: deployment(id), command: Box::new(command) }
}

fn deploy(world: &mut World, id: u64, spec: ServiceSpec) -> Result<(), CommandError> {
    let current = service(world, spec.name.as_str());
    world.apply(0, within(id, Command::DeployService { id: current.id, version: current.index, spec })).map(drop)
}

#[test]
fn contents_live_as_long_as_a_version_needs_them() {
    let mut world = world(1);
    let mut spec = with_secret("web");
    spec.task.labels.insert(RELOAD_LABEL.into(), "HUP".into());
    world.apply(0, Command::CreateService(spec)).unwrap();
    world.run(Duration::from_secs(10));
    let created = service(&world, "web");
    let first = world.core(0).intent().encrypted().current(&SECRET).unwrap();

    for byte in 1..=30 {
        world.apply(0, replace(byte)).unwrap();
    }
    assert_eq!(service(&world, "web").revision, created.revision, "tasks that reload are not replaced");
    let encrypted = world.core(0).intent().encrypted();
    assert_eq!(encrypted.versions.len(), 1 + HISTORY_MAX + UNUSED_CONTENTS_MAX);
    assert!(!encrypted.has_parts(first.parts));

    world.run(AFTER_GRACE);
    assert_eq!(world.core(0).intent().encrypted().versions.len(), 1 + HISTORY_MAX);
    assert_eq!(secrets(&world, "web"), (20..=30).rev().collect::<Vec<u8>>());

    world.apply(0, Command::RemoveService(created.id)).unwrap();
    world.run(AFTER_GRACE);
    let encrypted = world.core(0).intent().encrypted();
    assert!(encrypted.versions.len() == 1 && encrypted.has(&SECRET));
}

#[test]
fn service_from_a_partition_keeps_its_contents() {
    let mut world = world(2);
    world.side.insert(1);
    world.apply(0, replace(1)).unwrap();
    world.apply(1, Command::CreateService(with_secret("web"))).unwrap();

    world.run(AFTER_GRACE);
    world.side.clear();
    world.run(AFTER_GRACE);
    assert_eq!(secrets(&world, "web"), [0]);
}

#[test]
fn many_updates_keep_the_contents_of_a_cut_off_manager() {
    let mut world = world(3);
    world.side.insert(2);
    world.run(AFTER_GRACE);
    world.apply(2, Command::CreateService(with_secret("web"))).unwrap();
    for byte in 1..=UNUSED_CONTENTS_MAX + 3 {
        world.apply(0, replace(u8::try_from(byte).unwrap())).unwrap();
    }

    world.side.clear();
    world.run(AFTER_GRACE);
    assert_eq!(secrets(&world, "web"), [0]);
}

#[test]
fn concurrent_scale_keeps_the_new_contents() {
    let mut world = world(2);
    world.apply(0, Command::CreateService(with_secret("web"))).unwrap();
    world.run(Duration::from_secs(10));
    let Service { id, index: version, spec, .. } = service(&world, "web");

    world.side.insert(1);
    world.apply(0, replace(1)).unwrap();
    world.run(Duration::from_secs(1));
    world.apply(1, Command::UpdateService { id, version, spec: ServiceSpec { replicas: 3, ..spec } }).unwrap();
    world.heal();

    assert_eq!(service(&world, "web").spec.replicas, 3);
    assert_eq!(secrets(&world, "web")[0], 1);
}

#[test]
fn stack_rollback_changes_everything_or_nothing() {
    let mut world = world(1);
    world.apply(0, Command::CreateService(with_ports("a", &[81, 90]))).unwrap();
    world.apply(0, Command::CreateService(with_ports("b", &[82]))).unwrap();

    // The deployment swaps two ports, and releases a third one that another service then takes.
    world.apply(0, within(1, replace(1))).unwrap();
    for spec in [with_ports("b", &[]), with_ports("a", &[82]), with_ports("b", &[81])] {
        deploy(&mut world, 1, spec).unwrap();
        world.run(Duration::from_secs(30));
    }
    world.apply(0, Command::CreateService(with_ports("other", &[90]))).unwrap();
    world.run(Duration::from_secs(30));

    let written = world.core(0).written();
    let refused = world.apply(0, Command::RollbackStack(deployment(1)));
    assert_matches!(refused, Err(CommandError::Version(VersionError::Irreversible { .. })));
    assert_eq!(world.core(0).written(), written);

    world.apply(0, Command::RemoveService(service(&world, "other").id)).unwrap();
    world.apply(0, Command::RollbackStack(deployment(1))).unwrap();
    assert_eq!(service(&world, "a").spec, with_ports("a", &[81, 90]));
    assert_eq!(service(&world, "b").spec, with_ports("b", &[82]));
    assert!(world.apply(0, Command::RollbackStack(deployment(1))).is_err(), "a repeated request has no effect");
}

#[test]
fn later_deployment_stops_an_earlier_one() {
    let mut world = world(1);
    world.apply(0, Command::CreateService(with_secret("web"))).unwrap();
    for replicas in 2..=9 {
        deploy(&mut world, replicas.into(), ServiceSpec { replicas, ..with_secret("web") }).unwrap();
    }

    let stack = deployment(8).stack;
    assert_eq!(world.core(0).intent().deployments().positions(&stack).len(), DEPLOYMENTS_MAX);
    assert_eq!(deploy(&mut world, 8, with_secret("web")), Err(VersionError::Superseded(stack).into()));

    world.apply(0, Command::RemoveService(service(&world, "web").id)).unwrap();
    assert!(world.core(0).intent().deployments().is_empty());
}

#[test]
fn destruction_wins_over_a_concurrent_rollback() {
    for (is_stack, cut_off) in [(true, 0), (true, 1), (false, 0), (false, 1)] {
        let mut world = world(2);
        let reloading = || {
            let mut spec = with_secret("web");
            spec.task.labels.insert(RELOAD_LABEL.into(), "HUP".into());
            spec
        };
        world.apply(0, Command::CreateService(reloading())).unwrap();
        let leaked = world.core(0).intent().encrypted().current(&SECRET).unwrap();
        world.apply(0, within(1, replace(1))).unwrap();
        deploy(&mut world, 1, reloading()).unwrap();
        world.run(Duration::from_secs(30));

        let Service { id, index: version, .. } = service(&world, "web");
        world.side.insert(1);
        world.apply(1 - cut_off, Command::DestroyContents([leaked.parts].into())).unwrap();
        world.run(Duration::from_secs(1));
        let rollback = if is_stack {
            Command::RollbackStack(deployment(1))
        } else {
            Command::RollbackService { id, version, to: None }
        };
        world.apply(cut_off, rollback).unwrap();
        world.heal();
        world.run(Duration::from_secs(30));

        for node in 0..2 {
            let encrypted = world.core(node).intent().encrypted();
            assert!(encrypted.part_keys(leaked.parts).is_empty());
            assert_eq!(encrypted.open(&SECRET, &node_id(node), &HashSigner::Manager).unwrap().0, [1]);
            assert_eq!(encrypted.mounted(&service(&world, "web").spec.task, &SECRET), encrypted.current(&SECRET));
        }
    }
}

#[test]
fn stack_rollback_keeps_a_later_rotation() {
    let mut world = world(1);
    world.apply(0, Command::CreateService(with_ports("web", &[81]))).unwrap();
    world.apply(0, within(1, replace(1))).unwrap();
    deploy(&mut world, 1, with_ports("web", &[82])).unwrap();
    world.run(Duration::from_secs(30));
    world.apply(0, replace(2)).unwrap();
    world.run(Duration::from_secs(30));

    world.apply(0, Command::RollbackStack(deployment(1))).unwrap();
    assert_eq!(service(&world, "web").spec.endpoint.ports[0].published, 81);
    assert_eq!(secrets(&world, "web")[0], 2);
    assert!(world.core(0).intent().encrypted().outdated(&service(&world, "web").spec.task).is_empty());
}

#[test]
fn stack_rollback_keeps_a_rotation_from_a_stale_manager() {
    let mut world = world(3);
    world.apply(0, Command::CreateService(with_ports("web", &[81]))).unwrap();
    world.run(Duration::from_secs(30));
    world.side.insert(2);
    for number in [1, 2] {
        world.apply(0, within(number, replace(number as u8))).unwrap();
        world.run(Duration::from_secs(30));
    }
    world.apply(2, replace(3)).unwrap();
    world.heal();
    world.run(Duration::from_mins(1));

    world.apply(0, Command::RollbackStack(deployment(2))).unwrap();
    assert_eq!(secrets(&world, "web")[0], 3);
    assert!(world.core(0).intent().encrypted().outdated(&service(&world, "web").spec.task).is_empty());
}

#[test]
fn placement_follows_the_architecture_of_each_version() {
    let mut world = world(1);
    let for_architecture = |architecture: &str| {
        let mut spec = with_secret("web");
        spec.task.image.reference = format!("web:{architecture}");
        spec.task.container.architecture = Some(architecture.into());
        spec
    };
    let is_eligible = |world: &mut World| {
        world.run(Duration::from_secs(10));
        let inputs = world.core(0).plan().inputs();
        inputs.services[0].may_run_on(&inputs.nodes[0])
    };

    world.apply(0, Command::CreateService(for_architecture("amd64"))).unwrap();
    assert!(is_eligible(&mut world));
    deploy(&mut world, 1, for_architecture("arm64")).unwrap();
    assert!(!is_eligible(&mut world));
    world.apply(0, Command::RollbackStack(deployment(1))).unwrap();
    assert!(is_eligible(&mut world));
}
