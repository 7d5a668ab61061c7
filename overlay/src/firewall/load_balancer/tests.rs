//! Checks the load balancing elements and, when run as root, their effect on the kernel's tables.

use shoal_cluster::address::Pool;
use shoal_cluster::id::NodeId;
use shoal_cluster::reports::listening::Families;

use super::*;
use crate::firewall::netlink::Netfilter;
use crate::firewall::testing::{in_new_namespace, ruleset};
use crate::firewall::{batch, nft};

pub(in crate::firewall) fn block(number: u8) -> Block {
    Block { v4: Some([10, 64, number, 0].into()), v6: [0xfd00, 0, 0, 0, number.into(), 0, 0, 0].into() }
}

pub(in crate::firewall) fn layout() -> Layout {
    Layout { own: block(0), pool: Pool::default(), mtu: 1350, tun: "lo".to_owned(), shortcut: None, tun_index: None }
}

/// Returns a service with these local tasks, a virtual address, and port 8080 for TCP and UDP. Block 9 is down.
pub(in crate::firewall) fn services(tasks: &[u8]) -> VirtualServices {
    let service = VirtualService {
        address: Addresses { v4: Some([10, 112, 0, 1].into()), v6: block(255).host(1).v6 },
        tasks: tasks.iter().map(|host| (block(0).host(*host), Families::BOTH)).collect(),
        has_sessions: false,
        waits: false,
    };
    let backend = |(addresses, families): &(Addresses, Families)| Backend {
        node: NodeId([1; 32]),
        addresses: *addresses,
        port: 80,
        families: *families,
        phase: Phase::Ready,
    };
    let port = ForwardedPort {
        backends: service.tasks.iter().map(backend).collect(),
        is_held: true,
        open: Families::BOTH,
        ..ForwardedPort::default()
    };

    VirtualServices {
        services: vec![service],
        ports: [((TCP, 8080), port.clone()), ((UDP, 8080), port)].into(),
        nodes: [[192, 0, 2, 2].into()].into(),
        down: [(NodeId([9; 32]), block(9))].into(),
        uses_spare_dns_port: false,
    }
}

pub(in crate::firewall) fn elements(tasks: &[u8]) -> Elements {
    Elements::new(&services(tasks), &block(0))
}

/// Returns the elements of a set in the IPv4 table.
fn set(services: &VirtualServices, name: &str) -> String {
    let script = Elements::default().changes(&Elements::new(services, &block(0))).script();
    let prefix = format!("add element ip shoal {name} ");
    script.lines().find_map(|line| line.strip_prefix(&prefix)).unwrap_or_default().to_owned()
}

#[test]
fn each_task_has_one_bucket() {
    assert_eq!(set(&services(&[2, 3]), "tasks"), "{ 0:0 . 10.112.0.1 : 10.64.0.2, 0:1 . 10.112.0.1 : 10.64.0.3 }");
    assert_eq!(elements(&[2]).changes(&elements(&[2])), Changes::default());
}

#[test]
fn one_task_changes_few_elements_of_a_large_service() {
    let changed = |before: &[u8], after: &[u8]| {
        let loaded = elements(before);
        let mut next = elements(after);
        next.keep_buckets_of(&loaded);

        let mut tasks: Vec<IpAddr> = next.tasks_behind([10, 112, 0, 1].into()).unwrap().collect();
        tasks.sort_unstable();
        assert_eq!(tasks, after.iter().map(|host| IpAddr::from([10, 64, 0, *host])).collect::<Vec<_>>());
        loaded.changes(&next).elements.values().map(Vec::len).sum::<usize>()
    };
    let counts = |last: u8| {
        let all: Vec<u8> = (2..=last).collect();
        [changed(&all, &all[1..]), changed(&all[1..], &all), changed(&all[1..], &all[..all.len() - 1])]
    };

    assert_eq!(counts(250), counts(5));
    changed(&[2, 2, 3], &[2, 3, 3, 4]);
}

