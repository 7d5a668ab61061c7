//! Tests that bytes from broken or hostile peers cause no panic and that invalid data is rejected.

use std::assert_matches;
use std::collections::BTreeSet;
use std::time::Duration;

use crate::support::{World, node_id, spec};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use shoal_cluster::clock::Stamp;
use shoal_cluster::crdt::{Actor, Context, Dot, Version};
use shoal_cluster::gossip::message::{Message, Push};
use shoal_cluster::id::RolloutId;
use shoal_cluster::intent::Entry;
use shoal_cluster::intent::key::{Key, Kind};
use shoal_cluster::intent::model::certificates::zones::TxtRecord;
use shoal_cluster::intent::model::deployment::Undo;
use shoal_cluster::intent::model::job::Completions;
use shoal_cluster::intent::model::monitoring::SentAlert;
use shoal_cluster::intent::model::object::{ObjectName, Part};
use shoal_cluster::intent::model::table::Row;
use shoal_cluster::limits::{MESSAGE_BYTES_MAX, RECORD_BYTES_MAX};
use shoal_cluster::name::Name;
use shoal_cluster::record::Record;
use shoal_cluster::signer::{AuthorProof, HashSigner};
use shoal_cluster::wire;
use shoal_cluster::{Command, Event, Input, NodeId, ServiceId};

/// Returns the messages that a small cluster really exchanges.
fn corpus() -> Vec<Vec<u8>> {
    let mut world = World::new(3);
    world.run(Duration::from_secs(5));
    for name in ["a", "b", "c"] {
        world.apply(1, Command::CreateService(spec(name, 2))).unwrap();
    }

    world.crash(2);
    world.apply(1, Command::CreateService(spec("d", 2))).unwrap();
    world.run(Duration::from_secs(20));
    world.start(2);
    world.run(Duration::from_secs(5));
    world.messages
}

/// Returns the golden vectors, which cover every kind of message, record and value.
fn golden() -> Vec<(&'static str, Vec<u8>)> {
    let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap();
    let lines = include_str!("../golden.txt").lines().map(|line| line.split_once(": ").unwrap());
    lines.map(|(name, hex)| (name, hex.as_bytes().chunks(2).map(byte).collect())).collect()
}

fn golden_records() -> Vec<Vec<u8>> {
    golden().into_iter().filter(|(name, _)| name.starts_with("record")).map(|(_, bytes)| bytes).collect()
}

