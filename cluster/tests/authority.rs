//! Who may write intent: managers write anything, workers only what concerns themselves, and nobody forges either.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod support;

use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::clock::Stamp;
use shoal_cluster::crdt::{Context, Dot, Version};
use shoal_cluster::gossip::message::{Buckets, Gone, Message, Push, Ranges, Repair, Span};
use shoal_cluster::intent::Entry;
use shoal_cluster::intent::key::Key;
use shoal_cluster::intent::model::service::container::{Mount, VolumeName};
use shoal_cluster::intent::range::Range;
use shoal_cluster::membership::MembershipMessage;
use shoal_cluster::membership::member::Role;
use shoal_cluster::membership::message::{Body, Update};
use shoal_cluster::name::Name;
use shoal_cluster::signer::{AuthorProof, HashSigner};
use shoal_cluster::wire::extension::FORMAT;
use shoal_cluster::{Command, CommandError, Config, Event, Input, wire};
use support::{World, node_id, spec};

/// The nodes of these worlds from number 2 on are workers.
fn with_workers(config: &mut Config) {
    let number: usize = config.meta.name.as_str().trim_start_matches("node-").parse().unwrap();
    if number >= 2 {
        config.meta.role = Role::Worker;
        config.signer = Arc::new(HashSigner::Worker(node_id(number)));
    }
}

fn world(count: usize) -> World {
    let mut world = World::tuned(count, with_workers);
    world.run_until("all know each other", |world| {
        (0..count).all(|number| world.core(number).membership().others_up().len() == count - 1)
    });
    world
}

fn names(world: &mut World, number: usize) -> Vec<String> {
    world.services(number).into_iter().map(|(name, ..)| name).collect()
}

fn send(world: &mut World, from: usize, to: usize, message: &Message) {
    world.input(to, Input::Received { from: node_id(from), message: message.encode() });
}

/// What a worker would write to remove a service, seen by all as its next write.
fn forged_removal(world: &World, worker: usize) -> Entry {
    let key = Key::service(&Name::new("web").unwrap());
    let held = &world.core(worker).intent().versions(&key)[0];
    let context: Context = [(held.dot.actor, held.dot.counter)].into_iter().collect();
    let stamp = Stamp { wall_ms: held.stamp.wall_ms + 1, logical: 0 };
    let version = Version {
        dot: world.core(worker).intent().next_dot(),
        context,
        stamp,
        value: None,
        proof: AuthorProof::default(),
    };
    Entry { key, version }
}

#[test]
fn a_worker_runs_tasks_and_refuses_commands() {
    let mut world = world(4);
    world.apply(0, Command::CreateService(spec("web", 8))).unwrap();
    world.run_until("workers run tasks", |world| (2..4).all(|number| !world.nodes[number].containers.is_empty()));
    let refused = world.apply(2, Command::CreateService(spec("other", 1)));
    assert_eq!(refused, Err(CommandError::NotManager));
    world.crash(2);
    world.start(2);
    world.run_until("a worker that comes back knows all", |world| names(world, 2) == ["web"]);
}

#[test]
fn whatever_way_a_worker_sends_a_forged_write_nobody_takes_it() {
    let mut world = world(4);
    world.apply(0, Command::CreateService(spec("web", 2))).unwrap();
    world.run_until("all have it", |world| (0..4).all(|number| names(world, number) == ["web"]));
    let plain = forged_removal(&world, 2);
    let own = plain.clone().signed(&HashSigner::Worker(node_id(2)));
    let mut passed_off = own.clone();
    if let AuthorProof::Author(signature) = own.version.proof {
        passed_off.version.proof = AuthorProof::Managers(signature);
    }
    let mut altered = world.core(2).intent().entries().find(|entry| entry.key == plain.key).unwrap();
    altered.version.value = None;
    altered.version.dot = plain.version.dot;
    for entry in [plain, own, passed_off, altered] {
        let Dot { actor, counter } = entry.version.dot;
        let entries = vec![entry];
        let range = Range { actor, after: counter - 1, upto: counter, entries: entries.clone(), collected: 0 };
        let ranges = Ranges {
            span: Span::ALL,
            buckets: Buckets::default(),
            intent: vec![range],
            reports: Vec::new(),
            more: false,
        };
        for message in [
            Message::Push(Push { hops: 3, entries: entries.clone(), reports: Vec::new() }),
            Message::Ranges(ranges),
            Message::Repair(Repair { entries, next: None }),
        ] {
            for to in [0, 1, 3] {
                let reason = "an entry is by somebody who may not write it";
                let refused = |world: &World| {
                    let events = world.nodes[to].events.iter();
                    events.filter(|event| **event == Event::MessageDropped { from: node_id(2), reason }).count()
                };
                let before = refused(&world);
                send(&mut world, 2, to, &message);
                assert_eq!(refused(&world), before + 1, "{message:?}");
            }
        }
    }
    world.run(Duration::from_secs(10));
    assert!((0..4).all(|number| names(&mut world, number) == ["web"]));
}

