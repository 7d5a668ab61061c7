//! Tests how nodes of different releases read each other's writes, and when a newer format is activated.

use std::assert_matches;
use std::time::Duration;

use crate::support::{World, meta, node_id, replaced_at_restart, spec};
use shoal_cluster::intent::key::Key;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::stored::StoredService;
use shoal_cluster::name::Name;
use shoal_cluster::signer::HashSigner;
use shoal_cluster::wire::extension::{FORMAT, FORMAT_OLDEST};
use shoal_cluster::{Cluster, Command, CommandError, Config, Event, RestoreError, wire};

fn in_force(world: &mut World) -> Vec<u16> {
    let up: Vec<usize> = (0..world.nodes.len()).filter(|number| world.nodes[*number].core.is_some()).collect();
    up.into_iter().map(|number| world.views(number).upgrade.in_force).collect()
}

#[test]
fn format_upgrade_waits_for_every_member() {
    let mut world = World::tuned(3, replaced_at_restart);
    world.run_until("all agree", World::agreed);

    world.restart(0);
    world.restart(1);
    world.run(Duration::from_secs(10));
    assert_eq!(in_force(&mut world), [FORMAT_OLDEST; 3]);
    assert_eq!(world.views(0).upgrade.behind(FORMAT), [node_id(2)]);

    world.crash(2);
    world.run(Duration::from_secs(30));
    assert_eq!(in_force(&mut world), [FORMAT_OLDEST; 2], "a down node may return with its old release");

    world.apply(0, Command::RemoveNode { node: node_id(2), force: false }).unwrap();
    world.run_until("the upgrade ignores the removed node", |world| in_force(world) == [FORMAT; 2]);
    let raised = (0..2).filter(|number| world.nodes[*number].events.contains(&Event::FormatRaised(FORMAT)));
    assert_eq!(raised.count(), 1, "exactly one node raises the format");
}

#[test]
fn operator_can_hold_the_format() {
    let mut world = World::tuned(2, replaced_at_restart);
    world.run_until("all agree", World::agreed);

    world.restart(0);
    world.apply(0, Command::HoldFormat(true)).unwrap();
    world.restart(1);
    world.run(Duration::from_secs(10));
    assert_eq!(in_force(&mut world), [FORMAT_OLDEST; 2]);
    let upgrade = &world.views(1).upgrade;
    assert_eq!((upgrade.held, upgrade.possible), (Some(FORMAT_OLDEST), FORMAT));

    world.apply(1, Command::HoldFormat(false)).unwrap();
    world.run_until("the format is raised", |world| in_force(world) == [FORMAT; 2]);
}

#[test]
fn access_to_the_host_waits_for_nodes_that_apply_it() {
    let mut world = World::in_previous_format(2);
    let commands = [("root", "shoal.privileged", "on"), ("top", "shoal.pid", "host")].map(|(name, label, value)| {
        let mut spec = spec(name, 1);
        spec.task.labels.insert(label.to_owned(), value.to_owned());
        move || Command::CreateService(spec.clone())
    });
    for command in &commands {
        assert_matches!(world.apply(0, command()), Err(CommandError::FormatBehind { needs: 19, .. }));
    }

    world.apply(0, Command::HoldFormat(false)).unwrap();
    world.run_until("the format is raised", |world| in_force(world) == [FORMAT; 2]);
    for command in &commands {
        world.apply(0, command()).unwrap();
    }
}

/// Encodes a service as a later release would, with a field that this release does not know.
fn encode_with_unknown_field(service: &Service) -> Vec<u8> {
    [wire::encode(&StoredService::from(service)), wire::encode(&(FORMAT + 3, vec![(900_u16, vec![1_u8])]))].concat()
}

#[test]
fn service_of_newer_format_is_frozen() {
    let mut world = World::new(2);
    world.apply(0, Command::CreateService(spec("web", 4))).unwrap();
    world.run_until("they run", |world| world.views(0).names.services["web"].len() == 4);
    let before = (world.nodes[0].containers.clone(), world.nodes[1].containers.clone());

    let mut service = world.views(0).services[0].clone();
    service.version += 1;
    service.spec.replicas = 1;
    service.spec.task.args = vec!["something else".into()];

    let mut intent = world.core(0).intent().clone();
    let value = encode_with_unknown_field(&service);
    let entry = intent.write(2_000_000_000_000, Key::service(&service.spec.name), Some(value));
    let push = shoal_cluster::gossip::message::Push { hops: 1, entries: vec![entry], reports: Vec::new() };
    // Deliver the entry as a push from node 0.
    let message = shoal_cluster::gossip::message::Message::Push(push).encode();
    world.input(1, shoal_cluster::Input::Received { from: node_id(0), message });
    world.run(Duration::from_secs(30));

    let id = service.id;
    for number in 0..2 {
        assert_eq!(world.views(number).upgrade.frozen.get(&id), Some(&(FORMAT + 3)), "on node {number}");
    }
    assert_eq!((&world.nodes[0].containers, &world.nodes[1].containers), (&before.0, &before.1));

    let update = Command::UpdateService { id, version: world.views(1).services[0].index, spec: spec("web", 2) };
    assert_matches!(world.apply(1, update), Err(CommandError::FormatNewer { needs, .. }) if needs == FORMAT + 3);

    world.apply(1, Command::RemoveService(id)).unwrap();
    world.run_until("the tasks have stopped", |world| world.nodes.iter().all(|node| node.containers.is_empty()));
}

#[test]
fn unreadable_service_keeps_its_tasks() {
    let mut world = World::new(1);
    world.apply(0, Command::CreateService(spec("web", 2))).unwrap();
    world.run_until("they run", |world| world.nodes[0].containers.len() == 2);

    let stranger = shoal_cluster::crdt::Actor { node: node_id(7), epoch: 1 };
    let mut other = shoal_cluster::intent::Intent::new(stranger, HashSigner::manager());
    for entry in world.core(0).intent().entries() {
        other.learn(entry);
    }

    let entry = other.write(2_000_000_000_000, Key::service(&Name::new("web").unwrap()), Some(vec![0xff; 9]));
    let push = shoal_cluster::gossip::message::Push { hops: 1, entries: vec![entry], reports: Vec::new() };
    let message = shoal_cluster::gossip::message::Message::Push(push).encode();
    world.input(0, shoal_cluster::Input::Received { from: node_id(7), message });
    world.run(Duration::from_secs(30));

    assert!(world.views(0).services.is_empty());
    assert_eq!(world.nodes[0].containers.len(), 2);
}

#[test]
fn restore_rejects_a_newer_format() {
    let mut world = World::new(1);
    world.run(Duration::from_secs(1));
    assert_eq!(in_force(&mut world), [FORMAT]);

    let mut intent = world.core(0).intent().clone();
    let later = shoal_cluster::record::Record::Entry(intent.raise_format(2_000_000_000_000, FORMAT + 1)).encode();
    let now = world.now();
    let restore = |disk: Vec<Vec<u8>>| {
        let config = Config::new([3; 32], 9, meta(0), Vec::new(), HashSigner::manager());
        Cluster::restore(node_id(0), config, [1; 32], now, disk.into_iter()).map(drop)
    };

    let disk = world.core(0).snapshot();
    assert_eq!(restore(disk.clone()), Ok(()));
    let found = restore([disk, vec![later]].concat());
    assert_eq!(found, Err(RestoreError::Format { needs: FORMAT + 1 }));
}
