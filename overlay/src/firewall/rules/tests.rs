//! Checks the firewall rules against an independent model and, when run as root, against the kernel.

use std::net::UdpSocket;
use std::process::Command;
use std::time::{Duration, Instant};

use proptest::prelude::*;

use super::*;
use crate::firewall::conntrack::{self, Selection};
use crate::firewall::netlink::Netfilter;
use crate::firewall::testing::{in_new_namespace, ruleset};
use crate::firewall::{batch, nft};

fn task(node: u8, host: u8) -> Addresses {
    Addresses { v4: Some([10, 64, node, host].into()), v6: [0xfd00, 0, 0, 0, 0, 0, node.into(), host.into()].into() }
}

/// Returns a service with one local and one remote task, which both have `number` as their host number.
fn service(number: u8, networks: &[&str]) -> ServicePolicy {
    let networks = networks.iter().map(|name| (*name).to_owned()).collect();
    let here = vec![task(0, number)];
    let elsewhere = vec![task(1, number)];
    ServicePolicy { networks, here, elsewhere, ..ServicePolicy::default() }
}

fn rules(services: &[ServicePolicy]) -> Rules {
    let own = Block { v4: task(0, 0).v4, v6: task(0, 0).v6 };
    let virtual_services = VirtualServices::default();
    Rules::new(&Policy { own, tasks: BTreeSet::new(), services: services.to_vec(), virtual_services })
}

impl Rules {
    /// Models the kernel's verdict for a packet from a task to a local task.
    fn passes(&self, from: IpAddr, to: IpAddr) -> bool {
        let class = self.class.get(&from).filter(|_| self.local.contains(&to));
        class.is_none_or(|class| self.reach.contains(&(*class, to)))
    }
}

#[test]
fn a_change_names_only_what_differs() {
    let asking = |number| rules(&[ServicePolicy { metadata: true, ..service(number, &["a"]) }]);
    assert_eq!(
        asking(2).changes(&asking(3)).script(),
        "delete element inet shoal metadata4 { 10.64.0.2 }\ndelete element inet shoal metadata6 { fd00::2 }\n\
         add element inet shoal metadata4 { 10.64.0.3 }\nadd element inet shoal metadata6 { fd00::3 }\n"
    );
    assert_eq!(asking(2).changes(&asking(2)), Changes::default());
}

#[test]
fn shared_network_needs_no_elements() {
    let text = rules(&[service(2, &["a"]), service(3, &["a", "b"])]).script();
    assert!(text.starts_with(REMOVE) && !text.contains("LINKS") && !text.contains("10.64.0.2"), "{text}");
}

#[test]
fn unknown_tasks_are_allowed() {
    let rules = rules(&[service(2, &["a"]), service(3, &["b"])]);
    let [one, other, new] = [task(1, 2), task(0, 3), task(1, 9)].map(|task| task.v6.into());
    assert!(!rules.passes(one, other) && rules.passes(new, other) && rules.passes(one, new));
}

proptest! {
    #[test]
    fn a_packet_passes_if_both_tasks_share_a_network(
        networks in proptest::collection::vec(proptest::sample::subsequence(vec!["a", "b", "c", "d"], 1..4), 1..9),
    ) {
        let services: Vec<_> = (2..).zip(&networks).map(|(number, networks)| service(number, networks)).collect();
        let rules = rules(&services);
        for one in &services {
            for other in &services {
                let share = one.networks.intersection(&other.networks).next().is_some();
                for (from, to) in one.here.iter().chain(&one.elsewhere).flat_map(|from| from.iter().zip(other.here[0].iter())) {
                    prop_assert_eq!(rules.passes(from, to), share, "{} {}", from, to);
                }
            }
        }
    }
}

#[test]
#[ignore = "needs root"]
fn incremental_changes_match_a_full_load() {
    in_new_namespace(|| {
        let mut current = rules(&[]);
        nft::load(&current.script()).unwrap();
        let policies: [&[(u8, &[&str])]; 6] = [
            &[(2, &["a"])],
            &[(2, &["a"]), (3, &["b"])],
            &[(2, &["a", "b"]), (3, &["b"]), (4, &["a"])],
            &[(2, &["a", "b"]), (3, &["b", "c"]), (4, &["a"]), (5, &["c"])],
            &[(3, &["b"]), (5, &["c"])],
            &[(5, &["c"])],
        ];
        for policy in policies {
            let next = rules(&policy.iter().map(|(number, networks)| service(*number, networks)).collect::<Vec<_>>());
            batch::apply(&mut Netfilter::open().unwrap(), &current.changes(&next)).unwrap();
            let changed = ruleset();
            nft::load(&next.script()).unwrap();
            assert_eq!(changed, ruleset(), "{policy:?}");
            current = next;
        }
    });
}

