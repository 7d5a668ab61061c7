//! Tests acknowledged writes, tombstone collection, conflicts and entries of unknown kinds.

use std::time::Duration;

use crate::support::{World, node_id, spec};
use shoal_cluster::crdt::{Actor, Context, Dot, Version};
use shoal_cluster::gossip::message::{Message, Push};
use shoal_cluster::intent::Entry;
use shoal_cluster::intent::key::Key;
use shoal_cluster::record::Record;
use shoal_cluster::signer::{AuthorProof, HashSigner};
use shoal_cluster::{Command, Config, Event, Input, NodeId, Receipt, ServiceId};

/// Keeps tombstones for ten minutes.
fn short_horizon(config: &mut Config) {
    config.tombstone_horizon = Duration::from_mins(10);
}

fn create(world: &mut World, number: usize, name: &str) -> ServiceId {
    match world.apply(number, Command::CreateService(spec(name, 1))) {
        Ok(Receipt::Service { id, .. }) => id,
        other => panic!("{other:?}"),
    }
}

fn names(world: &mut World, number: usize) -> Vec<String> {
    world.services(number).into_iter().map(|(name, ..)| name).collect()
}

fn tombstones(world: &World) -> Vec<usize> {
    world.nodes.iter().filter_map(|node| node.core.as_ref()).map(|core| core.intent().tombstone_count()).collect()
}

/// Returns three nodes on which `count` services were created and then removed.
fn with_tombstones(count: usize) -> World {
    let mut world = World::tuned(3, short_horizon);
    world.run(Duration::from_secs(10));
    create(&mut world, 0, "stays");
    for number in 0..count {
        let id = create(&mut world, number % 3, &format!("gone-{number}"));
        world.apply(number % 3, Command::RemoveService(id)).unwrap();
    }
    world.run_until("all agree", World::agreed);
    world
}

#[test]
fn tombstones_are_collected_after_horizon() {
    let mut world = with_tombstones(5);
    world.run(Duration::from_secs(500));
    assert_eq!(tombstones(&world), [5, 5, 5], "the horizon has not passed");

    world.run(Duration::from_mins(5));
    assert_eq!(tombstones(&world), [0, 0, 0]);
    assert!(world.agreed());
    for number in 0..3 {
        assert_eq!(names(&mut world, number), ["stays"]);
    }
}

#[test]
fn tombstones_wait_for_an_absent_member() {
    let mut world = with_tombstones(0);
    let id = create(&mut world, 0, "gone");
    world.run_until("all agree", World::agreed);

    world.crash(2);
    world.apply(0, Command::RemoveService(id)).unwrap();
    world.run(Duration::from_mins(5));

    // Node 2 returns for a minute and receives only membership messages. This restarts its period of absence.
    world.lost_kinds = (2..20).collect();
    world.start(2);
    world.run(Duration::from_mins(1));
    world.crash(2);
    world.lost_kinds.clear();
    world.run(Duration::from_secs(400));
    assert_eq!(tombstones(&world), [1, 1], "the tombstone is older than the horizon, and the absence is not");

    world.start(2);
    world.run(Duration::from_secs(5));
    assert_eq!(names(&mut world, 2), ["stays"]);
    world.run(Duration::from_mins(2));
    assert_eq!(tombstones(&world), [0, 0, 0]);
}

