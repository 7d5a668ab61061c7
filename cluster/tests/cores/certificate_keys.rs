//! Tests the commands for HTTPS certificates, and which nodes can decrypt their keys.

use std::assert_matches;
use std::time::Duration;

use crate::support::{World, node_id};
use shoal_cluster::intent::model::certificates::{
    Certificate, Challenge, LETS_ENCRYPT, OpenOrder, Order, Registration, Source,
};
use shoal_cluster::intent::model::node::NodeSpec;
use shoal_cluster::intent::trust::keyring::Purpose;
use shoal_cluster::plan::https::KEYS_LABEL;
use shoal_cluster::signer::HashSigner;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{CertificateCommand, Command, CommandError, ObjectId, TrustCommand};

const HOST: &str = "app.example.com";
const WORKER: usize = 2;

/// Returns a cluster of two managers and a worker.
fn world() -> World {
    let mut world = World::new(3);
    world.run(Duration::from_secs(10));
    demote(&mut world, WORKER);
    world
}

fn demote(world: &mut World, number: usize) {
    world.apply(0, Command::Trust(TrustCommand::Demote(node_id(number)))).unwrap();
    world.run(Duration::from_secs(10));
}

fn apply(world: &mut World, number: usize, command: CertificateCommand) -> Result<(), CommandError> {
    world.apply(number, Command::Certificate(command)).map(drop)
}

fn store(world: &mut World, number: usize, id: u8) {
    let source =
        Source::Acme { host: HOST.into(), directory: LETS_ENCRYPT.into(), challenge: Challenge::Http, received_ms: 0 };
    let contents = ObjectId([id; 16]);
    let certificate =
        Certificate { source, contents, names: vec![HOST.into()], issuer: String::new(), from_ms: 0, until_ms: 1 };
    apply(world, number, CertificateCommand::Store { certificate: Box::new(certificate), pem: Plain(vec![id]) })
        .unwrap();
}

/// Returns the contents of the host's certificate as a node can decrypt them.
fn opened(world: &mut World, number: usize) -> Option<Vec<u8>> {
    let views = world.views(number);
    let contents = views.certificates.issued(HOST)?.contents;
    views.encrypted.open(&contents, &node_id(number), &HashSigner::Manager).map(|plain| plain.0)
}

fn label(world: &mut World, value: &str) {
    let version = world.views(0).nodes.get(&node_id(WORKER)).map_or(0, |node| node.index);
    let spec = NodeSpec { labels: [(KEYS_LABEL.into(), value.into())].into(), ..NodeSpec::default() };
    world.apply(0, Command::UpdateNode { node: node_id(WORKER), version, spec }).unwrap();
    world.run(Duration::from_secs(5));
}

#[test]
fn only_labelled_workers_get_keys() {
    let mut world = world();
    store(&mut world, 0, 1);
    world.run(Duration::from_secs(5));
    assert_eq!((opened(&mut world, 1), opened(&mut world, WORKER)), (Some(vec![1]), None));

    label(&mut world, "on");
    assert_eq!(opened(&mut world, WORKER), Some(vec![1]));
    store(&mut world, 1, 2);
    world.run(Duration::from_secs(5));
    assert_eq!(opened(&mut world, WORKER), Some(vec![2]));

    label(&mut world, "off");
    assert_eq!(opened(&mut world, WORKER), None);
}

#[test]
fn replaced_certificates_leave_nothing_behind() {
    let mut world = world();
    label(&mut world, "on");
    store(&mut world, 0, 1);
    store(&mut world, 1, 2);
    world.run(Duration::from_secs(5));
    assert!(opened(&mut world, 0).is_some());
    assert_eq!(opened(&mut world, 0), opened(&mut world, WORKER));

    store(&mut world, 0, 3);
    world.run(Duration::from_secs(5));
    assert_eq!(world.views(1).encrypted.contents().keys().collect::<Vec<_>>(), [&ObjectId([3; 16])]);

    apply(&mut world, 0, CertificateCommand::RemoveUnneeded).unwrap();
    world.run(Duration::from_secs(5));
    let views = world.views(1);
    assert!(views.certificates.stored.is_empty() && views.encrypted.contents().is_empty());
    assert!(views.encrypted.all_handed().all(|(_, handed)| matches!(handed.purpose, Purpose::Ring(_))));
}