/// Returns a value of every known register kind, each with a matching key.
fn golden_values() -> Vec<(Key, Vec<u8>)> {
    let value = |wanted: &str| golden().into_iter().find(|(name, _)| *name == wanted).unwrap().1;
    let node = NodeId([0x11; 32]);
    let web = Name::new("web").unwrap();
    let part: (Key, Part) = wire::decode(&value("part")).unwrap();
    let volume: (Key, NodeId) = wire::decode(&value("volume claim")).unwrap();
    let completions: (Key, Completions) = wire::decode(&value("completions")).unwrap();
    let (txt_record, _) = wire::extension::decode::<TxtRecord>(&value("value txt record")).unwrap();
    let (undo, _) = wire::extension::decode::<Undo>(&value("value undo")).unwrap();
    let id = shoal_cluster::ObjectId([0x55; 16]);
    let receiver = shoal_cluster::ObjectId([0x44; 16]);
    let object = |kind, name| Key::object(kind, &ObjectName::new(name).unwrap());

    vec![
        (object(Kind::Network, "back"), value("network")),
        (object(Kind::Secret, "key"), value("secret")),
        (object(Kind::Config, "key"), value("secret")),
        (part.0, wire::encode(&part.1)),
        (volume.0, wire::encode(&volume.1)),
        (completions.0, wire::encode(&completions.1)),
        (Key::service(&web), value("service")),
        (Key::node(&node), value("node intent")),
        (Key::verdict(&ServiceId([0x22; 16]), RolloutId(7)), value("verdict")),
        (Key::block(7), value("block claim")),
        (Key::service(&web), value("service of format 2")),
        (Key::service(&web), value("service of format 3")),
        (Key::format_raised(), value("format")),
        (Key::service(&web), value("service of format 4")),
        (object(Kind::Network, "back"), value("network of format 4")),
        (Key::settings(), value("settings")),
        (Key { kind: Kind::Share.number(), name: "films".to_owned() }, value("share")),
        (Key { kind: Kind::Share.number(), name: "media".to_owned() }, value("value plugin volume")),
        (Key::service(&web), value("value service of format 5")),
        (Key::service(&web), value("value service with a volume template")),
        (Key::service(&web), value("value service with runtime options")),
        (object(Kind::Config, "key"), value("value template")),
        (Key::service(&web), value("value service with a port range")),
        (Key::of(Kind::RoleLog, id), value("value revocation")),
        (Key::of(Kind::Trust, "root"), value("value root")),
        (Key::of(Kind::Trust, "token.manager"), value("value token")),
        (Key::of(Kind::Certificate, node), value("value certificate")),
        (Key::of(Kind::Shown, node), value("value shown")),
        (Key::handed(&id, &node), value("value ring")),
        (Key::of(Kind::Content, id), value("value content")),
        (shoal_cluster::intent::model::image_tag::key("web:1"), value("value image tag")),
        (Key::service(&web), value("value scheduled job")),
        (Key::runs(&ServiceId([0x22; 16])), value("value runs")),
        (Key::of(Kind::Volume, "data"), value("value volume identity")),
        (Key::of(Kind::VolumeData, "data"), value("value volume identity")),
        (Key::of(Kind::Receiver, "a"), value("value receiver")),
        (Key::of(Kind::Delivery, receiver), value("value delivery")),
        (Key::of(Kind::SentAlert, SentAlert::name_of(&receiver, "a", "b")), value("value sent alert")),
        (Key::of(Kind::Login, receiver), value("value login")),
        (Key::of(Kind::Grant, receiver), value("value access grant")),
        (Key::of(Kind::AcmeSettings, "acme"), value("value acme settings")),
        (Key::of(Kind::AcmeAccount, "acme"), value("value acme account")),
        (Key::of(Kind::AcmeOrder, "8wpusfegimbd1i23wc54lwu5a"), value("value acme order")),
        (Key::of(Kind::HttpsCertificate, "h"), value("value issued certificate")),
        (Key::of(Kind::HttpsCertificate, "secret:10dgnsxljkws1v3zd3tzz4b9t"), value("value own certificate")),
        (Key::of(Kind::CertificateZone, "z"), value("value dns zone")),
        (txt_record.key(), value("value txt record")),
        (Key::of(Kind::InternalRoot, "acme"), value("value internal root")),
        (Key::of(Kind::RemovedObject, receiver), value("value removed network")),
        (Key::of(Kind::SuggestedRenewal, "h"), value("value suggested renewal")),
        (Key::of(Kind::Content, id), value("value original content")),
        (Key::of(Kind::ContentVersion, shoal_cluster::ObjectId([3; 16])), value("value content version")),
        (Key::of(Kind::Undo, undo.name()), value("value undo")),
        (Key::of(Kind::Release, "s.0000000000000003"), value("value release")),
        (Key::of(Kind::BackupTarget, "a"), value("value backup target")),
        (Key::of(Kind::BackupSchedule, "data/a"), value("value backup schedule")),
        (Key::of(Kind::BackupResult, format!("{id}.{node}")), value("value backup result")),
        (Key::verdict(&ServiceId([0x22; 16]), RolloutId(7)), value("value canary rejection")),
    ]
}

fn golden_messages() -> Vec<Vec<u8>> {
    let values = [
        "service",
        "node intent",
        "network",
        "secret",
        "part",
        "verdict",
        "completions",
        "volume claim",
        "block claim",
        "service of format 2",
        "service of format 3",
        "format",
        "service of format 4",
        "network of format 4",
        "settings",
        "troubles",
        "share",
        "listeners",
        "host addresses",
        "keys of certificates",
    ];
    let is_other = |name: &&str| name.starts_with("record") || name.starts_with("value") || values.contains(name);
    let messages = golden().into_iter().filter(|(name, _)| !is_other(name));
    messages.map(|(_, bytes)| bytes).collect()
}

/// A change to a message: overwrite a byte, truncate the message, or append bytes.
#[derive(Clone, Debug)]
enum Corruption {
    Set(prop::sample::Index, u8),
    Cut(prop::sample::Index),
    Append(Vec<u8>),
}

fn corruptions() -> impl Strategy<Value = Vec<Corruption>> {
    let set = (any::<prop::sample::Index>(), any::<u8>()).prop_map(|(at, byte)| Corruption::Set(at, byte));
    let cut = any::<prop::sample::Index>().prop_map(Corruption::Cut);
    let append = proptest::collection::vec(any::<u8>(), 0..40).prop_map(Corruption::Append);
    proptest::collection::vec(prop_oneof![6 => set, 1 => cut, 1 => append], 1..6)
}

