//! Tests role changes, the revocation of writes, and which nodes receive which keys.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::support::{World, node_id, spec};
use shoal_cluster::gossip::message::{Message, Push};
use shoal_cluster::intent::Entry;
use shoal_cluster::intent::key::{Key, Kind};
use shoal_cluster::intent::model::constraint::Constraint;
use shoal_cluster::intent::model::object::{DataKind, ObjectName};
use shoal_cluster::intent::model::service::file::FileMount;
use shoal_cluster::io::TrustError;
use shoal_cluster::membership::member::Role;
use shoal_cluster::reports::start_failures::{Cause, StartFailure};
use shoal_cluster::signer::HashSigner;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{Command, CommandError, Config, Input, NewObject, ObjectId, Receipt, ServiceId, TrustCommand};

const SECRET: ObjectId = ObjectId([1; 16]);

/// Makes the first three nodes managers and all others workers.
fn with_workers(config: &mut Config) {
    if let Some(number) = (3..9).find(|number| config.meta.name.as_str() == format!("node-{number}")) {
        config.meta.role = Role::Worker;
        config.signer = Arc::new(HashSigner::Worker(node_id(number)));
    }
}

fn world(count: usize) -> World {
    let mut world = World::tuned(count, with_workers);
    world.run_until("all have certificates", |world| {
        world.agreed() && world.views(0).trust.certificates().count() == count
    });
    world
}

fn trust(world: &mut World, at: usize, command: TrustCommand) -> Result<(), CommandError> {
    world.apply(at, Command::Trust(command)).map(drop)
}

fn managers(world: &mut World, at: usize) -> Vec<usize> {
    (0..world.nodes.len()).filter(|number| world.views(at).is_manager(&node_id(*number))).collect()
}

fn heal(world: &mut World) {
    world.side.clear();
    world.run(Duration::from_secs(30));
    world.run_until("all agree", World::agreed);
}

fn create_secret(world: &mut World) {
    let new = NewObject { id: SECRET, name: ObjectName::new("key").unwrap(), labels: BTreeMap::new() };
    world
        .apply(
            0,
            Command::CreateData { kind: DataKind::Secret, new, plain: Plain(b"sesame".to_vec()), is_template: false },
        )
        .unwrap();
}

/// Creates a service that runs one task with the secret on a worker.
fn create_service_on_workers(world: &mut World) -> ServiceId {
    let mut spec = spec("web", 1);
    let name = ObjectName::new("key").unwrap();
    spec.placement.constraints = vec![Constraint::parse("node.role==worker").unwrap()];
    let file =
        FileMount { kind: DataKind::Secret, id: SECRET, name, target: "key".into(), uid: 0, gid: 0, mode: 0o444 };
    spec.task.container.files = vec![file];

    let Ok(Receipt::Service { id, .. }) = world.apply(0, Command::CreateService(spec)) else { panic!("refused") };
    id
}

/// Returns the nodes that can decrypt the secret with the keys they hold.
fn readers(world: &mut World) -> Vec<usize> {
    let opens = |number: &usize| {
        world.views(*number).encrypted.open(&SECRET, &node_id(*number), &HashSigner::Worker(node_id(*number)))
            == Some(Plain(b"sesame".to_vec()))
    };
    (0..6).filter(opens).collect()
}

#[test]
fn mutual_demotion_keeps_the_first_manager() {
    for (first, second) in [(0, 1), (1, 0)] {
        let mut world = world(2);
        world.side = [0].into();
        trust(&mut world, first, TrustCommand::Demote(node_id(second))).unwrap();
        world.run(Duration::from_millis(10));
        trust(&mut world, second, TrustCommand::Demote(node_id(first))).unwrap();
        world.apply(second, Command::CreateService(spec("late", 1))).unwrap();

        heal(&mut world);
        for at in 0..2 {
            assert_eq!((managers(&mut world, at), world.services(at)), (vec![first], vec![]));
        }

        assert!(world.apply(second, Command::CreateService(spec("later", 1))).is_err());
        let last = trust(&mut world, first, TrustCommand::Demote(node_id(first)));
        assert_eq!(last, Err(TrustError::LastManager.into()));
    }
}

#[test]
fn manager_that_is_leaving_does_not_replace_the_last_manager() {
    let mut world = world(2);
    world.apply(0, Command::HandOver).unwrap();
    world.run(Duration::from_secs(5));

    let last = Err(TrustError::LastManager.into());
    for at in 0..2 {
        assert_eq!(trust(&mut world, at, TrustCommand::Demote(node_id(1))), last);
    }
    assert_eq!(world.apply(0, Command::RemoveNode { node: node_id(1), force: true }).map(drop), last);
    world.apply(1, Command::RemoveNode { node: node_id(0), force: true }).unwrap();
}

