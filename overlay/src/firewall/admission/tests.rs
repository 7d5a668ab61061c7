//! Sends real packets between three isolated network namespaces: a host, a container and a neighbour.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::process::Command;
use std::thread;
use std::time::Duration;

use nix::net::if_::if_nametoindex;
use nix::sched::{CloneFlags, setns, unshare};

use super::*;
use crate::firewall::local::{BridgePolicy, LocalFirewall, LocalPolicy, PortForward};
use crate::firewall::rules::Rules;
use crate::firewall::testing::in_new_namespace;

/// Only a failing test waits this long, because the firewalls in these tests reject packets.
const PATIENCE: Duration = Duration::from_secs(20);

/// The addresses of one IP version.
struct Version {
    host: &'static str,
    any: &'static str,
    neighbour: &'static str,
    container: &'static str,
    /// The neighbour has this address too, as a stand-in for a cloud's service.
    metadata: &'static str,
}

const VERSIONS: [Version; 2] = [
    Version {
        host: "192.0.2.1",
        any: "0.0.0.0",
        neighbour: "192.0.2.2",
        container: "172.17.0.2",
        metadata: "169.254.169.254",
    },
    Version {
        host: "2001:db8::1",
        any: "::",
        neighbour: "2001:db8::2",
        container: "fd00:1::2",
        metadata: "fd00:ec2::254",
    },
];

struct Machine(File);

impl Machine {
    /// Creates a namespace whose `eth0` leads to the caller's interface `link`. `v4` and `v6` are address prefixes.
    fn connect(link: &str, v4: &str, v6: &str) -> Self {
        let create = || {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            File::open("/proc/thread-self/ns/net").unwrap()
        };
        let machine = Self(thread::spawn(create).join().unwrap());

        let path = format!("/proc/{}/fd/{}", std::process::id(), machine.0.as_raw_fd());
        sh(&format!(
            "ip link add {link} type veth peer eth0 netns {path}
            echo 0 > /proc/sys/net/ipv6/conf/{link}/accept_dad; ip link set {link} up
            ip address add {v4}1/24 dev {link}; ip address add {v6}1/64 dev {link} nodad"
        ));
        machine.run(|| {
            sh(&format!(
                "echo 0 > /proc/sys/net/ipv6/conf/eth0/accept_dad; ip link set lo up; ip link set eth0 up
                ip address add {v4}2/24 dev eth0; ip address add {v6}2/64 dev eth0 nodad
                ip route add default via {v4}1; ip route add default via {v6}1"
            ));
        });
        machine
    }

    fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let enter = || {
            setns(&self.0, CloneFlags::CLONE_NEWNET).unwrap();
            work()
        };
        thread::scope(|scope| scope.spawn(enter).join().unwrap())
    }

    fn dial(&self, address: &str, port: u16) -> io::Result<TcpStream> {
        self.run(|| TcpStream::connect_timeout(&at(address, port), PATIENCE))
    }
}

fn sh(script: &str) {
    assert!(Command::new("sh").args(["-ec", script]).status().unwrap().success(), "{script}");
}

fn at(address: &str, port: u16) -> SocketAddr {
    SocketAddr::new(address.parse().unwrap(), port)
}

/// Makes the caller's namespace a host, and returns the container, the neighbour and a policy without ports.
fn site() -> (Machine, Machine, LocalPolicy) {
    sh("cd /proc/sys/net; echo 1 | tee ipv4/ip_forward ipv4/conf/all/rp_filter ipv6/conf/all/forwarding >/dev/null");
    let container = Machine::connect("inner", "172.17.0.", "fd00:1::");
    let neighbour = Machine::connect("outer", "192.0.2.", "2001:db8::");
    sh(&format!("ip link set inner group {BRIDGE_GROUP} mtu 1400"));

    let resolver = [172, 17, 0, 1].into();
    let bridge = BridgePolicy { resolver, is_internal: false, is_isolated: false, masquerades: true };
    let bridges = [(if_nametoindex("inner").unwrap(), bridge)].into();
    (container, neighbour, LocalPolicy { bridges, ..LocalPolicy::default() })
}