#[test]
fn only_changes_that_affect_connections_need_a_cleanup() {
    type Change = fn(&mut VirtualServices);
    fn port(services: &mut VirtualServices) -> &mut ForwardedPort {
        services.ports.entry((UDP, 8080)).or_default()
    }

    let cases: [(&str, Change, Option<Cleanup>); 14] = [
        ("a new task", |all| all.services[0].tasks.insert(0, (block(1).host(2), Families::BOTH)), None),
        ("a new node", |all| all.nodes.extend([IpAddr::from([192, 0, 2, 3])]), None),
        ("a node has returned", |all| all.down.clear(), None),
        ("a node is down", |all| all.down.extend([(NodeId([8; 32]), block(8))]), Some(Cleanup::Reset)),
        ("a node was removed", |all| all.nodes.clear(), Some(Cleanup::Now)),
        ("a task has stopped", |all| all.services[0].tasks.truncate(1), Some(Cleanup::Now)),
        ("a task was replaced", |all| all.services[0].tasks[0].0 = block(1).host(2), Some(Cleanup::Now)),
        ("a task no longer has IPv6", |all| all.services[0].tasks[0].1 = Families::V4, Some(Cleanup::Now)),
        ("a service was removed", |all| all.services.clear(), Some(Cleanup::Now)),
        ("a port was removed", |all| all.ports.clear(), Some(Cleanup::Now)),
        ("a port has a new target", |all| port(all).backends[0].port = 81, Some(Cleanup::Now)),
        ("a port is restricted", |all| port(all).allowed = Some(Vec::new()), Some(Cleanup::Now)),
        ("a port has an address", |all| port(all).address = Some([192, 0, 2, 1].into()), Some(Cleanup::Now)),
        ("a port is proxied", |all| port(all).open = Families::NONE, Some(Cleanup::Now)),
    ];
    for (case, change, expected) in cases {
        let mut next = services(&[2, 3]);
        change(&mut next);
        assert_eq!(update(&services(&[2, 3]), &next).cleanup(|_| true), expected, "{case}");
    }

    let without_ports = |tasks| VirtualServices { ports: BTreeMap::new(), ..services(tasks) };
    assert_eq!(update(&without_ports(&[]), &without_ports(&[2])).cleanup(|_| true), Some(Cleanup::Later));
}

fn update(earlier: &VirtualServices, next: &VirtualServices) -> Update {
    Update::new(&Elements::new(earlier, &block(0)), earlier, next, &block(0))
}

#[test]
fn ports_and_nodes_need_a_cleanup_even_if_no_virtual_address_has_clients() {
    let without_nodes = VirtualServices { nodes: BTreeSet::new(), ..services(&[2]) };
    let none_down = VirtualServices { down: BTreeMap::new(), ..services(&[2]) };

    assert_eq!(update(&services(&[2]), &services(&[3])).cleanup(|_| false), Some(Cleanup::Now));
    assert_eq!(update(&services(&[2]), &without_nodes).cleanup(|_| false), Some(Cleanup::Now));
    assert_eq!(update(&none_down, &services(&[2])).cleanup(|_| false), Some(Cleanup::Reset));
}

#[test]
fn tcp_port_needs_a_cleanup_only_if_a_local_task_loses_clients() {
    let with_port = |tasks: &[u8], change: fn(&mut ForwardedPort)| {
        let mut all = services(tasks);
        all.ports.remove(&(UDP, 8080));
        change(all.ports.entry((TCP, 8080)).or_default());
        all
    };
    let local = with_port(&[2], |_| ());
    let remote = with_port(&[2], |port| port.backends[0].addresses = block(1).host(2));
    let unpublished = VirtualServices { ports: BTreeMap::new(), ..services(&[2]) };

    for (case, earlier, next, expected) in [
        ("published", &unpublished, &local, None),
        ("a second task", &local, &with_port(&[2, 3], |_| ()), None),
        ("unpublished on another node", &remote, &unpublished, None),
        ("unpublished", &local, &unpublished, Some(Cleanup::Now)),
        ("moved", &local, &remote, Some(Cleanup::Now)),
        ("stopping", &local, &with_port(&[2], |port| port.backends[0].phase = Phase::Stopping), Some(Cleanup::Now)),
        ("a new target", &local, &with_port(&[2], |port| port.backends[0].port = 81), Some(Cleanup::Now)),
        ("restricted", &local, &with_port(&[2], |port| port.allowed = Some(Vec::new())), Some(Cleanup::Now)),
    ] {
        assert_eq!(update(earlier, next).cleanup(|_| false), expected, "{case}");
    }
}

/// Like [`services`], but adds services that have task 2 and these numbers.
fn beside_others(tasks: &[u8], others: impl IntoIterator<Item = u8>) -> VirtualServices {
    let mut all = services(tasks);
    for number in others {
        let address = block(254).host(number);
        all.services.push(VirtualService { address, ..services(&[2]).services.remove(0) });
        all.ports.insert((TCP, number.into()), services(&[2]).ports[&(TCP, 8080)].clone());
    }
    all
}

#[test]
fn update_builds_only_the_changed_services_and_ports() {
    let Update { before, after } = update(&beside_others(&[3], 1..100), &beside_others(&[4], 1..101));
    assert_eq!([before.virtual_addresses.len(), after.virtual_addresses.len()], [1, 2]);
    // Each port has an entry in both families.
    assert_eq!([before.here.len(), after.here.len()], [4, 6]);
}

