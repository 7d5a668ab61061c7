//! Tests that networks, secrets and configs reach all nodes and cannot be removed while they are in use.

use std::assert_matches;
use std::collections::BTreeMap;
use std::time::Duration;

use crate::data::allow_many_writers;
use crate::support::{World, node_id, spec};
use shoal_cluster::intent::model::image_tag::ImageTag;
use shoal_cluster::intent::model::object::{BUILT_IN, DataKind, NetworkSpec, ObjectName};
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::intent::model::service::container::{Mount, MountSource, VolumeName, VolumeOptions};
use shoal_cluster::intent::model::service::file::FileMount;
use shoal_cluster::intent::model::service::network::Attachment;
use shoal_cluster::intent::model::update::Verdict;
use shoal_cluster::limits::{ENCRYPTION_BYTES_MAX, IMAGE_TAGS_MAX, LABELS_BYTES_MAX, SECRET_BYTES_MAX, SHARES_MAX};
use shoal_cluster::name::Name;
use shoal_cluster::signer::HashSigner;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{Command, CommandError, Input, NewObject, ObjectId};

fn name(text: &str) -> ObjectName {
    ObjectName::new(text).unwrap()
}

fn new(number: u8, called: &str) -> NewObject {
    NewObject { id: ObjectId([number; 16]), name: name(called), labels: BTreeMap::new() }
}

fn secret(number: u8, called: &str, encrypted: Vec<u8>) -> Command {
    Command::CreateData {
        kind: DataKind::Secret,
        new: new(number, called),
        plain: Plain(encrypted),
        is_template: false,
    }
}

fn network(number: u8, called: &str) -> Command {
    Command::CreateNetwork { new: new(number, called), spec: NetworkSpec::default() }
}

