//! Checks the handle of the rules thread and, when run as root, the cleanups that changes of the tables cause.

use std::assert_matches;
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::process::Command;

use futures::FutureExt;
use shoal_cluster::plan::virtual_addresses::network_v6;
use shoal_cluster::reports::listening::Families;

use super::*;
use crate::firewall::conntrack::{self, Selection};
use crate::firewall::contacted::Contacted;
use crate::firewall::load_balancer::tests::{block, layout, services};
use crate::firewall::load_balancer::{VirtualService, VirtualServices};
use crate::firewall::testing::in_new_namespace;

const TASK: TaskId = TaskId([1; 16]);

fn policy(tasks: &[TaskId]) -> Policy {
    let own = Block { v4: None, v6: 0.into() };
    Policy { own, tasks: tasks.iter().copied().collect(), services: Vec::new(), virtual_services: Default::default() }
}

/// Returns a handle whose thread does nothing, with the thread's ends of its channels.
fn idle() -> (Firewall, watch::Receiver<Wanted>, watch::Sender<Applied>) {
    let (wanted, unread) = watch::channel(Wanted::Unknown);
    let (publish, applied) = watch::channel(Applied::default());
    let firewall = Firewall {
        wanted: Some(wanted),
        applied,
        warnings: Default::default(),
        virtual_addresses: watch::channel(BTreeSet::new()).1,
        _thread: thread::start("idle", async |ready| ready.report(Ok(()))).expect("a thread"),
    };
    (firewall, unread, publish)
}

fn worker_without_cleaner() -> Worker {
    let clients = Arc::new(Clients::open());
    Worker {
        config: FirewallConfig { tun: "lo".to_owned(), mtu: 1350, pool: Pool::default(), clients },
        netfilter: None,
        rules: None,
        balancing: None,
        isolation_fingerprint: Fingerprint::default(),
        balancing_fingerprint: Fingerprint::default(),
        last_check: Instant::now(),
        applied: watch::Sender::default(),
        in_force: watch::Sender::default(),
        loaded: watch::Sender::default(),
        upcoming: watch::Sender::default(),
        cleanups: mpsc::unbounded_channel().0,
        warnings: Warnings::default(),
    }
}

fn balancing(virtual_services: VirtualServices) -> Arc<Policy> {
    Arc::new(Policy { own: block(0), virtual_services, ..policy(&[]) })
}

fn virtual_address(service: u8) -> Addresses {
    let (network, _) = network_v6(&block(0));
    Addresses { v4: Some([10, 112, 0, service].into()), v6: (network.to_bits() + u128::from(service)).into() }
}

/// Returns a policy in which each service has a number and one task, with a host number.
fn with_tasks(services: &[(u8, u8)]) -> Arc<Policy> {
    let service = |&(number, task): &(u8, u8)| VirtualService {
        address: virtual_address(number),
        tasks: vec![(block(1).host(task), Families::BOTH)],
        has_sessions: false,
        waits: false,
    };
    balancing(VirtualServices { services: services.iter().map(service).collect(), ..VirtualServices::default() })
}

/// A worker whose cleanups are carried out by the test. Packets to the overlay are tracked and never answered.
struct Node {
    worker: Worker,
    cleanups: mpsc::UnboundedReceiver<Cleanup>,
}

impl Node {
    /// Creates the tables and finishes their cleanup.
    fn start(services: &[(u8, u8)]) -> Self {
        let script = "ip route add local 10.64.0.0/10 dev lo; ip route add local fd00::/32 dev lo";
        assert!(Command::new("sh").args(["-ec", script]).status().unwrap().success());
        nft::load("table inet test { chain silent { type filter hook input priority 0; policy drop; }; }").unwrap();

        let (sender, cleanups) = mpsc::unbounded_channel();
        let mut node = Self { worker: Worker { cleanups: sender, ..worker_without_cleaner() }, cleanups };
        node.set(services);
        node.second_pass();
        node
    }