#[test]
fn update_has_the_same_result_as_building_everything() {
    let mut restricted = beside_others(&[3, 2], [2, 1]);
    restricted.services[0].has_sessions = true;
    restricted.ports.entry((UDP, 8080)).or_default().allowed = Some(Vec::new());
    restricted.ports.entry((TCP, 8080)).or_default().address = Some([192, 0, 2, 1].into());
    restricted.uses_spare_dns_port = true;
    let states = [
        VirtualServices::default(),
        services(&[]),
        services(&[2, 3, 4]),
        services(&[5, 4, 3]),
        beside_others(&[2], [1, 2, 3]),
        beside_others(&[3], [1, 3]),
        restricted,
    ];

    let mut earlier = &states[0];
    let mut loaded = Elements::default();
    for next in states.iter().flat_map(|one| states.iter().flat_map(move |other| [one, other])) {
        let mut expected = Elements::new(next, &block(0));
        expected.keep_buckets_of(&loaded);

        let update = Update::new(&loaded, earlier, next, &block(0));
        let (elements, changes) = update.apply_to(&loaded);
        assert_eq!(elements, expected);
        assert_eq!(changes, loaded.changes(&expected));
        assert_eq!(update.cleanup(|_| true), expected.cleanup_after(&loaded, |_| true));

        earlier = next;
        loaded = elements;
    }
}

#[test]
fn each_task_keeps_its_own_target_port() {
    let mut services = services(&[2, 3]);
    services.ports.remove(&(UDP, 8080));
    services.ports.entry((TCP, 8080)).or_default().backends[1].port = 8000;
    assert_eq!(set(&services, "targets"), "{ 0:0 . 6 . 8080 : 80, 0:1 . 6 . 8080 : 8000 }");
}

#[test]
fn draining_task_is_the_last_resort() {
    let mut services = services(&[2, 3]);
    services.ports.remove(&(UDP, 8080));

    services.ports.entry((TCP, 8080)).or_default().backends[0].phase = Phase::Stopping;
    assert_eq!(set(&services, "here"), "{ 0:0 . 6 . 8080 : 10.64.0.3 }");
    assert_eq!(set(&services, "direct"), "{ 6 . 8080 }");

    services.ports.entry((TCP, 8080)).or_default().backends.pop();
    assert_eq!(set(&services, "here"), "{ 0:0 . 6 . 8080 : 10.64.0.2 }");
    assert_eq!(set(&services, "direct"), "");
}

#[test]
fn stopping_task_cannot_send_from_its_port() {
    let mut services = services(&[2, 3, 4]);
    let backends = &mut services.ports.entry((UDP, 8080)).or_default().backends;
    backends[0].phase = Phase::Stopping;
    backends[1].phase = Phase::Starting;
    assert_eq!(set(&services, "senders"), "{ 10.64.0.3 . 8080, 10.64.0.4 . 8080 }");
}

#[test]
fn service_without_tasks_waits_or_refuses() {
    let mut services = services(&[]);
    assert_eq!(set(&services, "no_task"), "{ 10.112.0.1 : jump refuse }");
    services.services[0].waits = true;
    assert_eq!(set(&services, "no_task"), "{ 10.112.0.1 : drop }");
}

#[test]
#[ignore = "needs root"]
fn incremental_changes_match_a_full_load() {
    in_new_namespace(|| {
        let mut sticky = services(&[2, 3]);
        sticky.services[0].has_sessions = true;
        sticky.uses_spare_dns_port = true;
        sticky.ports.entry((TCP, 8080)).or_default().address = Some([192, 0, 2, 1].into());
        let mut more_sticky = services(&[2, 3, 4]);
        more_sticky.services[0].has_sessions = true;
        more_sticky.ports.entry((TCP, 8080)).or_default().address = "2001:db8::1".parse().ok();
        // These buckets need several requests.
        let mut large = services(&(2..250).collect::<Vec<u8>>());
        large.ports.entry((TCP, 8080)).or_default().has_sessions = true;

        let mut current = Elements::default();
        nft::load(&current.script(&layout())).unwrap();
        let small = [&[2][..], &[2, 3], &[2, 3, 4, 5], &[3, 4, 5], &[3, 5, 6], &[]].map(services);
        for services in small.into_iter().chain([sticky, more_sticky, large, VirtualServices::default()]) {
            let mut next = Elements::new(&services, &block(0));
            next.keep_buckets_of(&current);
            batch::apply(&mut Netfilter::open().unwrap(), &current.changes(&next)).unwrap();

            let changed = ruleset();
            nft::load(&next.script(&layout())).unwrap();
            assert_eq!(changed, ruleset());
            current = next;
        }
    });
}

#[test]
#[ignore = "needs root"]
fn rejected_change_is_reported_and_has_no_effect() {
    in_new_namespace(|| {
        assert!(!batch::has_table(Family::V4));
        nft::load(&elements(&[2]).script(&layout())).unwrap();
        assert!(batch::has_table(Family::V4));

        let before = ruleset();
        let changes = elements(&[2, 3]).changes(&elements(&[4]));
        assert!(batch::apply(&mut Netfilter::open().unwrap(), &changes).is_err());
        assert_eq!(ruleset(), before);
    });
}