#[test]
fn colliding_classes_stay_distinct() {
    let networks = ["a".to_owned()].into();
    let mut used = BTreeSet::new();
    assert_ne!(new_class(&networks, &mut used), new_class(&networks, &mut used));
}

/// Returns stacks of ten services with ten tasks each. A hundred of the tasks are on this node.
fn stacks(services: u32) -> Vec<ServicePolicy> {
    let address = |task: u32| Addresses {
        v4: Some((0x0a40_0002 + task / 200 * 256 + task % 200).into()),
        v6: ((0xfd << 120) + (u128::from(task / 200) << 48) + u128::from(task % 200) + 2).into(),
    };
    let service = |number: u32| {
        let mut tasks: Vec<_> = (0..10).map(|task| address(task * services + number)).collect();
        let here = if number < 100 { vec![tasks.remove(0)] } else { Vec::new() };
        let networks = [format!("stack{}_default", number / 10)].into();
        ServicePolicy { networks, here, elsewhere: tasks, ..ServicePolicy::default() }
    };
    (0..services).map(service).collect()
}

#[test]
#[ignore = "a bench: prints figures that depend on the machine"]
fn figures_of_large_clusters() {
    let slab = || {
        let memory = std::fs::read_to_string("/proc/meminfo").unwrap();
        let line = memory.lines().find_map(|line| line.strip_prefix("Slab:")).unwrap();
        line.trim().trim_end_matches(" kB").parse::<f64>().unwrap() / 1024.0
    };
    in_new_namespace(move || {
        for number in [1000, 5000] {
            let mut services = stacks(number);
            let before = slab();
            let begun = Instant::now();
            let current = rules(&services);
            let computed = begun.elapsed();
            nft::load(&current.script()).unwrap();
            println!("{number} services: load {:?}, of that computing {computed:?}", begun.elapsed());
            println!("    kernel memory {:.1} MiB", slab() - before);

            let mut netfilter = Netfilter::open().unwrap();
            services[500].elsewhere.pop();
            let begun = Instant::now();
            let next = rules(&services);
            batch::apply(&mut netfilter, &current.changes(&next)).unwrap();
            println!("    a task ends: {:?}", begun.elapsed());

            let begun = Instant::now();
            nft::run(&["--terse", "list", "ruleset"], "").unwrap();
            println!("    a check: {:?}", begun.elapsed());
        }
    });
}

#[test]
#[ignore = "needs root"]
fn client_of_an_unknown_port_does_not_leave_the_host() {
    fn sh(script: &str) {
        assert!(Command::new("sh").args(["-ec", script]).status().unwrap().success(), "{script}");
    }

    in_new_namespace(|| {
        nft::load(&Rules::default().script()).unwrap();
        sh("echo 1 > /proc/sys/net/ipv4/ip_forward
            ip link add out up type veth peer sink
            ip link set sink up
            ip address add 192.0.2.1/24 dev out");

        let node = nix::unistd::gettid();
        in_new_namespace(move || {
            let on_node = format!("nsenter --net=/proc/{node}/ns/net");
            sh(&format!(
                "ip link add client up type veth peer inner netns {node}
                {on_node} ip link set inner up
                {on_node} ip address add 198.51.100.1/24 dev inner
                ip address add 198.51.100.7/24 dev client
                ip route add default via 198.51.100.1"
            ));

            // A task may send the same datagram.
            for (group, port) in [(TUN_GROUP, 1), (TASK_GROUP, 2)] {
                sh(&format!("{on_node} ip link set inner group {group}"));
                UdpSocket::bind("0.0.0.0:0").unwrap().send_to(b"x", ("192.0.2.2", port)).unwrap();
                // The first ARP request on a new link can be lost.
                std::thread::sleep(Duration::from_millis(1_200));
            }
        });

        let mut ports = Vec::new();
        conntrack::list(Selection::Udp, |entry| ports.push(entry.request.destination.port())).unwrap();
        assert_eq!(ports, [2]);
    });
}