    /// Applies a policy, and carries out and returns the cleanup that it causes.
    fn set(&mut self, services: &[(u8, u8)]) -> Option<Cleanup> {
        self.worker.balance(layout(), &with_tasks(services)).unwrap();
        let cleanup = self.cleanups.try_recv().ok()?;
        self.pass();
        Some(cleanup)
    }

    fn pass(&self) {
        let loaded = &self.worker.balancing.as_ref().unwrap().loaded;
        cleanup::delete_stale_flows(loaded, &self.worker.upcoming.subscribe(), None).unwrap();
    }

    fn set_creation_time(&mut self, time: Instant) {
        self.worker.balancing.as_mut().unwrap().loaded.contacted = Arc::new(Contacted::new(time));
    }

    fn second_pass(&mut self) {
        self.set_creation_time(Instant::now() - cleanup::SECOND_PASS);
        self.pass();
    }
}

fn udp_flows() -> usize {
    let mut count = 0;
    conntrack::list(Selection::Udp, |_| count += 1).unwrap();
    count
}

fn send_to(address: IpAddr) {
    let any = if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    UdpSocket::bind(any).unwrap().send_to(b"x", (address, 9)).unwrap();
}

#[test]
#[ignore = "needs root"]
fn service_without_clients_needs_no_cleanup() {
    in_new_namespace(|| {
        let mut node = Node::start(&[(1, 2)]);
        for address in virtual_address(1).iter() {
            send_to(address);
        }

        for services in [&[(1, 2), (2, 3)][..], &[(1, 2), (2, 4)], &[(1, 2)]] {
            assert_eq!(node.set(services), None, "{services:?}");
        }
        assert_eq!(udp_flows(), 2);
    });
}

#[test]
#[ignore = "needs root"]
fn flows_end_with_their_task_or_service() {
    for address in virtual_address(1).iter() {
        in_new_namespace(move || {
            let mut node = Node::start(&[(1, 2)]);
            for services in [&[(1, 3)][..], &[]] {
                send_to(address);
                assert_eq!(udp_flows(), 1);
                assert_eq!(node.set(services), Some(Cleanup::Now));
                assert_eq!(udp_flows(), 0);
            }
        });
    }
}

#[test]
#[ignore = "needs root"]
fn unanswered_connection_ends_with_its_task() {
    for address in virtual_address(1).iter() {
        in_new_namespace(move || {
            let connecting = || {
                let mut count = 0;
                conntrack::list(Selection::Connecting, |_| count += 1).unwrap();
                count
            };
            let mut node = Node::start(&[(1, 2)]);
            TcpStream::connect_timeout(&SocketAddr::new(address, 9), Duration::from_millis(1)).unwrap_err();
            assert_eq!(connecting(), 1);

            node.set(&[(1, 3)]);
            assert_eq!(connecting(), 0);
        });
    }
}

#[test]
#[ignore = "needs root"]
fn flow_that_is_older_than_its_service_ends() {
    for address in virtual_address(1).iter() {
        in_new_namespace(move || {
            let mut node = Node::start(&[]);
            send_to(address);
            assert_eq!(udp_flows(), 1);

            assert_eq!(node.set(&[(1, 2)]), Some(Cleanup::Later));
            assert_eq!(udp_flows(), 0);
        });
    }
}

#[test]
#[ignore = "needs root"]
fn flow_that_is_older_than_the_tables_ends_with_its_task() {
    for address in virtual_address(1).iter() {
        in_new_namespace(move || {
            let mut node = Node::start(&[(1, 2)]);
            send_to(address);

            // A new daemon creates the tables again.
            node.worker.balancing = None;
            assert_eq!(node.set(&[(1, 2)]), Some(Cleanup::Now));
            node.second_pass();
            assert_eq!(node.set(&[(1, 2), (2, 4)]), None);
            assert_eq!(udp_flows(), 1);

            assert_eq!(node.set(&[(1, 3)]), Some(Cleanup::Now));
            assert_eq!(udp_flows(), 0);
        });
    }
}