#[test]
#[ignore = "needs root"]
fn input_rules_of_the_host_decide_on_clients() {
    in_new_namespace(|| {
        let (container, neighbour, mut policy) = site();
        for version in &VERSIONS {
            for host in [at(version.any, 8080), at(version.host, 8081)] {
                let container = at(version.container, 80);
                policy.ports.extend([true, false].map(|is_udp| PortForward { is_udp, host, container }));
            }
        }
        let mut firewall = LocalFirewall::default();
        firewall.apply(policy.clone()).unwrap();
        assert!(firewall.has(&policy), "{:?}", firewall.check_admission());

        let listener = container.run(|| TcpListener::bind("[::]:80").unwrap());
        let server = container.run(|| UdpSocket::bind("[::]:80").unwrap());
        server.set_read_timeout(Some(PATIENCE)).unwrap();
        let send = |version: &Version, port, length| {
            let client = neighbour.run(|| UdpSocket::bind(at(version.any, 0)).unwrap());
            client.set_read_timeout(Some(PATIENCE)).unwrap();
            client.connect(at(version.host, port)).unwrap();
            client.send(&vec![7; length]).unwrap();
            client
        };

        // The second chain is firewalld's reverse path filter.
        let mine = "table inet mine {
            chain in { type filter hook input priority 0; meta l4proto { tcp, udp } th dport 8080-8081 reject; }
            chain path { type filter hook prerouting priority 10; meta l4proto { tcp, udp } \
                meta nfproto ipv6 fib saddr . mark . iif oif missing drop; }
        }";
        nft::load(mine).unwrap();
        // The kernel limits the rate of its rejections.
        sh("cd /proc/sys/net; echo 0 | tee ipv4/icmp_ratelimit ipv6/icmp/ratelimit >/dev/null");
        for version in &VERSIONS {
            for port in [8080, 8081] {
                assert_eq!(neighbour.dial(version.host, port).unwrap_err().kind(), ErrorKind::ConnectionRefused);
                assert_eq!(send(version, port, 1).recv(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionRefused);
            }
        }
        assert_eq!(foreign::listed_ports(&knocked()).len(), 4);

        // A neighbour's IPv6 packets are not fragmented on the way.
        container.run(|| sh("ip link set eth0 mtu 1400"));
        neighbour
            .run(|| sh("ip -6 route replace default via 2001:db8::1; ip -6 route add 2001:db8::1 dev eth0 mtu 1400"));
        nft::load("flush chain inet mine in").unwrap();
        for version in &VERSIONS {
            let client: IpAddr = version.neighbour.parse().unwrap();
            for (port, length) in [(8080, 1), (8081, 4000)] {
                let _open = neighbour.dial(version.host, port).unwrap();
                assert_eq!(listener.accept().unwrap().1.ip().to_canonical(), client);

                let socket = send(version, port, length);
                let (received, from) = server.recv_from(&mut [0; 5000]).unwrap();
                assert_eq!((received, from.ip().to_canonical()), (length, client));
                server.send_to(b"!", from).unwrap();
                socket.recv(&mut [0]).unwrap();
            }
        }
        assert_eq!(knocked(), "");

        firewall.remove().unwrap();
        assert!(if_nametoindex(Shortcut::CONTAINERS.sender).is_err());
    });
}

#[test]
#[ignore = "needs root"]
fn forward_rules_that_name_an_interface_still_apply() {
    in_new_namespace(|| {
        let (container, neighbour, mut policy) = site();
        for version in &VERSIONS {
            for port in [8080, 8081, 8082] {
                let host = at(version.any, port);
                policy.ports.insert(PortForward { is_udp: false, host, container: at(version.container, 80) });
            }
        }
        let mut firewall = LocalFirewall::default();
        firewall.apply(policy.clone()).unwrap();
        let _listener = container.run(|| TcpListener::bind("[::]:80").unwrap());

        let mine = r#"table inet mine {
            chain in { type filter hook input priority 0; iifname "outer" tcp dport 8081 reject with tcp reset; }
            chain through { type filter hook forward priority 0; ct state established,related accept
                iifname "outer" meta l4proto tcp ct original proto-dst 8082 reject with tcp reset; }
        }"#;
        nft::load(mine).unwrap();
        firewall.check(&Changed::everything());
        firewall.apply(policy).unwrap();
        firewall.check_admission().unwrap();

        for version in &VERSIONS {
            neighbour.dial(version.host, 8080).unwrap();
            for port in [8081, 8082] {
                assert_eq!(neighbour.dial(version.host, port).unwrap_err().kind(), ErrorKind::ConnectionRefused);
            }
        }
    });
}

#[test]
#[ignore = "needs root"]
fn only_chosen_containers_reach_cloud_metadata() {
    in_new_namespace(|| {
        let (container, neighbour, closed) = site();
        neighbour.run(|| sh("ip address add 169.254.169.254 dev eth0; ip address add fd00:ec2::254 dev eth0 nodad"));
        sh("ip route add 169.254.169.254 via 192.0.2.2; ip route add fd00:ec2::254 via 2001:db8::2
            cd /proc/sys/net; echo 0 | tee ipv4/icmp_ratelimit ipv6/icmp/ratelimit >/dev/null");
        let _stand_in = neighbour.run(|| ["[::]:80", "[::]:53"].map(|address| TcpListener::bind(address).unwrap()));

        let metadata = VERSIONS.iter().map(|version| version.container.parse().unwrap()).collect();
        let open = LocalPolicy { metadata, ..closed.clone() };
        let mut firewall = LocalFirewall::default();
        nft::load(&Rules::default().script()).unwrap();

        // On a cluster network, the container has a link like a task.
        for group in [BRIDGE_GROUP, TASK_GROUP] {
            sh(&format!("ip link set inner group {group}"));
            for (policy, is_open) in [(&closed, false), (&open, true)] {
                firewall.apply(policy.clone()).unwrap();
                for version in &VERSIONS {
                    container.dial(version.neighbour, 80).unwrap();
                    assert_eq!(container.dial(version.metadata, 80).is_ok(), is_open, "{group}: {}", version.metadata);
                    if group == BRIDGE_GROUP {
                        container.dial(version.metadata, 53).unwrap();
                    }
                }
            }
        }
    });
}