#[test]
fn a_manager_that_was_replaced_cannot_write_its_order() {
    let mut world = world();
    let open = OpenOrder { url: String::new(), thumbprint: String::new(), alpn_digest: None, is_counted: false };
    let order = Order { open: Some(open), ..Order::new(LETS_ENCRYPT, HOST, Challenge::Http) };
    let read = |world: &mut World, number| world.views(number).certificates.order(LETS_ENCRYPT, HOST).unwrap().clone();
    let write = |order, key| CertificateCommand::WriteOrder { order: Box::new(order), key };

    apply(&mut world, 0, write(order, Some(Plain(vec![7])))).unwrap();
    world.run(Duration::from_secs(1));
    let first = read(&mut world, 0);
    apply(&mut world, 1, write(first.clone(), None)).unwrap();
    world.run(Duration::from_secs(1));

    assert!(first.key.is_some() && read(&mut world, 0).key == first.key);
    assert_matches!(apply(&mut world, 0, write(first, None)), Err(CommandError::OutOfSequence { .. }));
}

#[test]
fn a_demotion_disables_the_account_until_it_has_a_new_key() {
    let mut world = world();
    store_account(&mut world, 0, "first", 0);
    assert_eq!(usable_thumbprint(&mut world).unwrap(), "first");

    demote(&mut world, 1);
    assert_eq!(usable_thumbprint(&mut world), None);
    store_account(&mut world, 0, "second", 0);

    let remove = CertificateCommand::RemoveAccount { directory: LETS_ENCRYPT.into(), thumbprint: "first".into() };
    apply(&mut world, 0, remove).unwrap();
    assert_eq!(usable_thumbprint(&mut world).unwrap(), "second");
}

#[test]
fn the_older_of_two_concurrent_accounts_wins() {
    for older in [0, 1] {
        let mut world = world();
        store_account(&mut world, older, "older", 1);
        store_account(&mut world, 1 - older, "newer", 2);
        world.run(Duration::from_secs(5));
        assert_eq!(usable_thumbprint(&mut world).unwrap(), "older");
    }
}

fn store_account(world: &mut World, number: usize, thumbprint: &str, created_ms: u64) {
    let registration =
        Registration { directory: LETS_ENCRYPT.into(), trusted_pem: None, url: String::new(), email: None, created_ms };
    let command = CertificateCommand::StoreAccount {
        thumbprint: thumbprint.into(),
        key: Plain(vec![1]),
        revocations: world.views(number).revoked.len() as u64,
        registration: Box::new(registration),
    };
    apply(world, number, command).unwrap();
}

fn usable_thumbprint(world: &mut World) -> Option<String> {
    let views = world.views(0);
    views.certificates.account(views.revoked.len()).map(|account| account.thumbprint.clone())
}

#[test]
fn the_internal_root_is_replaced_only_on_request_and_hidden_from_workers() {
    let mut world = world();
    label(&mut world, "on");

    for (key, replace, expected) in [(1, false, 1), (2, false, 1), (3, true, 3)] {
        let command = CertificateCommand::CreateRoot { certificate_pem: String::new(), key: Plain(vec![key]), replace };
        apply(&mut world, 0, command).unwrap();
        world.run(Duration::from_secs(5));

        for (number, expected) in [(1, Some(Plain(vec![expected]))), (WORKER, None)] {
            let views = world.views(number);
            let wrapped = &views.certificates.root().unwrap().key;
            assert_eq!(views.encrypted.unwrap(wrapped, &node_id(number), &HashSigner::Manager), expected);
        }
    }
}
