//! Tests paths whose MTU drops, and nodes with jumbo frames.

use std::net::TcpStream;

use shoal_overlay::MTU_MAX;
use shoal_overlay::tunnel::ping;

use super::*;

/// The most that IPv4, UDP and QUIC add to an inner packet.
const OVERHEAD: u16 = 66;

/// Two connected nodes with one task each.
struct Cluster {
    pair: Pair,
    near: Task,
    far: Task,
    ways: [(IpAddr, IpAddr); 2],
}

impl Cluster {
    fn new(cable_mtu: u32, mtus: [u16; 2], framing: Framing) -> Self {
        let ca = Ca::new();
        let hosts = [Host::new(), Host::new()];
        hosts[0].join(UNDERLAY[0], &hosts[1], UNDERLAY[1], cable_mtu);
        let mut pair = Pair { hosts, tls: [ca.issue(node(0)), ca.issue(node(1))], nodes: [None, None] };

        for (number, mtu) in (0..2).zip(mtus) {
            pair.start_with(number, OverlayConfig { mtu, framing, ..config(number, &pair.tls[usize::from(number)]) });
        }
        let (near, from) = pair.task(0, 2);
        let (far, to) = pair.task(1, 2);
        pair.wait_connected();

        let cluster = Self { pair, near, far, ways: pairs(from, to) };
        // A veth pair would otherwise carry a batch of datagrams as one packet, whatever its MTU.
        cluster.on_both_hosts("ip link set cable0 gso_max_segs 1");
        cluster
    }

    fn on_both_hosts(&self, line: &'static str) {
        for host in &self.pair.hosts {
            let output = host.run(move || undisturbed(|| Command::new("sh").args(["-ec", line]).output())).unwrap();
            assert!(output.status.success(), "{output:?}");
        }
    }

    fn path_mtu(&self, from: u8) -> Option<u16> {
        self.pair.node(from).paths().borrow().get(&node(1 - from)).map(|path| path.mtu)
    }

    fn wait_for_path_mtu(&self, mtu: u16) {
        wait_until(&format!("both nodes use an MTU of {mtu}"), || (0..2).all(|from| self.path_mtu(from) == Some(mtu)));
    }

    /// Checks that TCP and a datagram above the default MTU arrive intact over IPv4 and IPv6.
    fn carries(&self) {
        for (from, to) in self.ways {
            assert!(self.near.exchange_tcp((to, self.far.echo_tcp(to)).into(), bytes(200_000)), "{to}");
            let echo = (to, self.far.echo_udp(to)).into();
            wait_until("a long datagram comes back", || self.near.ping_udp(from, echo, bytes(2000)));
        }
    }

    /// Returns the size of the TCP payload that the first task sends to the second in one packet.
    fn segment_bytes(&self, to: IpAddr) -> u32 {
        let port = self.far.echo_tcp(to);
        let stream = self.near.run(move || TcpStream::connect((to, port))).unwrap();
        socket2::SockRef::from(&stream).tcp_mss().unwrap()
    }
}

/// Returns the MTU that a task uses for a destination. This sends nothing.
fn route_mtu(task: &Task, to: IpAddr) -> u16 {
    let output = task.run(move || {
        let line = format!("ip route get {to}; ip link show eth0");
        undisturbed(|| Command::new("sh").args(["-ec", &line]).output())
    });
    let text = String::from_utf8(output.unwrap().stdout).unwrap();
    text.split_whitespace().skip_while(|word| *word != "mtu").nth(1).unwrap().parse().unwrap()
}

/// One loss is never enough for quinn alone, so this test fails without the probes.
#[test]
#[ignore = "needs root"]
fn one_lost_packet_reveals_a_smaller_mtu() {
    let on_the_host = "ip link set cable0 mtu 1280";
    let on_the_path = "nft 'table ip path { chain in { type filter hook input priority 0; \
                       iifname cable0 meta length > 1280 drop; }; }'";

    for reduction in [on_the_host, on_the_path] {
        let cluster = Cluster::new(1500, [MTU; 2], Framing::Quic);
        cluster.wait_for_path_mtu(MTU);
        cluster.on_both_hosts(reduction);

        let (from, to) = cluster.ways[0];
        assert!(!cluster.near.ping_udp(from, (to, cluster.far.echo_udp(to)).into(), bytes(1300)));
        wait_until("the MTU is lowered", || cluster.path_mtu(0).is_some_and(|mtu| mtu <= 1280 - OVERHEAD));
        cluster.carries();
    }
}

/// A longer ping would travel in two short fragments, and would arrive although TCP segments do not.
#[test]
#[ignore = "needs root"]
fn ping_of_a_path_fills_a_datagram() {
    let cluster = Cluster::new(1400, [MTU; 2], Framing::Quic);
    cluster.wait_for_path_mtu(1400 - OVERHEAD);
    cluster.on_both_hosts("ip link set cable0 mtu 1280");

    let peer = IpAddr::from(block(1).node().v4.unwrap());
    let size = ping::full_size(cluster.pair.node(0).paths().borrow().get(&node(1)));
    let asked = BTreeMap::from([(peer, size)]);
    cluster.pair.hosts[0].run(move || ping::silent(asked)).unwrap();

    wait_until("the MTU is lowered", || cluster.path_mtu(0).is_some_and(|mtu| mtu <= 1280 - OVERHEAD));
}

#[test]
#[ignore = "needs root"]
fn jumbo_frames_are_used_only_inside_the_cluster() {
    for framing in [Framing::Quic, Framing::DataChannel] {
        let cluster = Cluster::new(9000, [MTU_MAX; 2], framing);
        cluster.carries();
        cluster.wait_for_path_mtu(MTU_MAX);

        for (_, to) in cluster.ways {
            assert!(cluster.segment_bytes(to) > 5000, "{to}");
        }
        for outside in ["198.51.100.1", "2001:db8::1"] {
            assert_eq!(route_mtu(&cluster.near, outside.parse().unwrap()), MTU, "{outside}");
        }
    }
}

#[test]
#[ignore = "needs root"]
fn jumbo_nodes_work_over_a_small_path() {
    for framing in [Framing::Quic, Framing::DataChannel] {
        let cluster = Cluster::new(1500, [MTU_MAX; 2], framing);
        cluster.carries();

        let asked = BTreeMap::from([(IpAddr::from(block(1).node().v4.unwrap()), MTU_MAX)]);
        wait_until("a packet of the full MTU comes back", || {
            let asked = asked.clone();
            cluster.pair.hosts[0].run(move || ping::silent(asked)).unwrap().is_empty()
        });
    }
}

#[test]
#[ignore = "needs root"]
fn nodes_may_disagree_about_the_mtu() {
    for mtus in [[MTU_MAX, MTU], [MTU, MTU_MAX]] {
        Cluster::new(9000, mtus, Framing::Quic).carries();
    }
}

#[test]
#[ignore = "needs root"]
fn running_tasks_follow_a_new_mtu() {
    let mut cluster = Cluster::new(9000, [MTU, MTU_MAX], Framing::Quic);
    for mtu in [MTU_MAX, MTU] {
        cluster.pair.stop(0);
        let config = OverlayConfig { mtu, ..config(0, &cluster.pair.tls[0]) };
        cluster.pair.start_with(0, config);
        block_on(cluster.pair.node(0).attach(&key(0, 2), cluster.near.pid(), block(0).host(2))).unwrap();
        cluster.pair.wait_connected();

        for (_, to) in cluster.ways {
            assert_eq!(route_mtu(&cluster.near, to), mtu, "{to}");
        }
        cluster.carries();
    }
}
