//! Tests eager and lazy push. A node requests a change that eager push has lost from any member that has the change.

use std::time::Duration;

use crate::support::{World, node_id, spec};
use shoal_cluster::clock::Stamp;
use shoal_cluster::crdt::{Actor, Context, Dot, Version};
use shoal_cluster::gossip::digest::{DIGESTS_MAX, Digest, NodePrefix, Request};
use shoal_cluster::gossip::message::{Message, Push};
use shoal_cluster::intent::Entry;
use shoal_cluster::intent::key::Key;
use shoal_cluster::intent::model::service::PARTITION_LABEL;
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::limits::MESSAGE_BYTES_MAX;
use shoal_cluster::reports::Head;
use shoal_cluster::signer::{AuthorProof, HashSigner};
use shoal_cluster::{Command, Config, Input, NodeId, wire};

const SUMMARY: u16 = 2;
const PUSH: u16 = 5;
const I_HAVE: u16 = 11;

/// Disables anti-entropy rounds after the first round.
fn no_rounds(config: &mut Config) {
    config.sync_interval = Duration::from_hours(1);
}

fn met(count: usize, tune: fn(&mut Config)) -> World {
    let mut world = World::tuned(count, tune);
    world.run(Duration::from_secs(20));
    world
}

fn all_have(world: &mut World, name: &str) -> bool {
    (0..world.nodes.len()).all(|number| world.services(number).iter().any(|(held, ..)| held == name))
}

/// Returns the requests that `from` sent to `to`, skipping the first `since` messages of the world.
fn requests(world: &World, since: usize, from: usize, to: usize) -> Vec<Request> {
    let sent = world.messages[since..].iter().zip(&world.routes[since..]);
    let between = sent.filter(|(_, route)| **route == (node_id(from), node_id(to)));
    let requests = between.filter_map(|(message, _)| match Message::decode(message) {
        Ok(Some(Message::IWant(requests))) => Some(requests),
        _ => None,
    });
    requests.flatten().collect()
}

fn stranger_writes() -> Entry {
    let dot = Dot::new(Actor { node: NodeId([99; 32]), epoch: 3 }, 1);
    let stamp = Stamp { wall_ms: 1_700_000_000_000, logical: 0 };
    let version = Version { dot, context: Context::default(), stamp, value: None, proof: AuthorProof::default() };
    Entry { key: Key { kind: 40_000, name: "of-the-stranger".into() }, version }.signed(&HashSigner::Manager)
}

fn knows_stranger(world: &World, number: usize) -> bool {
    world.core(number).intent().vector().knows(&stranger_writes().version.dot)
}

fn send_digest_of_stranger(world: &mut World, from: usize, to: usize) {
    let digest = Digest::Writes { of: NodePrefix([99; 8]), epoch: 3, upto: 1, beyond: 0 };
    world.input(to, Input::Received { from: node_id(from), message: Message::IHave(vec![digest]).encode() });
}

#[test]
fn lazy_push_recovers_lost_changes() {
    for count in [12, 20] {
        let mut world = met(count, no_rounds);
        world.lost_kinds.insert(PUSH);
        world.apply(0, Command::CreateService(spec("web", 3))).unwrap();
        let took = world.run_until("all have it", |world| all_have(world, "web"));
        assert!(took < Duration::from_secs(1), "{count}: {took:?}");

        world.run_until("all have all reports", |world| {
            let head = |world: &World, number: usize, of: usize| world.core(number).reports().head(&node_id(of));
            let nodes = 0..world.nodes.len();
            nodes.clone().all(|of| nodes.clone().all(|number| head(world, number, of) == head(world, of, of)))
        });

        let write = world.core(0).written();
        assert!(world.core(0).copies(write) > 0, "a member that got a write from its author has it on disk");
    }
}

