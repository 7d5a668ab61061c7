//! Networks, secrets and configs in a shoal of three: made on one node, used on all, and kept as long as they are
//! used.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod support;

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_cluster::intent::model::object::{BUILT_IN, DataKind, NetworkSpec, ObjectName};
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::intent::model::service::container::{Mount, MountSource, VolumeName};
use shoal_cluster::intent::model::service::file::FileMount;
use shoal_cluster::intent::model::service::network::Attachment;
use shoal_cluster::intent::model::update::Verdict;
use shoal_cluster::limits::{ENCRYPTION_BYTES_MAX, LABELS_BYTES_MAX, SECRET_BYTES_MAX};
use shoal_cluster::name::Name;
use shoal_cluster::signer::HashSigner;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{Command, CommandError, NewObject, ObjectId};
use support::{World, node_id, spec};

fn name(text: &str) -> ObjectName {
    ObjectName::new(text).unwrap()
}

fn new(number: u8, called: &str) -> NewObject {
    NewObject { id: ObjectId([number; 16]), name: name(called), labels: BTreeMap::new() }
}

fn secret(number: u8, called: &str, encrypted: Vec<u8>) -> Command {
    Command::CreateData { kind: DataKind::Secret, new: new(number, called), plain: Plain(encrypted) }
}

fn network(number: u8, called: &str) -> Command {
    Command::CreateNetwork { new: new(number, called), spec: NetworkSpec::default() }
}

/// A service on the network `back`, with the secret of this number.
fn using(number: u8) -> ServiceSpec {
    let mut spec = spec("web", 3);
    let aliases = vec![Name::new("Front").unwrap()];
    spec.networks = vec![Attachment { network: name("back"), aliases }];
    let (kind, id) = (DataKind::Secret, ObjectId([number; 16]));
    let file = FileMount { kind, id, name: name("key"), target: "key".into(), uid: 0, gid: 0, mode: 0o444 };
    spec.task.container.files = vec![file];
    spec
}

fn settled() -> World {
    let mut world = World::new(3);
    world.run(Duration::from_secs(5));
    world
}

#[test]
fn what_is_made_on_one_node_is_on_all_and_used_by_all() {
    let mut world = settled();
    let bytes: Vec<u8> = (0..SECRET_BYTES_MAX).map(|at| (at % 251) as u8).collect();
    let has_them = |world: &mut World, node| {
        let opened = world.views(node).encrypted.open(&ObjectId([7; 16]), &node_id(node), &HashSigner::Manager);
        opened.is_some_and(|opened| opened.0 == bytes)
    };
    assert!(matches!(
        world.apply(0, Command::CreateService(using(7))),
        Err(CommandError::NoSuchObject { what: "network", .. })
    ));
    world.apply(1, network(8, "back")).unwrap();
    world.run_until("the network is known", |world| !world.views(0).networks.is_empty());
    let refused = world.apply(0, Command::CreateService(using(7))).unwrap_err();
    assert_eq!(refused, CommandError::NoSuchObject { what: "secret", name: "key".into() });
    world.apply(1, secret(7, "key", bytes.clone())).unwrap();
    world.run_until("all have its bytes", |world| (0..3).all(|node| has_them(world, node)));
    world.apply(0, Command::CreateService(using(7))).unwrap();
    world.run_until("names say which networks", |world| {
        let on = |world: &mut World, node| world.views(node).names.networks.get("web").cloned();
        (0..3).all(|node| on(world, node).is_some_and(|networks| networks["back"].contains("front")))
    });
    world.run_until("all agree", World::agreed);
    // A restarted node has them from its disk.
    world.crash(2);
    world.start(2);
    assert!(has_them(&mut world, 2));
}