#[test]
fn demoted_manager_cannot_promote() {
    let mut world = world(4);
    world.apply(2, Command::CreateService(spec("early", 1))).unwrap();
    world.run_until("all agree", World::agreed);

    world.side = [2, 3].into();
    trust(&mut world, 0, TrustCommand::Demote(node_id(2))).unwrap();
    trust(&mut world, 2, TrustCommand::Promote(node_id(3))).unwrap();
    world.run_until("node 3 considers itself a manager", |world| managers(world, 3).contains(&3));
    world.apply(3, Command::CreateService(spec("late", 1))).unwrap();

    heal(&mut world);
    for at in 0..4 {
        let names: Vec<String> = world.services(at).into_iter().map(|(name, ..)| name).collect();
        assert_eq!((managers(&mut world, at), names), (vec![0, 1], vec!["early".to_owned()]));
    }
}

#[test]
fn revocation_does_not_undo_a_removal() {
    remove_write_and_revoke(|_| {});
}

#[test]
fn revocation_after_snapshot_keeps_removal() {
    remove_write_and_revoke(|world| {
        for node in [1, 2] {
            world.compact(node);
            world.crash(node);
            world.start(node);
        }
    });
}

fn remove_write_and_revoke(meanwhile: fn(&mut World)) {
    let mut world = world(3);
    world.apply(0, Command::CreateService(spec("old", 1))).unwrap();
    world.run_until("all agree", World::agreed);

    world.side = [0].into();
    let id = world.views(1).services[0].id;
    world.apply(1, Command::RemoveService(id)).unwrap();
    world.run_until("it is removed", |world| world.services(2).is_empty());
    world.apply(2, Command::CreateService(spec("old", 2))).unwrap();
    world.run_until("it is there again", |world| world.services(1).len() == 1);

    meanwhile(&mut world);
    world.apply(0, Command::RemoveNode { node: node_id(2), force: true }).unwrap();
    world.side.clear();
    world.run(Duration::from_secs(90));
    for at in 0..2 {
        assert_eq!(world.services(at), vec![]);
    }
}

#[test]
fn secret_reaches_its_node_and_one_spare() {
    let mut world = world(6);
    create_secret(&mut world);
    world.run(Duration::from_secs(5));
    assert_eq!(readers(&mut world), [0, 1, 2]);

    create_service_on_workers(&mut world);
    world.run(Duration::from_secs(10));

    let before = readers(&mut world);
    let runs = (3..6).find(|number| !world.nodes[*number].containers.is_empty()).unwrap();
    assert!(before.len() == 5 && before.contains(&runs), "{before:?}");

    for number in [0, 1, 2, runs] {
        world.crash(number);
    }
    let spare = *before[3..].iter().find(|number| **number != runs).unwrap();
    world.run(Duration::from_secs(20));
    world.apply(spare, Command::TakeOver).unwrap();
    world.run_until("the spare node runs the task", |world| !world.nodes[spare].containers.is_empty());
}

#[test]
fn false_start_failure_gains_no_key() {
    let mut world = world(6);
    create_secret(&mut world);
    let service = create_service_on_workers(&mut world);
    world.run(Duration::from_secs(10));
    let before = readers(&mut world);
    let outsider = (3..6).find(|number| !before.contains(number)).unwrap();

    let from = node_id(outsider);
    let mut reports = world.core(outsider).reports().clone();
    let head = reports.head(&from);
    let failure =
        StartFailure { cause: Cause::Host, avoid: true, restoring: false, is_condition: true, error: String::new() };
    reports.report_start_failure((service, 1), Some(failure));
    let push = Push { hops: 0, entries: Vec::new(), reports: vec![reports.range(&from, head, usize::MAX).unwrap()] };
    for manager in 0..3 {
        world.input(manager, Input::Received { from, message: Message::Push(push.clone()).encode() });
    }

    world.run_until("the service avoids the worker", |world| {
        (0..3).all(|manager| world.core(manager).plan().inputs().services[0].avoided.contains(&from))
    });
    for _ in 0..100 {
        world.run(Duration::from_millis(10));
        assert!(!readers(&mut world).contains(&outsider));
    }
}

#[test]
fn secret_survives_an_interrupted_update() {
    let old = Plain(b"sesame".to_vec());
    let new = Plain(vec![7; 400_000]);
    let mut updated = 0;

    for crash_after_ms in 0..30 {
        let mut world = World::tuned(2, |config| {
            with_workers(config);
            config.batch_bytes = 1;
        });
        world.run(Duration::from_secs(10));
        create_secret(&mut world);
        world.run(Duration::from_secs(5 + crash_after_ms));

        world.loss_permille = 50;
        world.apply(0, Command::UpdateData { kind: DataKind::Secret, id: SECRET, plain: new.clone() }).unwrap();
        world.run(Duration::from_millis(crash_after_ms));
        world.crash(0);
        world.run(Duration::from_secs(10));

        let contents = world.views(1).encrypted.open(&SECRET, &node_id(1), &HashSigner::Manager);
        assert!(contents.as_ref().is_some_and(|plain| [&old, &new].contains(&plain)), "after {crash_after_ms} ms");
        updated += usize::from(contents.as_ref() == Some(&new));
    }

    assert!((1..30).contains(&updated), "some updates must be interrupted and some must finish, but {updated} did");
}