#[test]
fn long_absence_resurrects_nothing() {
    for compacted in [false, true] {
        let mut world = with_tombstones(0);
        let ids = [create(&mut world, 0, "gone"), create(&mut world, 2, "its-own")];
        world.run_until("all agree", World::agreed);

        // A write that reached no other node before the partition.
        world.loss_permille = 1_000;
        create(&mut world, 2, "unheard");
        world.crash(2);
        world.loss_permille = 0;

        for id in ids {
            world.apply(0, Command::RemoveService(id)).unwrap();
        }
        world.run(Duration::from_secs(2_000));
        assert_eq!(tombstones(&world), [0, 0], "collection does not wait for a node that is away for that long");

        for number in 0..2 {
            if compacted {
                world.compact(number);
            }
            // The record of collected tombstones survives a restart.
            world.crash(number);
            world.start(number);
        }

        world.run(Duration::from_secs(20));
        world.start(2);
        world.run(Duration::from_millis(300));
        for number in 0..2 {
            assert!(names(&mut world, number).iter().all(|name| !["gone", "its-own"].contains(&name.as_str())));
        }
        world.run_until("all agree", World::agreed);
        for number in 0..3 {
            assert_eq!(names(&mut world, number), ["stays", "unheard"]);
        }

        // A restart of node 2 does not resurrect the services either.
        world.crash(2);
        world.start(2);
        assert_eq!(names(&mut world, 2), ["stays", "unheard"]);
        world.run(Duration::from_secs(30));
        assert!(world.agreed());
    }
}

/// A node that has collected a tombstone can receive the removed value again. It must then accept the tombstone again.
/// Otherwise the value lives until the other nodes collect the tombstone: up to a sixteenth of the horizon, or hours.
#[test]
fn tombstone_of_an_unseen_service_outlasts_the_horizon() {
    let mut world = with_tombstones(0);
    world.crash(1);
    let id = create(&mut world, 2, "gone");
    world.run(Duration::from_secs(5));
    world.crash(2);

    // Node 1 gets the tombstone, but not the service: only pushes reach it before node 0 dies.
    world.lost_kinds = (2..20).filter(|kind| *kind != 5).collect();
    world.start(1);
    world.run(Duration::from_secs(10));
    world.apply(0, Command::RemoveService(id)).unwrap();
    world.run(Duration::from_millis(100));
    world.crash(0);
    world.lost_kinds.clear();
    assert_eq!(tombstones(&world), [1]);

    world.run(Duration::from_secs(2_000));
    assert_eq!(tombstones(&world), [1], "the removed write can still arrive");

    world.start(2);
    world.run(Duration::from_secs(10));
    assert_eq!(names(&mut world, 1), ["stays"], "the stale node has brought the service back");

    world.start(0);
    world.run(Duration::from_secs(10));
    for number in 0..3 {
        assert_eq!(names(&mut world, number), ["stays"], "node {number}");
    }
}

#[test]
fn collected_entries_leave_the_snapshot() {
    let mut world = with_tombstones(0);
    // A new node has one more record until it has received its share of the tasks.
    world.run(Duration::from_mins(1));
    let before = world.core(0).snapshot().len();
    for round in 0..40 {
        let id = create(&mut world, round % 3, &format!("s{round}"));
        world.run(Duration::from_secs(1));
        world.apply(round % 3, Command::RemoveService(id)).unwrap();
    }
    world.run_until("all agree", World::agreed);
    assert!(world.core(0).snapshot().len() >= before + 40);

    world.run(Duration::from_mins(15));
    // One extra record lists the collected tombstones.
    assert!(
        world.core(0).snapshot().len() <= before + 2,
        "{} records, {before} before",
        world.core(0).snapshot().len()
    );
}

#[test]
fn only_managers_may_report_removals() {
    let mut world = with_tombstones(0);
    let entry = world.core(1).intent().entries().find(|entry| entry.key.kind == 1).unwrap();

    let stranger = NodeId([99; 32]);
    let gone = shoal_cluster::gossip::message::Gone { writes: vec![(entry.key.clone(), entry.version.dot)] };
    world.input(1, Input::Received { from: stranger, message: Message::Gone(gone).encode() });
    assert_eq!(names(&mut world, 1), ["stays"]);
    let reason = "only a manager may report removed entries";
    assert!(world.nodes[1].events.contains(&Event::MessageDropped { from: stranger, reason }));
}

#[test]
fn writes_are_acknowledged_despite_loss() {
    let mut world = World::new(3);
    world.run(Duration::from_secs(10));
    world.loss_permille = 500;
    for round in 0..20 {
        create(&mut world, round % 3, &format!("s{round}"));
        let write = world.core(round % 3).written();
        assert_eq!(world.core(round % 3).copies(write), 0, "no acknowledgement can have arrived yet");
        let took = world.run_until("a copy", |world| world.core(round % 3).copies(write) > 0);
        assert!(took < Duration::from_secs(3), "{took:?}");
    }
}