fn corrupt(message: &[u8], changes: &[Corruption]) -> Vec<u8> {
    let mut bytes = message.to_vec();
    for change in changes {
        match change {
            Corruption::Set(at, byte) if !bytes.is_empty() => {
                let at = at.index(bytes.len());
                bytes[at] = *byte;
            }
            Corruption::Cut(at) if !bytes.is_empty() => bytes.truncate(at.index(bytes.len())),
            Corruption::Set(..) | Corruption::Cut(_) => {}
            Corruption::Append(more) => bytes.extend(more),
        }
    }
    bytes
}

/// Delivers `count` corrupted messages to the nodes in turn. The sequence is deterministic.
fn corrupt_world(world: &mut World, corpus: &[Vec<u8>], count: usize) {
    let mut runner = proptest::test_runner::TestRunner::new_with_rng(
        ProptestConfig::default(),
        proptest::test_runner::TestRng::deterministic_rng(proptest::test_runner::RngAlgorithm::ChaCha),
    );
    let strategy = (any::<prop::sample::Index>(), corruptions());

    for round in 0..count {
        let (index, changes) = strategy.new_tree(&mut runner).unwrap().current();
        let message = corrupt(&corpus[index.index(corpus.len())], &changes);
        world.input(round % 3, Input::Received { from: node_id((round + 1) % 3), message });
    }

    let dropped = |event: &Event| matches!(event, Event::MessageDropped { .. });
    assert!(world.nodes[0].events.iter().any(dropped));
}

#[test]
fn corrupt_messages_never_panic() {
    let mut corpus = corpus();
    // Repeat the golden messages, because the rare kinds would otherwise hardly be picked.
    for _ in 0..corpus.len() / 20 {
        corpus.extend(golden_messages());
    }
    let kinds: BTreeSet<u16> = corpus.iter().map(|message| kind(message)).collect();
    assert_eq!(kinds, (1..=MESSAGE_KINDS).collect());

    let mut world = World::new(3);
    world.run(Duration::from_secs(5));
    corrupt_world(&mut world, &corpus, 4_000);
}

/// Nodes trust the intent and reports that a member sends, so the replicated state contains nonsense afterwards. All
/// nodes must still converge and keep working.
#[test]
fn nodes_converge_after_corrupt_messages() {
    let corpus: Vec<Vec<u8>> = corpus().into_iter().filter(|message| kind(message) != 1).collect();
    let mut world = World::new(3);
    world.run(Duration::from_secs(5));
    corrupt_world(&mut world, &corpus, 2_000);

    world.apply(0, Command::CreateService(spec("after", 1))).unwrap();
    world.run_until("all have the new service", |world| {
        (0..3).all(|number| world.services(number).iter().any(|(name, ..)| name == "after"))
    });
    world.run_until("all agree", World::agreed);
}

fn kind(message: &[u8]) -> u16 {
    wire::open_envelope(message, MESSAGE_BYTES_MAX).unwrap().kind
}

/// The number of message kinds. Message kinds and record kinds are both numbered from 1.
const MESSAGE_KINDS: u16 = 13;
const RECORD_KINDS: u16 = 11;

#[test]
fn golden_file_covers_every_kind() {
    let kinds = |golden: Vec<Vec<u8>>| golden.iter().map(|bytes| kind(bytes)).collect::<BTreeSet<u16>>();
    assert_eq!(kinds(golden_messages()), (1..=MESSAGE_KINDS).collect());
    assert_eq!(kinds(golden_records()), (1..=RECORD_KINDS).collect());

    let values: BTreeSet<u16> = golden_values().iter().map(|(key, _)| key.kind).collect();
    let understood = |number: &u16| Key { kind: *number, name: String::new() }.kind().is_some();
    assert_eq!(values, (0..u16::MAX).filter(understood).collect());

    // These assertions fail when a kind is added, so that the new kind gets a golden vector and is tested here.
    assert_matches!(Message::decode(&wire::encode_envelope(MESSAGE_KINDS + 1, &0)), Ok(None));
    assert!(Record::decode(&wire::encode_envelope(RECORD_KINDS + 1, &0)).is_err_and(|error| error.contains("newer")));
}

