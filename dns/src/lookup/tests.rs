//! Tests host names, network suffixes and starting tasks.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use shoal_cluster::plan::names::Names;

use super::*;
use crate::{Details, Filters, SHORT_ID_CHARS};

/// The last byte of the address of a task of `app`, of `far`, and of a starting task of `db`.
const APP: u8 = 50;
const FAR: u8 = 60;
const STARTING: u8 = 2;

fn addresses(host: u8) -> Addresses {
    Addresses { v4: Some(Ipv4Addr::new(10, 64, 0, host)), v6: Ipv6Addr::from_bits(host.into()) }
}

fn client(host: u8) -> IpAddr {
    IpAddr::from([10, 64, 0, host])
}

/// Builds a service from the slot, address and host name of its healthy tasks and of its starting tasks.
fn service(healthy: &[(u32, u8, &str)], starting: &[(u32, u8, &str)]) -> ServiceDetails {
    let entry = |&(slot, host, _): &(u32, u8, &str)| (slot, TaskId([host; 16]), addresses(host));
    let hostname = |&(_, host, name): &(u32, u8, &str)| (TaskId([host; 16]), name.to_owned());
    ServiceDetails {
        tasks: healthy.iter().map(entry).collect(),
        starting: starting.iter().map(entry).collect(),
        hostnames: healthy.iter().chain(starting).map(hostname).collect(),
        ..ServiceDetails::default()
    }
}

fn table() -> Table {
    let odd = [(1, 11, "db"), (2, 12, "db.back"), (3, 13, "idle"), (4, 14, "localhost"), (5, 15, "mail.example.com")];
    let services = [
        ("db", &["back"][..], service(&[(1, 1, "db-1")], &[(1, 3, "db-1"), (2, STARTING, "db-2")])),
        ("odd", &["back"], service(&odd, &[])),
        ("idle", &["back"], service(&[], &[])),
        ("web", &["Front.v2"], service(&[(1, 21, "db-1"), (2, 22, "www.shoal.internal")], &[])),
        ("app", &["back", "Front.v2"], service(&[], &[])),
        ("far", &["other"], service(&[], &[])),
    ];

    let mut names = Names::default();
    for (name, networks, details) in &services {
        names.services.insert((*name).to_owned(), details.tasks.iter().map(|(.., addresses)| *addresses).collect());
        let aliases = BTreeSet::from_iter((*name == "db").then(|| "auth.example.com".to_owned()));
        let networks = networks.iter().map(|network| ((*network).to_owned(), aliases.clone()));
        names.networks.insert((*name).to_owned(), networks.collect());
    }

    let table = Table::default();
    table.replace(&names);
    *table.details.write() = Details::new(services.map(|(name, _, all)| (name.to_owned(), all)).into(), Vec::new());
    let stacks = ["app", "db"].map(|service| (service.to_owned(), "shop".to_owned())).into();
    table.scopes.set_filters(Filters { stacks, ..Filters::default() });
    for (host, service) in [(APP, "app"), (FAR, "far"), (STARTING, "db")] {
        table.scopes.set_client(client(host), Some(service));
    }
    table
}

fn records(host: u8, name: &str, kind: RecordType) -> Option<Vec<RData>> {
    let labels: Vec<&str> = name.split('.').collect();
    Lookup { table: &table(), scope: client(host).into(), kind }.records(&Name::from_ascii(name).unwrap(), &labels)
}

#[track_caller]
fn check(host: u8, name: &str, expected: Option<&[u8]>) {
    let expected = expected.map(|hosts| hosts.iter().map(|host| client(*host).into()).collect());
    assert_eq!(records(host, name, RecordType::A), expected, "{name}");
}

#[test]
fn answers_with_task_addresses_are_remembered() {
    let cases = [
        (APP, "db", false),
        (STARTING, "db-2", false),
        (APP, "tasks.db", true),
        (APP, "1.db", true),
        (APP, "db-1", true),
    ];
    for (host, name, expected) in cases {
        let table = table();
        table.details.write().services.get_mut("db").unwrap().virtual_address = Some(addresses(200));
        let labels: Vec<&str> = name.split('.').collect();
        let lookup = Lookup { table: &table, scope: client(host).into(), kind: RecordType::A };
        assert_eq!(lookup.records(&Name::from_ascii(name).unwrap(), &labels).unwrap().len(), 1, "{name}");

        let mut names = Names::default();
        names.services.insert("db".to_owned(), vec![addresses(9)]);
        table.replace(&names);
        assert_eq!(table.has_revealed_tasks("db", Duration::from_hours(1)), expected, "{name}");
    }
}

#[test]
fn host_names_and_short_ids_resolve() {
    check(APP, "db-1", Some(&[1]));
    check(APP, &TaskId([1; 16]).to_string()[..SHORT_ID_CHARS], Some(&[1]));
    check(APP, "www", Some(&[22]));
    check(APP, "mail.example.com", Some(&[15]));
    assert_eq!(records(APP, "mail.example.com", RecordType::MX), None);
}

#[test]
fn host_names_do_not_hide_services() {
    check(APP, "db", Some(&[1]));
    check(APP, "db.back", Some(&[1]));
    check(APP, "idle", Some(&[]));
    check(APP, "localhost", None);
}

#[test]
fn other_networks_and_hosts_see_no_host_names() {
    for name in ["db-1", "db-2", "db-1.back", "db-1.other", "db.back", "mail.example.com"] {
        check(FAR, name, None);
        check(99, name, None);
    }
}

#[test]
fn network_suffix_selects_the_network() {
    check(APP, "tasks.db.back", Some(&[1]));
    check(APP, "2.db.back", Some(&[2]));
    check(APP, "db-1.front.v2", Some(&[21]));
    check(APP, "web.back", None);
    check(APP, "back", None);
}

#[test]
fn starting_tasks_have_only_their_own_names() {
    check(APP, "db-2", Some(&[2]));
    check(APP, "2.db", Some(&[2]));
    check(APP, &format!("db.1.{}", TaskId([3; 16])), Some(&[3]));
    check(APP, "1.db", Some(&[1]));
    check(APP, "tasks.db", Some(&[1]));
    check(STARTING, "tasks.db", Some(&[1, 3, 2]));
}

#[test]
fn starting_task_reaches_itself_while_no_task_is_healthy() {
    let table = table();
    let details = ServiceDetails { virtual_address: Some(addresses(200)), ..service(&[], &[(1, 7, "idle-1")]) };
    table.details.write().services.insert("idle".to_owned(), details);
    table.details.write().services.get_mut("db").unwrap().virtual_address = Some(addresses(201));
    table.scopes.set_client(client(7), Some("idle"));

    for (host, name, expected) in [(7, "idle", 7), (APP, "idle", 200), (STARTING, "db", 201)] {
        let lookup = Lookup { table: &table, scope: client(host).into(), kind: RecordType::A };
        assert_eq!(lookup.records(&Name::from_ascii(name).unwrap(), &[name]), Some(vec![client(expected).into()]));
    }
}

#[test]
fn dotted_alias_hides_only_its_own_addresses() {
    check(APP, "auth.example.com", Some(&[1]));
    check(APP, "tasks.auth.example.com", Some(&[1]));
    assert_eq!(records(APP, "auth.example.com", RecordType::MX), None);

    for (host, name) in
        [(FAR, "auth.example.com"), (99, "auth.example.com"), (APP, "example.com"), (APP, "www.auth.example.com")]
    {
        check(host, name, None);
    }
}