#[test]
fn a_worker_overwrites_nothing_but_its_own_claims() {
    let mut world = world(4);
    world.run_until("all have blocks", |world| world.core(0).intent().blocks().count() == 4);
    let (number, holder) = world.core(2).intent().blocks().find(|(_, node)| *node == node_id(0)).unwrap();
    let key = Key::block(number);
    let held = world.core(2).intent().versions(&key)[0].clone();
    let dot = world.core(2).intent().next_dot();
    let version = |context| Version {
        dot,
        context,
        stamp: Stamp { wall_ms: held.stamp.wall_ms + 1, logical: 0 },
        value: Some(wire::encode(&node_id(2))),
        proof: AuthorProof::default(),
    };
    let seen = [(held.dot.actor, held.dot.counter)].into_iter().collect();
    for context in [seen, Context::default()] {
        let entry = Entry { key: key.clone(), version: version(context) }.signed(&HashSigner::Worker(node_id(2)));
        let push = Message::Push(Push { hops: 3, entries: vec![entry], reports: Vec::new() });
        world.input(0, Input::Received { from: node_id(2), message: push.encode() });
        assert!(world.core(0).intent().blocks().any(|block| block == (number, holder)));
    }
}

/// Lets a worker claim a volume, and say that it has none of that name, later than all others.
fn claim_late(world: &mut World, worker: usize, volume: &VolumeName) {
    let key = Key::volume(volume);
    let (next, held) = (world.core(worker).intent().next_dot(), world.core(worker).intent().versions(&key)[0].stamp);
    let stamp = held.next(held.wall_ms + 1_000);
    for (after, value) in [Some(wire::encode(&node_id(worker))), None].into_iter().enumerate() {
        let dot = Dot::new(next.actor, next.counter + after as u64);
        let version = Version { dot, context: Context::default(), stamp, value, proof: AuthorProof::default() };
        let entry = Entry { key: key.clone(), version }.signed(&HashSigner::Worker(node_id(worker)));
        let push = Message::Push(Push { hops: 3, entries: vec![entry], reports: Vec::new() });
        (0..world.nodes.len()).filter(|to| *to != worker).for_each(|to| send(world, worker, to, &push));
    }
}

/// The same, all of today's release.
fn newest_with_workers(config: &mut Config) {
    with_workers(config);
    config.meta.wire_version = FORMAT;
}

#[test]
fn a_manager_says_where_a_volume_lives_whichever_worker_claims_it() {
    let mut world = World::tuned(5, newest_with_workers);
    world.run_until("all agree", |world| world.agreed() && world.views(0).upgrade.in_force == FORMAT);
    let data = VolumeName::new("data").unwrap();
    world.apply(3, Command::ClaimVolume(data.clone())).unwrap();
    let mut spec = spec("db", 1);
    spec.task.container.mounts = vec![Mount::volume(data.clone())];
    world.apply(0, Command::CreateService(spec)).unwrap();
    let runs = |world: &World, at: usize| {
        (0..5).all(|number| world.nodes[number].containers.len() == usize::from(number == at))
    };
    world.run_until("the first claim draws the service", |world| runs(world, 3));
    let place = |at: usize| Command::PlaceVolume { name: data.clone(), node: node_id(at) };
    assert_eq!(world.apply(3, place(3)), Err(CommandError::NotManager));
    assert_eq!(world.apply(1, place(9)), Err(CommandError::NoSuchNode(node_id(9))));
    world.apply(1, place(2)).unwrap();
    world.run_until("it runs where the manager says", |world| runs(world, 2));

    claim_late(&mut world, 4, &data);
    world.run(Duration::from_secs(10));
    assert!(runs(&world, 2));
    assert!((0..4).all(|number| world.views(number).volumes.get(&data) == Some(&node_id(2))));

    // The node that has it may give it up, like one that made it.
    let id = world.views(0).services[0].id;
    world.apply(0, Command::RemoveService(id)).unwrap();
    world.run_until("the service is gone", |world| runs(world, 9));
    world.apply(2, Command::ReleaseVolume(data.clone())).unwrap();
    world.run_until("the other claim counts", |world| world.views(0).volumes.get(&data) != Some(&node_id(2)));
}

