//! Tests write permissions for intent. Managers may write any entry, workers only entries about themselves, and forged
//! entries are rejected.

use std::sync::Arc;
use std::time::Duration;

use crate::support::{World, node_id, spec};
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
use shoal_cluster::{Command, CommandError, Config, Event, Input, wire};

/// Makes node 2 and all later nodes workers.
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

/// Builds the unsigned entry that would remove the service `web` as the worker's next write.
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
fn worker_runs_tasks_and_rejects_commands() {
    let mut world = world(4);
    world.apply(0, Command::CreateService(spec("web", 8))).unwrap();
    world.run_until("workers run tasks", |world| (2..4).all(|number| !world.nodes[number].containers.is_empty()));

    let refused = world.apply(2, Command::CreateService(spec("other", 1)));
    assert_eq!(refused, Err(CommandError::NotManager));

    world.crash(2);
    world.start(2);
    world.run_until("the restarted worker has the service", |world| names(world, 2) == ["web"]);
}

#[test]
fn forged_writes_are_rejected_in_any_message() {
    send_forged_writes(false);
    send_forged_writes(true);
}

fn send_forged_writes(from_earlier_run: bool) {
    let mut world = world(4);
    world.apply(0, Command::CreateService(spec("web", 2))).unwrap();
    world.run_until("all have it", |world| (0..4).all(|number| names(world, number) == ["web"]));

    let mut plain = forged_removal(&world, 2);
    plain.version.dot.actor.epoch -= u64::from(from_earlier_run);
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
                let reason = "an entry's author may not write it";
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
fn worker_overwrites_only_its_own_claims() {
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

/// Sends a worker's claim and release of a volume to all other nodes, stamped later than the current claim.
fn claim_late(world: &mut World, worker: usize, volume: &VolumeName) {
    let key = Key::volume(volume);
    let next = world.core(worker).intent().next_dot();
    let held = world.core(worker).intent().versions(&key)[0].stamp;
    let stamp = held.next(held.wall_ms + 1_000);

    for (after, value) in [Some(wire::encode(&node_id(worker))), None].into_iter().enumerate() {
        let dot = Dot::new(next.actor, next.counter + after as u64);
        let version = Version { dot, context: Context::default(), stamp, value, proof: AuthorProof::default() };
        let entry = Entry { key: key.clone(), version }.signed(&HashSigner::Worker(node_id(worker)));
        let push = Message::Push(Push { hops: 3, entries: vec![entry], reports: Vec::new() });
        for to in (0..world.nodes.len()).filter(|to| *to != worker) {
            send(world, worker, to, &push);
        }
    }
}

#[test]
fn manager_placement_overrides_volume_claims() {
    let mut world = World::tuned(5, with_workers);
    world.run_until("all agree", World::agreed);
    let data = VolumeName::new("data").unwrap();
    world.apply(3, Command::ClaimVolume(data.clone())).unwrap();

    let mut spec = spec("db", 1);
    spec.task.container.mounts = vec![Mount::volume(data.clone())];
    world.apply(0, Command::CreateService(spec)).unwrap();
    let runs = |world: &World, at: usize| {
        (0..5).all(|number| world.nodes[number].containers.len() == usize::from(number == at))
    };
    world.run_until("the service runs on the node with the first claim", |world| runs(world, 3));

    let place = |at: usize| Command::PlaceVolume { name: data.clone(), node: node_id(at) };
    assert_eq!(world.apply(3, place(3)), Err(CommandError::NotManager));
    assert_eq!(world.apply(1, place(9)), Err(CommandError::NoSuchNode(node_id(9))));
    world.apply(1, place(2)).unwrap();
    world.run_until("the service runs on the node that the manager chose", |world| runs(world, 2));

    claim_late(&mut world, 4, &data);
    world.run(Duration::from_secs(10));
    assert!(runs(&world, 2));
    assert!((0..4).all(|number| world.views(number).volumes.get(&data) == Some(&node_id(2))));

    // The chosen node may release the volume, as if it had created the volume itself.
    let id = world.views(0).services[0].id;
    world.apply(0, Command::RemoveService(id)).unwrap();
    world.run_until("the service is gone", |world| runs(world, 9));
    world.apply(2, Command::ReleaseVolume(data.clone())).unwrap();
    world.run_until("the other claim applies", |world| world.views(0).volumes.get(&data) != Some(&node_id(2)));
}

#[test]
fn worker_cannot_steal_a_volume() {
    let mut world = World::tuned(5, with_workers);
    world.run_until("all agree", World::agreed);
    let data = VolumeName::new("data").unwrap();
    let key = Key::volume(&data);
    world.apply(3, Command::ClaimVolume(data.clone())).unwrap();
    world.run(Duration::from_secs(1));

    claim_late(&mut world, 4, &data);
    world.run(Duration::from_secs(5));
    assert!((0..4).all(|number| world.views(number).volumes.get(&data) == Some(&node_id(3))));
    assert_eq!(world.views(0).conflicts.len(), 1, "operators see the conflict");

    world.apply(3, Command::ReleaseVolume(data.clone())).unwrap();
    world.run_until("the other claim applies", |world| world.views(0).volumes.get(&data) == Some(&node_id(4)));

    world.apply(0, Command::ReleaseVolume(data)).unwrap();
    let is_gone = |world: &World, at: usize| world.core(at).intent().versions(&key).iter().all(|of| of.value.is_none());
    world.run_until("all claims are removed", |world| (0..4).all(|number| is_gone(world, number)));
}

#[test]
fn manager_role_needs_a_valid_proof() {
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
fn worker_cannot_suppress_a_write() {
    let mut world = world(4);
    world.crash(3);
    world.apply(0, Command::CreateService(spec("web", 1))).unwrap();
    world.run(Duration::from_secs(1));
    let entry = world.core(1).intent().entries().find(|entry| entry.key.name == "web").unwrap();
    let Dot { actor, counter } = entry.version.dot;

    world.start(3);
    // The worker's range arrives before node 3 has received the write from any other node.
    let after = world.core(3).intent().vector().counter(&actor);
    assert!(after < counter);

    let range = Range { actor, after, upto: counter, entries: Vec::new(), collected: counter };
    let ranges =
        Ranges { span: Span::ALL, buckets: Buckets::default(), intent: vec![range], reports: Vec::new(), more: false };
    send(&mut world, 2, 3, &Message::Ranges(ranges));
    assert!(!world.core(3).intent().vector().knows(&entry.version.dot));

    send(&mut world, 2, 0, &Message::Gone(Gone { writes: vec![(entry.key.clone(), entry.version.dot)] }));
    world.run_until("node 3 has received the write anyway", |world| names(world, 3) == ["web"]);
    assert_eq!(names(&mut world, 0), ["web"]);
}

#[test]
fn managers_recover_writes_from_workers() {
    let mut world = world(5);
    world.apply(1, Command::CreateService(spec("web", 1))).unwrap();
    world.run_until("all have it", |world| (0..5).all(|number| names(world, number) == ["web"]));

    // All managers lose their stores at once. Their keys are on another disk and survive.
    for manager in 0..2 {
        world.crash(manager);
        world.nodes[manager].disk.clear();
    }
    for manager in 0..2 {
        world.start(manager);
    }
    world.run_until("the managers have it again", |world| (0..2).all(|number| names(world, number) == ["web"]));
}