#[test]
fn single_node_reports_no_copies() {
    let mut world = World::new(1);
    create(&mut world, 0, "web");
    world.run(Duration::from_secs(10));
    assert_eq!((world.core(0).others_up_count(), world.core(0).copies(world.core(0).written())), (0, 0));
}

#[test]
fn peer_count_includes_down_but_not_left() {
    let mut world = World::new(3);
    world.run(Duration::from_secs(10));
    assert_eq!(world.core(0).others_count(), 2);
    world.apply(2, Command::Leave).expect("a member may leave");
    world.crash(1);
    world.run_until("both are gone", |world| world.core(0).others_up_count() == 0);
    assert_eq!(world.core(0).others_count(), 1);
}

#[test]
fn a_copy_survives_the_writer() {
    let mut world = World::new(2);
    world.run(Duration::from_secs(10));
    create(&mut world, 0, "web");
    let write = world.core(0).written();
    world.run_until("a copy", |world| world.core(0).copies(write) > 0);

    world.crash(0);
    world.nodes[0].disk.clear();
    world.crash(1);
    world.start(1);
    assert_eq!(names(&mut world, 1), ["web"], "the write was durable when it was acknowledged");
}

#[test]
fn conflicts_last_until_the_next_write() {
    let mut world = World::new(3);
    world.run(Duration::from_secs(10));
    create(&mut world, 0, "web");
    create(&mut world, 2, "web");
    world.run_until("all agree", World::agreed);

    let conflicts = world.views(0).conflicts.clone();
    assert_eq!(conflicts.len(), 1);
    assert_eq!(conflicts[0].key.name, "web");
    let authors: Vec<NodeId> = conflicts[0].versions.iter().map(|write| write.author).collect();
    assert!(authors.contains(&node_id(0)) && authors.contains(&node_id(2)) && authors.len() == 2);
    let ranks: Vec<_> = conflicts[0].versions.iter().map(|write| (write.stamp, write.dot.actor)).collect();
    assert!(ranks[0] > ranks[1], "the later write wins");
    for number in 1..3 {
        assert_eq!(world.views(number).conflicts, conflicts);
    }

    let service = world.views(1).services[0].clone();
    world.apply(1, Command::UpdateService { id: service.id, version: service.index, spec: spec("web", 2) }).unwrap();
    world.run_until("the conflict is resolved", |world| (0..3).all(|number| world.views(number).conflicts.is_empty()));
}

/// Returns an entry of a kind that this release does not know.
fn from_the_future() -> Entry {
    let dot = Dot::new(Actor { node: NodeId([77; 32]), epoch: 3 }, 1);
    let stamp = shoal_cluster::clock::Stamp { wall_ms: 1_700_000_000_000, logical: 0 };
    let value = Some(vec![0xff, 0, 1, 2]);
    let version = Version { dot, context: Context::default(), stamp, value, proof: AuthorProof::default() };
    Entry { key: Key { kind: 40_000, name: "teleporter".into() }, version }.signed(&HashSigner::Manager)
}

#[test]
fn unknown_kinds_are_kept_and_forwarded() {
    let mut world = World::new(3);
    world.run(Duration::from_secs(10));

    let entry = from_the_future();
    let push = Message::Push(Push { hops: 1, entries: vec![entry.clone()], reports: Vec::new() });
    world.input(0, Input::Received { from: NodeId([77; 32]), message: push.encode() });
    world.run_until("all agree", World::agreed);

    for number in [1, 2] {
        world.crash(number);
        world.start(number);
        assert!(world.core(number).intent().entries().any(|held| held == entry));
    }
    let kept = world.nodes[2].disk.iter().any(|record| Record::decode(record) == Ok(Record::Entry(entry.clone())));
    assert!(kept, "the entry is stored unchanged");
}