#[test]
fn no_worker_takes_the_volume_of_another() {
    let mut world = World::tuned(5, newest_with_workers);
    world.run_until("all agree", |world| world.agreed() && world.views(0).upgrade.in_force == FORMAT);
    let (data, key) = (VolumeName::new("data").unwrap(), Key::volume(&VolumeName::new("data").unwrap()));
    world.apply(3, Command::ClaimVolume(data.clone())).unwrap();
    world.run(Duration::from_secs(1));
    claim_late(&mut world, 4, &data);
    world.run(Duration::from_secs(5));
    assert!((0..4).all(|number| world.views(number).volumes.get(&data) == Some(&node_id(3))));
    assert_eq!(world.views(0).conflicts.len(), 1, "operators see it");

    world.apply(3, Command::ReleaseVolume(data.clone())).unwrap();
    world.run_until("the other claim counts", |world| world.views(0).volumes.get(&data) == Some(&node_id(4)));
    world.apply(0, Command::ReleaseVolume(data)).unwrap();
    let is_gone = |world: &World, at: usize| world.core(at).intent().versions(&key).iter().all(|of| of.value.is_none());
    world.run_until("nothing is left of it", |world| (0..4).all(|number| is_gone(world, number)));
}

#[test]
fn nobody_is_a_manager_who_does_not_show_it() {
    let mut world = world(4);
    let mut member = world.core(2).membership().own().clone();
    member.incarnation += 1;
    Arc::make_mut(&mut member.meta).role = Role::Manager;
    let theirs = world.core(1).membership().own().meta.proof;
    for proof in [None, theirs, Some([7; 64].into())] {
        Arc::make_mut(&mut member.meta).proof = proof;
        let updates = vec![Update { member: member.clone(), accuser: member.id }];
        send(&mut world, 2, 0, &Message::Membership(MembershipMessage { body: Body::Gossip, updates }));
        assert_eq!(world.core(0).membership().members()[&member.id].meta.role, Role::Worker);
    }
}

#[test]
fn what_a_worker_leaves_out_or_calls_forgotten_is_not_lost() {
    let mut world = world(4);
    world.crash(3);
    world.apply(0, Command::CreateService(spec("web", 1))).unwrap();
    world.run(Duration::from_secs(1));
    let entry = world.core(1).intent().entries().find(|entry| entry.key.name == "web").unwrap();
    let Dot { actor, counter } = entry.version.dot;
    world.start(3);
    // Before it has it from anybody else.
    let after = world.core(3).intent().vector().counter(&actor);
    assert!(after < counter);
    let range = Range { actor, after, upto: counter, entries: Vec::new(), collected: counter };
    let ranges =
        Ranges { span: Span::ALL, buckets: Buckets::default(), intent: vec![range], reports: Vec::new(), more: false };
    send(&mut world, 2, 3, &Message::Ranges(ranges));
    assert!(!world.core(3).intent().vector().knows(&entry.version.dot));
    send(&mut world, 2, 0, &Message::Gone(Gone { writes: vec![(entry.key.clone(), entry.version.dot)] }));
    world.run_until("it has come all the same", |world| names(world, 3) == ["web"]);
    assert_eq!(names(&mut world, 0), ["web"]);
}

#[test]
fn a_write_that_only_workers_hold_reaches_the_managers() {
    let mut world = world(5);
    world.apply(1, Command::CreateService(spec("web", 1))).unwrap();
    world.run_until("all have it", |world| (0..5).all(|number| names(world, number) == ["web"]));
    // All managers lose their disks at once; their keys are on another.
    for manager in 0..2 {
        world.crash(manager);
        world.nodes[manager].disk.clear();
    }
    (0..2).for_each(|manager| world.start(manager));
    world.run_until("the managers have it again", |world| (0..2).all(|number| names(world, number) == ["web"]));
}