#[test]
fn what_is_used_stays_and_what_is_not_goes_everywhere() {
    let mut world = settled();
    world.apply(0, network(8, "back")).unwrap();
    world.apply(0, secret(7, "key", vec![1, 2])).unwrap();
    world.apply(0, Command::CreateService(using(7))).unwrap();
    let remove = || Command::RemoveData { kind: DataKind::Secret, id: ObjectId([7; 16]) };
    world.run_until("all agree", World::agreed);
    for command in [remove(), Command::RemoveNetwork(ObjectId([8; 16]))] {
        let refused = world.apply(1, command).unwrap_err();
        assert!(matches!(&refused, CommandError::ObjectInUse { services, .. } if services == "web"), "{refused}");
    }
    let id = world.views(1).services[0].id;
    world.apply(1, Command::RemoveService(id)).unwrap();
    world.apply(1, remove()).unwrap();
    world.apply(1, Command::RemoveNetwork(ObjectId([8; 16]))).unwrap();
    world.run_until("nothing of them is anywhere", |world| {
        (0..3).all(|node| {
            let views = world.views(node);
            views.networks.is_empty() && views.secrets.is_empty() && !views.encrypted.has(&ObjectId([7; 16]))
        })
    });
    // The name is free at once.
    world.apply(1, secret(9, "key", vec![3])).unwrap();
}

/// Both halves of a split deploy one stack: the service of either keeps its own secret.
#[test]
fn a_service_can_be_changed_though_another_secret_of_that_name_is_served() {
    let mut world = settled();
    world.apply(0, network(8, "back")).unwrap();
    world.run_until("all agree", World::agreed);
    world.crash(2);
    world.apply(0, secret(7, "key", vec![1, 2])).unwrap();
    world.apply(0, Command::CreateService(using(7))).unwrap();
    world.crash(0);
    world.crash(1);
    world.run(Duration::from_secs(1));
    world.start(2);
    world.apply(2, secret(9, "key", vec![3])).unwrap();
    let mut rival = using(9);
    rival.name = Name::new("rival").unwrap();
    world.apply(2, Command::CreateService(rival)).unwrap();
    world.start(0);
    world.start(1);
    world.run_until("all agree", World::agreed);
    assert_eq!(world.views(0).secrets[&name("key")].id, ObjectId([9; 16]));
    for service in world.views(0).services.clone().iter() {
        let spec = ServiceSpec { replicas: 4, ..service.spec.clone() };
        world.apply(0, Command::UpdateService { id: service.id, version: service.index, spec }).unwrap();
    }
    // Both go with the name.
    let rival = world.views(0).services.iter().find(|service| service.spec.name.as_str() == "rival").unwrap().id;
    world.apply(0, Command::RemoveService(rival)).unwrap();
    let remove = Command::RemoveData { kind: DataKind::Secret, id: ObjectId([9; 16]) };
    let refused = world.apply(0, remove).unwrap_err();
    assert!(matches!(&refused, CommandError::ObjectInUse { services, .. } if services == "web"), "{refused}");
}

/// What was removed in the middle of an update was missed by the tasks that had not moved yet, or went back.
#[test]
fn what_slots_may_still_be_given_is_in_use_and_without_it_there_is_no_way_back() {
    let mut world = settled();
    world.apply(0, network(8, "back")).unwrap();
    world.apply(0, secret(7, "key", vec![1, 2])).unwrap();
    let (mut before, volume) = (using(7), VolumeName::new("data").unwrap());
    let source = MountSource::Volume { name: Some(volume.clone()), no_copy: false, labels: BTreeMap::new() };
    before.task.container.mounts = vec![Mount { target: "/data".to_owned(), read_only: false, source }];
    world.apply(0, Command::CreateService(before)).unwrap();
    world.run_until("the volume is made", |world| !world.views(0).volumes.is_empty());
    let (id, version) = (world.views(0).services[0].id, world.views(0).services[0].index);
    world.apply(0, Command::UpdateService { id, version, spec: spec("web", 3) }).unwrap();
    let removals = [
        Command::RemoveData { kind: DataKind::Secret, id: ObjectId([7; 16]) },
        Command::RemoveNetwork(ObjectId([8; 16])),
        Command::ReleaseVolume(volume),
    ];
    for command in removals.clone() {
        let refused = world.apply(0, command).unwrap_err().to_string();
        assert!(refused.contains("in use by"), "{refused}");
    }
    world.run_until("all have moved", |world| world.views(0).rollouts[&id].verdict == Verdict::Completed);
    for command in removals {
        world.apply(0, command).unwrap();
    }
    let version = world.views(0).services[0].index;
    let refused = world.apply(0, Command::RollbackService { id, version, to: None }).unwrap_err();
    let expected = "service web cannot go back to version 1: network back not found";
    assert!(refused.to_string().starts_with(expected), "{refused}");
}