/// Returns a service on the network `back` that mounts the secret with the id `number`.
fn using(number: u8) -> ServiceSpec {
    let mut spec = spec("web", 3);
    let aliases = vec![Name::new("Front").unwrap()];
    spec.networks = vec![Attachment::new(name("back"), aliases)];
    let kind = DataKind::Secret;
    let id = ObjectId([number; 16]);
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
fn objects_are_usable_on_all_nodes() {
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
    world.run_until("the DNS names include the network alias", |world| {
        let on = |world: &mut World, node| world.views(node).names.networks.get("web").cloned();
        (0..3).all(|node| on(world, node).is_some_and(|networks| networks["back"].contains("front")))
    });
    world.run_until("all agree", World::agreed);

    // A restarted node reads the secret from its disk.
    world.crash(2);
    world.start(2);
    assert!(has_them(&mut world, 2));
}

#[test]
fn only_unused_objects_can_be_removed() {
    let mut world = settled();
    world.apply(0, network(8, "back")).unwrap();
    world.apply(0, secret(7, "key", vec![1, 2])).unwrap();
    world.apply(0, Command::CreateService(using(7))).unwrap();
    let remove = || Command::RemoveData { kind: DataKind::Secret, id: ObjectId([7; 16]) };
    world.run_until("all agree", World::agreed);

    for command in [remove(), Command::RemoveNetwork(ObjectId([8; 16]))] {
        let refused = world.apply(1, command).unwrap_err();
        assert_matches!(&refused, CommandError::ObjectInUse { services, .. } if services == "web");
    }

    let id = world.views(1).services[0].id;
    world.apply(1, Command::RemoveService(id)).unwrap();
    world.apply(1, remove()).unwrap();
    world.apply(1, Command::RemoveNetwork(ObjectId([8; 16]))).unwrap();
    world.run_until("the objects are gone from all nodes", |world| {
        (0..3).all(|node| {
            let views = world.views(node);
            views.networks.is_empty() && views.secrets.is_empty() && !views.encrypted.has(&ObjectId([7; 16]))
        })
    });

    // The name can be reused immediately.
    world.apply(1, secret(9, "key", vec![3])).unwrap();
}

/// Both sides of a partition deploy the same stack. Each side's service keeps its own secret.
#[test]
fn update_works_despite_secret_conflict() {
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

    // Removing the name would remove both secrets, so `web` blocks the removal.
    let rival = world.views(0).services.iter().find(|service| service.spec.name.as_str() == "rival").unwrap().id;
    world.apply(0, Command::RemoveService(rival)).unwrap();
    let remove = Command::RemoveData { kind: DataKind::Secret, id: ObjectId([9; 16]) };
    let refused = world.apply(0, remove).unwrap_err();
    assert_matches!(&refused, CommandError::ObjectInUse { services, .. } if services == "web");
}

/// During an update, tasks that have not been replaced yet or that roll back still need the previous spec's objects.
#[test]
fn objects_stay_in_use_during_an_update() {
    let mut world = settled();
    world.apply(0, network(8, "back")).unwrap();
    world.apply(0, secret(7, "key", vec![1, 2])).unwrap();
    let mut before = using(7);
    let volume = VolumeName::new("data").unwrap();
    let source = MountSource::Volume { name: Some(volume.clone()), no_copy: false, labels: BTreeMap::new() };
    before.task.container.mounts = vec![Mount { target: "/data".to_owned(), read_only: false, source }];
    allow_many_writers(&mut before);
    world.apply(0, Command::CreateService(before)).unwrap();
    world.run_until("the volume is created", |world| !world.views(0).volumes.is_empty());

    let id = world.views(0).services[0].id;
    let version = world.views(0).services[0].index;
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
    let expected = "cannot roll back service web to version 1: network back not found";
    assert!(refused.to_string().starts_with(expected), "{refused}");
}

#[test]
fn rejected_commands_change_nothing() {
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
        (secret(9, "large", vec![0; SECRET_BYTES_MAX + ENCRYPTION_BYTES_MAX + 1]), "exceeds the limit of 512000 bytes"),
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

/// No node could run the tasks of such a service.
#[test]
fn volumes_on_two_nodes_are_rejected() {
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
    assert_matches!(refused, CommandError::VolumesApart { .. });

    world.apply(2, Command::CreateService(mounting(&volumes[..1]))).unwrap();
    let id = world.views(2).services[0].id;
    let version = world.views(2).services[0].index;
    let update = |volumes| Command::UpdateService { id, version, spec: mounting(volumes) };
    assert_eq!(world.apply(2, update(&volumes)), Err(refused));
    world.apply(2, update(&volumes[1..])).unwrap();
}

#[test]
fn share_can_be_changed_at_the_limit() {
    let mut world = World::new(1);
    world.run(Duration::from_secs(5));
    let write = |number: usize, device: &str| Command::WriteShare {
        name: VolumeName::new(&format!("share{number}")).unwrap(),
        options: Some(VolumeOptions { kind: "nfs".into(), device: device.into(), options: String::new() }),
    };
    for number in 0..SHARES_MAX {
        world.apply(0, write(number, ":/old")).unwrap();
    }

    world.apply(0, write(0, ":/new")).unwrap();
    assert_matches!(world.apply(0, write(SHARES_MAX, ":/new")), Err(CommandError::TooManyObjects { .. }));
}

#[test]
fn split_volumes_allow_update_and_rollback() {
    let mut world = settled();
    let volumes = ["one", "two"].map(|volume| VolumeName::new(volume).unwrap());

    // A service without tasks creates no volumes, so two different nodes can claim them afterwards.
    let mut mounting = spec("web", 0);
    mounting.task.container.mounts = volumes.iter().cloned().map(Mount::volume).collect();
    world.apply(2, Command::CreateService(mounting.clone())).unwrap();
    for (node, volume) in volumes.into_iter().enumerate() {
        world.apply(node, Command::ClaimVolume(volume)).unwrap();
    }
    world.run_until("all agree", World::agreed);

    let id = world.views(2).services[0].id;
    let read = |world: &mut World| world.views(2).services[0].index;
    let version = read(&mut world);
    let scaled = ServiceSpec { replicas: 1, ..mounting };
    world.apply(2, Command::UpdateService { id, version, spec: scaled }).unwrap();

    let version = read(&mut world);
    world.apply(2, Command::RollbackService { id, version, to: None }).unwrap();
}

#[test]
fn oldest_unused_image_tag_makes_room() {
    let mut world = World::new(1);
    world.run(Duration::from_secs(1));
    world.input(0, Input::Images(["app:0@a".to_owned()].into()));

    for number in 0..=IMAGE_TAGS_MAX {
        let tag = ImageTag { reference: format!("app:{number}"), digest: "a".into(), in_registry: None };
        world.apply(0, Command::TagImage(tag)).unwrap();
        if number < 2 {
            world.run(Duration::from_secs(1));
        }
    }

    let tags = &world.views(0).image_tags;
    assert_eq!(tags.iter().len(), IMAGE_TAGS_MAX);
    assert!(tags.get("app:0").is_some() && tags.get("app:1").is_none());
}

#[test]
fn image_tags_reach_all_nodes_and_survive_restarts() {
    let digest = |world: &mut World, number| Some(world.views(number).image_tags.get("web:1")?.tag.digest.clone());

    let mut world = World::settled(2);
    for (author, wanted) in [(0, "old"), (1, "new"), (0, "old")] {
        let tag = ImageTag { reference: "web:1".into(), digest: wanted.into(), in_registry: None };
        world.apply(author, Command::TagImage(tag)).unwrap();
        world.run_until("the tag arrives", |world| digest(world, 1 - author).as_deref() == Some(wanted));
    }

    world.crash(0);
    world.restart(1);
    assert_eq!(digest(&mut world, 1).as_deref(), Some("old"));
}

#[test]
fn updated_template_stays_a_template() {
    let kind = DataKind::Config;
    let new = new(1, "page");
    let id = new.id;

    let mut world = World::settled(2);
    world.apply(0, Command::CreateData { kind, new, plain: Plain(vec![1]), is_template: true }).unwrap();
    world.apply(0, Command::UpdateData { kind, id, plain: Plain(vec![1, 2]) }).unwrap();
    world.run_until("the updated config is still a template", |world| {
        world.views(1).configs.values().any(|config| config.spec.bytes == 2 && config.spec.is_template)
    });
}

#[test]
fn settings_reach_all_nodes_and_reject_a_stale_update() {
    let update = Command::UpdateSettings { version: 1, verbatim: [("Name".into(), "1".into())].into() };

    let mut world = World::settled(2);
    world.apply(0, update.clone()).unwrap();
    world.run_until("the settings arrive", |world| world.views(1).settings.version == 1);
    assert_matches!(world.apply(1, update), Err(CommandError::OutOfSequence { .. }));
    assert_eq!(world.views(0).node_times.clone(), world.views(1).node_times);
}