#[test]
fn few_duplicates_without_loss() {
    let mut world = met(20, no_rounds);
    let since = world.messages.len();
    for round in 0..20 {
        world.apply(round, Command::CreateService(spec(&format!("s{round}"), 1))).unwrap();
        world.run(Duration::from_secs(1));
        assert!(all_have(&mut world, &format!("s{round}")));
    }

    let of_intent = |message: &Vec<u8>| match Message::decode(message) {
        Ok(Some(Message::Push(push))) => push.entries.iter().filter(|entry| entry.key.kind == 1).count(),
        Ok(Some(Message::Delta(delta))) => {
            delta.intent.iter().flat_map(|range| &range.entries).filter(|entry| entry.key.kind == 1).count()
        }
        _ => 0,
    };
    let copies: usize = world.messages[since..].iter().map(of_intent).sum();
    assert!((19 * 20..23 * 20).contains(&copies), "19 others were sent each of 20 services, {copies} copies in all");
}

/// Each task of a fenced service waits until the report of every other member is confirmed.
#[test]
fn confirming_reports_needs_no_anti_entropy() {
    let mut world = met(12, no_rounds);
    let since = world.messages.len();
    let mut fenced = spec("web", 12);
    fenced.labels.insert(PARTITION_LABEL.to_owned(), "fenced".to_owned());
    world.apply(0, Command::CreateService(fenced)).unwrap();

    let runs = |world: &World| world.core(0).reports().running().map(|(_, tasks)| tasks.len()).sum::<usize>();
    world.run_until("all run", |world| runs(world) == 12);

    let kinds =
        world.messages[since..].iter().map(|message| wire::open_envelope(message, MESSAGE_BYTES_MAX).unwrap().kind);
    assert_eq!(kinds.filter(|kind| *kind == SUMMARY).count(), 0);
}

#[test]
fn unanswered_request_goes_to_another_peer() {
    let mut world = met(3, no_rounds);
    world.lost_kinds = [PUSH, I_HAVE].into();
    let push = Push { hops: 0, entries: vec![stranger_writes()], reports: Vec::new() };
    world.input(2, Input::Received { from: NodeId([99; 32]), message: Message::Push(push).encode() });

    let since = world.messages.len();
    // Node 1 announces a write that it does not have.
    send_digest_of_stranger(&mut world, 1, 0);
    send_digest_of_stranger(&mut world, 2, 0);
    assert_eq!((requests(&world, since, 0, 1).len(), requests(&world, since, 0, 2).len()), (1, 0), "one at a time");

    world.run(Duration::from_millis(400));
    assert!(!knows_stranger(&world, 0));
    world.run(Duration::from_millis(200));
    assert!(knows_stranger(&world, 0) && !knows_stranger(&world, 1));
    assert_eq!((requests(&world, since, 0, 1).len(), requests(&world, since, 0, 2).len()), (1, 1));

    world.run(Duration::from_secs(10));
    assert_eq!(requests(&world, since, 0, 2).len(), 1, "a received write is not requested again");
}

#[test]
fn requests_to_a_down_peer_stop() {
    let mut world = met(3, no_rounds);
    world.lost_kinds = [PUSH, I_HAVE].into();
    let since = world.messages.len();
    send_digest_of_stranger(&mut world, 1, 0);
    world.crash(1);
    world.run(Duration::from_secs(10));
    assert_eq!(requests(&world, since, 0, 1).len(), 2, "one retry is sent before the peer is marked down");
}

#[test]
fn bogus_digests_cause_limited_requests() {
    let mut world = met(3, no_rounds);
    let since = world.messages.len();
    for round in 0..50_u64 {
        let digest = |number: u64| {
            let of = NodePrefix((round << 32 | number).to_be_bytes());
            if number.is_multiple_of(2) {
                Digest::Report { of, head: Head { epoch: u64::MAX, edition: u32::MAX, seq: u64::MAX } }
            } else {
                Digest::Writes { of, epoch: number, upto: u64::MAX, beyond: u64::MAX }
            }
        };
        let message = Message::IHave((0..4_000).map(digest).collect()).encode();
        world.input(0, Input::Received { from: node_id(1), message });
    }

    assert_eq!(requests(&world, since, 0, 1).len(), DIGESTS_MAX);

    // Digests from other members are still handled.
    world.apply(2, Command::CreateService(spec("web", 1))).unwrap();
    let took = world.run_until("all have it", |world| all_have(world, "web"));
    assert!(took < Duration::from_secs(1), "{took:?}");

    world.run(Duration::from_secs(10));
    assert!(requests(&world, since, 0, 1).len() <= 4 * DIGESTS_MAX, "retries are limited");
}