proptest! {
    #[test]
    fn corrupt_input_round_trips_or_fails(
        index in any::<prop::sample::Index>(), changes in corruptions(),
    ) {
        let golden: Vec<Vec<u8>> = golden_messages().into_iter().chain(golden_records()).collect();
        let bytes = corrupt(&golden[index.index(golden.len())], &changes);

        if let Ok(Some(message)) = Message::decode(&bytes) {
            let again = message.encode();
            prop_assert_eq!(Message::decode(&again).unwrap().unwrap().encode(), again);
        }
        if let Ok(record) = Record::decode(&bytes) {
            let again = record.encode();
            prop_assert_eq!(Record::decode(&again).unwrap(), record);
        }
    }

    /// With a corrupt store, a node either fails to start or works normally.
    #[test]
    fn corrupt_store_never_panics(
        picks in proptest::collection::vec((any::<prop::sample::Index>(), corruptions(), any::<bool>()), 1..8),
    ) {
        let golden = golden_records();
        let records = picks.iter().map(|(index, changes, whole)| {
            let record = &golden[index.index(golden.len())];
            if *whole { record.clone() } else { corrupt(record, changes) }
        });

        let config = shoal_cluster::Config::new([3; 32], 1, crate::support::meta(0), Vec::new(), HashSigner::manager());
        let now = World::new(1).now();
        if let Ok(mut core) = shoal_cluster::Cluster::restore(node_id(0), config, [0; 32], now, records) {
            core.handle(now, Input::Timeout);
            let created = core.apply(now, Command::CreateService(spec("works", 1)));
            prop_assert!(created.is_ok(), "{:?}", created);
            prop_assert!(core.views().services.iter().any(|service| service.spec.name.folded() == "works"));
        }
    }

    /// A node stores and forwards corrupt register values, and keeps working.
    #[test]
    fn corrupt_values_never_panic(
        picks in proptest::collection::vec((any::<prop::sample::Index>(), corruptions()), 1..6),
    ) {
        let values = golden_values();
        let author = NodeId([0x11; 32]);
        let entries = picks.iter().zip(1..).map(|((index, changes), counter)| {
            let (key, value) = &values[index.index(values.len())];
            let version = Version {
                dot: Dot::new(Actor { node: author, epoch: 1 }, counter),
                context: Context::default(),
                stamp: Stamp { wall_ms: 1_700_000_000_000, logical: counter as u32 },
                value: Some(corrupt(value, changes)),
                proof: AuthorProof::default(),
            };
            Entry { key: key.clone(), version }.signed(&HashSigner::Manager)
        });
        let push = Message::Push(Push { hops: 0, entries: entries.collect(), reports: Vec::new() });

        let mut world = World::new(1);
        world.input(0, Input::Received { from: author, message: push.encode() });
        world.apply(0, Command::CreateService(spec("works", 1))).unwrap();
        prop_assert!(world.services(0).iter().any(|(name, ..)| name == "works"));
    }

    #[test]
    fn random_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..600)) {
        let _ = Message::decode(&bytes);
        let _ = Record::decode(&bytes);
    }

    #[test]
    fn random_bodies_never_panic(
        kind in 0_u16..MESSAGE_KINDS + 2,
        body in proptest::collection::vec(any::<u8>(), 0..600),
    ) {
        let bytes = wire::encode(&(wire::WIRE_VERSION, kind, body));
        let _ = Message::decode(&bytes);
        let _ = Record::decode(&bytes);
    }
}

#[test]
fn oversized_message_is_dropped() {
    let mut world = World::new(1);
    let from = NodeId([200; 32]);
    world.input(0, Input::Received { from, message: vec![0; MESSAGE_BYTES_MAX + 1] });
    let event = Event::MessageDropped { from, reason: "message is too long" };
    assert!(world.nodes[0].events.contains(&event));
}

#[test]
fn unknown_message_kind_is_ignored() {
    let mut world = World::new(1);
    let events = world.nodes[0].events.len();
    let message = wire::encode_envelope(4_000, &"from the future");
    world.input(0, Input::Received { from: NodeId([200; 32]), message });
    assert_eq!(world.nodes[0].events.len(), events);
}

#[test]
fn restore_error_names_the_bad_record() {
    let record = Record::Start(1).encode();
    for bad in [vec![], vec![9; 5], record[..record.len() - 1].to_vec(), vec![0; RECORD_BYTES_MAX + 1]] {
        let now = World::new(1).now();
        let config = shoal_cluster::Config::new([3; 32], 1, crate::support::meta(0), Vec::new(), HashSigner::manager());
        let records = [record.clone(), bad].into_iter();
        let error = shoal_cluster::Cluster::restore(node_id(0), config, [0; 32], now, records);
        let text = error.map(|_| ()).map_err(|error| error.to_string());
        assert!(text.is_err_and(|text| text.starts_with("cannot read record 1 of the store")));
    }
}
