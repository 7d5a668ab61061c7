//! Tests that nodes agree again when no node can vouch for some of the writes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::support::{World, node_id, spec};
use shoal_cluster::crdt::Actor;
use shoal_cluster::intent::Intent;
use shoal_cluster::intent::key::Key;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::intent::trust::role_log::RoleChange;
use shoal_cluster::membership::member::Role;
use shoal_cluster::name::Name;
use shoal_cluster::signer::HashSigner;
use shoal_cluster::{Command, Config, Input, Receipt, ServiceId};

const HORIZON: Duration = Duration::from_secs(20);
const WORKER: usize = 2;

/// The message kinds of eager and lazy push.
const PUSHES: [u16; 4] = [5, 11, 12, 13];

/// Makes the third node a worker, keeps tombstones briefly, and fills a message with a single range.
fn tune(config: &mut Config) {
    config.tombstone_horizon = HORIZON;
    config.batch_bytes = 1;
    if config.meta.name.as_str() == "node-2" {
        config.meta.role = Role::Worker;
        config.signer = Arc::new(HashSigner::Worker(node_id(WORKER)));
    }
}

fn world() -> World {
    let mut world = World::tuned(3, tune);
    world.run(Duration::from_secs(5));
    world.run_until("all agree", World::agreed);
    world
}

fn create(world: &mut World, at: usize, name: &str) -> ServiceId {
    match world.apply(at, Command::CreateService(spec(name, 0))) {
        Ok(Receipt::Service { id, .. }) => id,
        other => panic!("{other:?}"),
    }
}

fn have_same_intent(world: &mut World) -> bool {
    let cores = world.nodes.iter().filter_map(|node| node.core.as_ref());
    cores.map(|core| core.intent().digest()).collect::<BTreeSet<_>>().len() == 1
}

/// Leaves the worker as the only node that knows an overwritten write of node 1, which never returns. Node 0 is still
/// partitioned from the worker afterwards.
fn lose_an_overwritten_write(world: &mut World) {
    world.side = [0].into();
    let id = create(world, 1, "brief");
    world.apply(1, Command::RemoveService(id)).unwrap();
    create(world, 1, "last");
    world.run(Duration::from_secs(5));
    world.crash(1);
}

#[test]
fn write_that_arrives_before_its_term_stays_concurrent() {
    let [mut first, mut promoted, mut late] =
        [0, 1, 2].map(|number| Intent::new(Actor { node: node_id(number), epoch: 1 }, HashSigner::manager()));
    let key = Key::service(&Name::new("web").unwrap());

    let grant = first.write_role_change(1, &RoleChange::Grant { node: node_id(1), term: 7 });
    promoted.learn(grant.clone());
    let unseen = promoted.write(2, key.clone(), Some(vec![1]));

    late.learn(unseen);
    assert!(late.versions(&key).is_empty(), "the write has no effect until its term is known");
    late.write(3, key.clone(), Some(vec![2]));
    late.learn(grant);

    assert_eq!(late.versions(&key).len(), 2);
    assert_eq!(late.conflicts(HORIZON).len(), 1);
}

#[test]
fn ignored_range_does_not_block_reports() {
    let mut world = world();
    lose_an_overwritten_write(&mut world);
    world.input(WORKER, Input::Images(BTreeSet::from(["new:latest@sha256:01".to_owned()])));

    world.lost_kinds = PUSHES.into();
    world.side.clear();
    world.run_until("the manager has the report of the worker", |world| {
        world.core(0).reports().head(&node_id(WORKER)) == world.core(WORKER).reports().head(&node_id(WORKER))
    });
}

#[test]
fn repair_starts_although_version_vectors_differ() {
    let mut world = world();
    let id = create(&mut world, 0, "gone");
    world.run_until("all agree", World::agreed);

    lose_an_overwritten_write(&mut world);
    world.crash(WORKER);
    world.apply(0, Command::RemoveService(id)).unwrap();
    world.run(HORIZON * 3);
    assert_eq!(world.core(0).intent().tombstone_count(), 0);

    world.side.clear();
    world.start(WORKER);
    world.run_until("both have the same intent", have_same_intent);
    assert_eq!(world.services(WORKER), [("last".to_owned(), 1, 0)]);
}

#[test]
fn manager_learns_that_a_worker_removed_its_own_write() {
    let mut world = world();
    let name = VolumeName::new("data").unwrap();
    world.apply(WORKER, Command::ClaimVolume(name.clone())).unwrap();
    world.run_until("all have the claim", have_same_intent);

    world.crash(0);
    world.crash(1);
    world.apply(WORKER, Command::ReleaseVolume(name)).unwrap();
    world.run(HORIZON * 3);
    assert_eq!(world.core(WORKER).intent().tombstone_count(), 0);

    world.start(0);
    world.run_until("both have the same intent", have_same_intent);
}

#[test]
fn worker_follows_managers_that_missed_a_removal() {
    let mut world = world();
    let id = create(&mut world, 0, "web");
    world.run_until("all agree", World::agreed);

    world.crash(0);
    world.apply(1, Command::RemoveService(id)).unwrap();
    world.run(HORIZON * 3);
    assert_eq!(world.core(WORKER).intent().tombstone_count(), 0);
    world.crash(1);

    world.start(0);
    world.run(HORIZON - Duration::from_secs(2));
    assert!(world.services(WORKER).is_empty(), "the other manager may still return and confirm the removal");

    world.run_until("both have the same intent", have_same_intent);
}