#[test]
fn digests_from_strangers_are_ignored() {
    let mut world = met(2, no_rounds);
    let since = world.messages.len();
    let digest = Digest::Writes { of: NodePrefix([99; 8]), epoch: 3, upto: 1, beyond: 0 };
    let from = NodeId([98; 32]);
    world.input(0, Input::Received { from, message: Message::IHave(vec![digest]).encode() });
    assert!(world.routes[since..].iter().all(|(_, to)| *to != from));
}

/// Returns a service whose monitor period outlasts the test, so that its creation is its only write.
fn without_verdict(name: &str, replicas: u32) -> ServiceSpec {
    let mut spec = spec(name, replicas);
    spec.update.monitor_ms = 3_600_000;
    spec
}

#[test]
fn changes_spread_despite_20_percent_loss() {
    let mut world = met(20, |_| {});
    world.loss_permille = 200;
    let mut late = 0;
    for round in 0..20 {
        world.apply(round, Command::CreateService(without_verdict(&format!("s{round}"), 1))).unwrap();
        let took = world.run_until("all have it", |world| all_have(world, &format!("s{round}")));
        // A change that all pushes lose waits for anti-entropy. A round runs about every two seconds, and its messages
        // can be lost too.
        assert!(took < Duration::from_secs(10), "{round}: {took:?}");
        late += u32::from(took >= Duration::from_secs(5));
    }

    assert!(late <= 1, "{late} of 20 took five seconds or more");
}

/// With 20 nodes, anti-entropy alone needs a minute to compare every pair of nodes.
#[test]
fn compare_refreshes_the_agreement_view() {
    let mut world = met(20, |_| {});
    world.apply(3, Command::CreateService(without_verdict("web", 3))).unwrap();
    world.run(Duration::from_secs(5));

    let agreed = |world: &mut World, number| {
        let agreement = world.views(number).agreement.clone();
        let same =
            agreement.peers.values().filter(|peer| (peer.intent, peer.plan) == (agreement.intent, agreement.plan));
        same.count()
    };

    let before = agreed(&mut world, 0);
    world.apply(0, Command::Compare { most: 3 }).unwrap();
    world.run(Duration::from_millis(100));
    assert!((before + 3..19).contains(&agreed(&mut world, 0)), "the other peers' hashes predate the service");

    world.apply(0, Command::Compare { most: 19 }).unwrap();
    world.run(Duration::from_millis(100));
    assert_eq!(agreed(&mut world, 0), 19);
}

/// Sends one write or report item per message.
fn small_batches(config: &mut Config) {
    no_rounds(config);
    config.batch_bytes = 1;
}

/// Announces all writes of the first node to the second node.
fn announce_writes(world: &mut World) {
    let intent = world.core(0).intent();
    let actor = intent.actor();
    let upto = intent.vector().counter(&actor);
    let digest = Digest::Writes { of: NodePrefix::of(&actor.node), epoch: actor.epoch, upto, beyond: 0 };
    world.input(1, Input::Received { from: node_id(0), message: Message::IHave(vec![digest]).encode() });
}

#[test]
fn truncated_delta_is_continued() {
    let mut world = met(2, small_batches);
    world.lost_kinds.insert(PUSH);
    for number in 0..20 {
        world.apply(0, Command::CreateService(spec(&format!("web{number}"), 0))).unwrap();
    }

    announce_writes(&mut world);
    world.run(Duration::from_millis(90));

    assert_eq!(world.services(1).len(), 20);
}

#[test]
fn catching_up_continues_after_a_delta() {
    for delay_ms in 0..20 {
        let mut world = met(2, small_batches);
        world.crash(1);
        for number in 0..20 {
            world.apply(0, Command::CreateService(spec(&format!("web{number}"), 1))).unwrap();
        }
        world.run(Duration::from_secs(30));

        // An announcement makes the node request the writes that anti-entropy is already transferring.
        world.start(1);
        world.run(Duration::from_millis(delay_ms));
        announce_writes(&mut world);
        world.run(Duration::from_secs(1));

        let head = |number| world.core(number).reports().head(&node_id(0));
        assert_eq!(head(1), head(0), "announced after {delay_ms} ms");
        assert_eq!(world.services(1).len(), 20, "announced after {delay_ms} ms");
    }
}