#[test]
fn what_cannot_be_is_refused_and_changes_nothing() {
    let mut world = settled();
    world.apply(0, secret(7, "key", vec![1])).unwrap();
    world.apply(0, network(8, "back")).unwrap();
    let before = world.views(0).agreement.intent;
    let kind = DataKind::Secret;
    let labels = |bytes: usize| BTreeMap::from([("k".to_string(), "v".repeat(bytes))]);
    let label =
        |id: u8, version, bytes| Command::LabelData { kind, id: ObjectId([id; 16]), version, labels: labels(bytes) };
    let read = world.views(0).secrets[&name("key")].index;
    for (command, part) in [
        (secret(9, "key", vec![1]), "already exists"),
        (network(9, "back"), "already exists"),
        (network(9, BUILT_IN), "already exists"),
        (secret(9, "large", vec![0; SECRET_BYTES_MAX + ENCRYPTION_BYTES_MAX + 1]), "more than 512000 bytes"),
        (label(7, 1, 1), "update out of sequence"),
        (label(9, 1, 1), "not found"),
        (label(7, read, LABELS_BYTES_MAX), "too long"),
        (Command::RemoveNetwork(ObjectId([7; 16])), "not found"),
        (Command::RemoveData { kind: DataKind::Config, id: ObjectId([7; 16]) }, "not found"),
    ] {
        let refused = world.apply(0, command.clone()).unwrap_err().to_string();
        assert!(refused.contains(part), "{part}: {refused}");
    }
    assert_eq!(world.views(0).agreement.intent, before);
    world.apply(0, label(7, read, 3)).unwrap();
    let secrets = &world.views(0).secrets;
    assert_eq!((secrets[&name("key")].version, &secrets[&name("key")].labels), (2, &labels(3)));
}

/// Its tasks ended, and none ever started again.
#[test]
fn no_service_is_accepted_that_mounts_volumes_of_two_nodes() {
    let mut world = settled();
    let volumes = ["one", "two"].map(|volume| VolumeName::new(volume).unwrap());
    for (node, volume) in volumes.iter().enumerate() {
        world.apply(node, Command::ClaimVolume(volume.clone())).unwrap();
    }
    world.run_until("all agree", World::agreed);
    let mounting = |volumes: &[VolumeName]| {
        let mut spec = spec("web", 1);
        spec.task.container.mounts = volumes.iter().cloned().map(Mount::volume).collect();
        spec
    };
    let refused = world.apply(2, Command::CreateService(mounting(&volumes))).unwrap_err();
    assert!(matches!(refused, CommandError::VolumesApart { .. }), "{refused}");
    world.apply(2, Command::CreateService(mounting(&volumes[..1]))).unwrap();
    let (id, version) = (world.views(2).services[0].id, world.views(2).services[0].index);
    let update = |volumes| Command::UpdateService { id, version, spec: mounting(volumes) };
    assert_eq!(world.apply(2, update(&volumes)), Err(refused));
    world.apply(2, update(&volumes[1..])).unwrap();
}

#[test]
fn a_service_whose_volumes_came_to_be_on_two_nodes_can_still_be_changed_and_rolled_back() {
    let mut world = settled();
    let volumes = ["one", "two"].map(|volume| VolumeName::new(volume).unwrap());
    // Without a task it makes no volume, so that they are made after it and without it.
    let mut mounting = spec("web", 0);
    mounting.task.container.mounts = volumes.iter().cloned().map(Mount::volume).collect();
    world.apply(2, Command::CreateService(mounting.clone())).unwrap();
    for (node, volume) in volumes.into_iter().enumerate() {
        world.apply(node, Command::ClaimVolume(volume)).unwrap();
    }
    world.run_until("all agree", World::agreed);
    let (id, read) = (world.views(2).services[0].id, |world: &mut World| world.views(2).services[0].index);
    let (version, scaled) = (read(&mut world), ServiceSpec { replicas: 1, ..mounting });
    world.apply(2, Command::UpdateService { id, version, spec: scaled }).unwrap();
    let version = read(&mut world);
    world.apply(2, Command::RollbackService { id, version, to: None }).unwrap();
}