#[test]
#[ignore = "needs root"]
fn every_service_needs_a_cleanup_if_the_clients_are_unknown() {
    let doubts: [fn(&mut Node); 4] = [
        |node| {
            node.set_creation_time(Instant::now() + Duration::from_hours(1));
            node.pass();
        },
        |node| node.worker.balancing.as_ref().unwrap().loaded.contacted.record_failure(),
        |_| nft::load("flush set ip6 shoal complete").unwrap(),
        |_| {
            // The kernel limits the set to 65,535 elements.
            let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
            nft::load("add chain ip shoal sink { type filter hook postrouting priority 0; policy drop; }").unwrap();
            for number in 0..=u16::MAX {
                let [high, low] = number.to_be_bytes();
                socket.send_to(b"x", SocketAddr::from(([10, 113, high, low], 9))).unwrap_err();
            }
        },
    ];

    for (case, doubt) in doubts.into_iter().enumerate() {
        in_new_namespace(move || {
            let mut node = Node::start(&[(1, 2)]);
            doubt(&mut node);
            assert_eq!(node.set(&[(1, 3)]), Some(Cleanup::Now), "case {case}");
        });
    }
}

#[test]
#[ignore = "needs root"]
fn saved_copy_of_the_tables_is_replaced() {
    in_new_namespace(|| {
        let mut node = Node::start(&[(1, 2)]);
        let saved = nft::run(&["list", "ruleset"], "").unwrap();
        send_to(virtual_address(1).v6.into());
        assert!(!node.worker.forget_damaged_tables());

        // The copy has all rules, but its set `contacted` lacks the flow.
        nft::load(&format!("flush ruleset\n{saved}")).unwrap();
        assert!(node.worker.forget_damaged_tables());
        assert_eq!(node.set(&[(1, 3)]), Some(Cleanup::Now));
        assert_eq!(udp_flows(), 0);
        assert!(!node.worker.forget_damaged_tables());
    });
}

#[test]
fn late_policy_does_not_cancel_removal() {
    let (firewall, unread, _publish) = idle();
    assert_eq!(firewall.remove().now_or_never(), None);
    firewall.set(policy(&[]));
    assert_matches!(*unread.borrow(), Wanted::Removed);
}

#[test]
#[ignore = "needs root"]
fn earlier_udp_flows_are_gone_before_their_port_is_reported_open() {
    in_new_namespace(|| {
        let mut worker = worker_without_cleaner();
        worker.balance(layout(), &balancing(VirtualServices::default())).unwrap();

        // Any address in 127.0.0.0/8 can send, but only 127.0.0.1 is assigned to this host.
        UdpSocket::bind("127.0.0.9:0").unwrap().send_to(b"x", "127.0.0.1:8080").unwrap();
        assert_eq!(udp_flows(), 1);

        worker.balance(layout(), &balancing(services(&[2]))).unwrap();
        assert_eq!(udp_flows(), 0);
    });
}

#[test]
#[ignore = "needs root"]
fn empty_tables_need_a_cleanup_only_after_earlier_tables() {
    in_new_namespace(|| {
        for expected in [None, Some(Cleanup::Now)] {
            let (cleanups, mut requests) = mpsc::unbounded_channel();
            let mut worker = Worker { cleanups, ..worker_without_cleaner() };

            worker.balance(layout(), &balancing(VirtualServices::default())).unwrap();
            assert_eq!(requests.try_recv().ok(), expected);
        }
    });
}

#[test]
fn task_waits_until_its_rules_are_applied() {
    let (firewall, _unread, publish) = idle();
    firewall.set(policy(&[TASK]));

    for (tasks, is_outdated, may_start) in [(&[][..], false, false), (&[TASK], true, false), (&[TASK], false, true)] {
        publish.send_replace(Applied { policy: Some(Arc::new(policy(tasks))), is_outdated });
        assert_eq!(firewall.covers(&TASK).now_or_never().is_some(), may_start);
    }
}