#[test]
fn secret_survives_an_interrupted_catch_up() {
    let versions = [1, 2, 3, 4].map(|byte| Plain(vec![byte; 200_000]));
    let update = |world: &mut World, plain: &Plain| {
        world.apply(0, Command::UpdateData { kind: DataKind::Secret, id: SECRET, plain: plain.clone() }).unwrap();
        world.run(Duration::from_secs(5));
    };
    let mut updated = 0;

    // The transfer includes the earlier versions.
    for persists in 1..70 {
        let mut world = World::tuned(2, |config| {
            with_workers(config);
            config.batch_bytes = 1;
        });
        world.run(Duration::from_secs(10));
        create_secret(&mut world);
        update(&mut world, &versions[0]);

        world.crash(1);
        for plain in &versions[1..] {
            update(&mut world, plain);
        }

        // The transfer ends at a different record each time, and the author is lost before it can continue.
        world.start(1);
        world.nodes[1].crash_after_persists = Some(persists);
        world.run(Duration::from_secs(10));
        world.crash(0);
        world.crash(1);
        world.start(1);

        let contents = world.views(1).encrypted.open(&SECRET, &node_id(1), &HashSigner::Manager);
        assert!(contents.as_ref().is_some_and(|plain| versions.contains(plain)), "after {persists} records");
        updated += usize::from(contents.as_ref() == versions.last());
    }

    assert!((1..69).contains(&updated), "some transfers must be interrupted and some must finish, but {updated} did");
}

#[test]
fn secret_update_does_not_repeat_acknowledged_removals() {
    let mut world = world(3);
    create_secret(&mut world);

    let writes = [1, 2, 3, 4].map(|byte| {
        world.run(Duration::from_secs(30));
        let before = world.core(0).written();
        world.apply(0, Command::UpdateData { kind: DataKind::Secret, id: SECRET, plain: Plain(vec![byte]) }).unwrap();
        world.core(0).written() - before
    });

    assert_eq!(writes, [writes[0]; 4]);
}

/// Lets node 0 create the secret with a new ring while it is partitioned. Returns the ring's id.
fn create_secret_with_new_ring(world: &mut World) -> ObjectId {
    trust(world, 1, TrustCommand::Demote(node_id(2))).unwrap();
    world.run_until("all agree", World::agreed);

    world.side = [0].into();
    world.messages.clear();
    create_secret(world);
    world.views(0).encrypted.contents()[&SECRET].ring
}

/// Delivers entries from node 0 to node 1.
fn deliver(world: &mut World, entries: Vec<Entry>) {
    let message = Message::Push(Push { hops: 0, entries, reports: Vec::new() }).encode();
    world.input(1, Input::Received { from: node_id(0), message });
}

#[test]
fn ring_is_recovered_from_a_revoked_grant() {
    for late_grants in [vec![1], vec![0, 1]] {
        let mut world = world(6);
        let ring = create_secret_with_new_ring(&mut world);
        let late: Vec<Key> = late_grants.iter().map(|node| Key::handed(&ring, &node_id(*node))).collect();
        let entries = world.core(0).intent().entries().filter(|entry| !late.contains(&entry.key)).collect();
        deliver(&mut world, entries);

        trust(&mut world, 1, TrustCommand::Demote(node_id(0))).unwrap();
        heal(&mut world);
        assert_eq!(readers(&mut world), [1], "late grants: {late_grants:?}");

        let update = Command::UpdateData { kind: DataKind::Secret, id: SECRET, plain: Plain(b"new".to_vec()) };
        world.apply(1, update).unwrap();
        assert_ne!(world.views(1).encrypted.contents()[&SECRET].ring, ring, "the demoted manager knows the ring");
    }
}

#[test]
fn secret_never_arrives_before_its_new_ring() {
    let mut world = world(6);
    create_secret_with_new_ring(&mut world);

    for bytes in std::mem::take(&mut world.messages) {
        if let Ok(Some(Message::Push(mut push))) = Message::decode(&bytes) {
            push.entries.retain(|entry| entry.key.kind() != Some(Kind::Handed));
            deliver(&mut world, push.entries);
        }
    }
    assert!(world.views(1).secrets.is_empty());

    heal(&mut world);
    assert_eq!(readers(&mut world), [0, 1]);
}
