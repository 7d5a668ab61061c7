//! Tests the overlay between real network namespaces: connectivity, authentication, spoofing and restarts.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "a test that cannot go on should stop")]

/// Runs each function as the two tests `NAME::quic` and `NAME::channel`, so that both framings meet one standard.
macro_rules! test_both_framings {
    ($($name:ident),+ $(,)?) => {$(
        mod $name {
            #[test]
            #[ignore = "needs root"]
            fn quic() {
                super::$name(shoal_overlay::Framing::Quic);
            }

            #[test]
            #[ignore = "needs root"]
            fn channel() {
                super::$name(shoal_overlay::Framing::DataChannel);
            }
        }
    )+};
}

#[path = "overlay/balancing.rs"]
mod balancing;
#[path = "overlay/channel.rs"]
mod channel;
#[path = "overlay/demand.rs"]
mod demand;
#[path = "overlay/mtu.rs"]
mod mtu;
#[path = "overlay/rebinding.rs"]
mod rebinding;
#[path = "overlay/silence.rs"]
mod silence;
mod support;
#[path = "overlay/threads.rs"]
mod threads;

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_cluster::address::{Addresses, Block};
use shoal_cluster::id::NodeId;
use shoal_cluster::plan::routes::{PeerRoute, Routes};
use shoal_overlay::{
    DropReason, Framing, INTERFACE, LinkError, MTU, Overlay, OverlayConfig, OverlayError, TunError, TunnelError,
};

use support::host::Host;
use support::identity::{Ca, SERVER_NAME, Tls};
use support::task::{Task, exchange_tcp, ping_udp, undisturbed};
use support::{block_on, wait_until};

const SHOAL: [u8; 32] = [7; 32];
const PORT: u16 = 7946;
const UNDERLAY: [Ipv4Addr; 2] = [Ipv4Addr::new(192, 0, 2, 1), Ipv4Addr::new(192, 0, 2, 2)];

/// Node 0 has the lower id.
fn node(number: u8) -> NodeId {
    NodeId([number + 1; 32])
}

fn block(number: u8) -> Block {
    Block::derive(&SHOAL, &node(number), Some(u16::from(number) + 5))
}

fn peer(number: u8) -> PeerRoute {
    PeerRoute { endpoint: SocketAddr::new(UNDERLAY[usize::from(number)].into(), PORT), block: block(number) }
}

fn routes(own: u8, peers: &[u8]) -> Routes {
    Routes { own: block(own), peers: peers.iter().map(|&n| (node(n), peer(n))).collect() }
}

fn config(number: u8, tls: &Tls) -> OverlayConfig {
    OverlayConfig {
        node: node(number),
        listen: SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), PORT),
        interface: INTERFACE.to_owned(),
        inherited_interface: None,
        framing: Framing::Quic,
        mtu: MTU,
        pool: Default::default(),
        threads: 2 + usize::from(number),
        mesh: Default::default(),
        server: tls.server.clone(),
        client: tls.client.clone(),
        server_name: SERVER_NAME.to_owned(),
        identify: tls.identify.clone(),
    }
}

/// Two hosts connected by a veth pair, with a node on each host.
struct Pair {
    hosts: [Host; 2],
    tls: [Tls; 2],
    nodes: [Option<Overlay>; 2],
}

impl Pair {
    fn new() -> Self {
        let ca = Ca::new();
        Self::with([ca.issue(node(0)), ca.issue(node(1))], 1500)
    }

    fn with(tls: [Tls; 2], mtu: u32) -> Self {
        Self::with_framing(tls, mtu, [Framing::Quic; 2])
    }

    fn with_framing(tls: [Tls; 2], mtu: u32, framing: [Framing; 2]) -> Self {
        let _ = tracing_subscriber::fmt().with_env_filter("shoal_overlay=debug").with_test_writer().try_init();
        let hosts = [Host::new(), Host::new()];
        hosts[0].join(UNDERLAY[0], &hosts[1], UNDERLAY[1], mtu);
        let mut pair = Self { hosts, tls, nodes: [None, None] };
        for (number, framing) in (0..2).zip(framing) {
            pair.start_with(number, OverlayConfig { framing, ..config(number, &pair.tls[usize::from(number)]) });
        }
        pair
    }

    fn start(&mut self, number: u8) {
        self.start_with(number, config(number, &self.tls[usize::from(number)]));
    }

    fn start_with(&mut self, number: u8, config: OverlayConfig) {
        let node = self.hosts[usize::from(number)].run(move || Overlay::start(config)).unwrap();
        block_on(node.set_routes(routes(number, &[1 - number]), &[])).unwrap();
        self.nodes[usize::from(number)] = Some(node);
    }

    /// Stops a node and releases its port and its interface.
    fn stop(&mut self, number: u8) {
        undisturbed(|| self.nodes[usize::from(number)] = None);
    }

    fn node(&self, number: u8) -> &Overlay {
        self.nodes[usize::from(number)].as_ref().unwrap()
    }

    fn connected(&self, number: u8) -> bool {
        self.node(number).stats().connected == BTreeSet::from([node(1 - number)])
    }

    fn wait_connected(&self) -> Duration {
        wait_until("both nodes are connected", || self.connected(0) && self.connected(1))
    }

    /// Starts a task on a node, with host number `host` of its block.
    fn task(&self, number: u8, host: u8) -> (Task, Addresses) {
        let task = Task::new();
        let addresses = block(number).host(host);
        block_on(self.node(number).attach(&key(number, host), task.pid(), addresses)).unwrap();
        (task, addresses)
    }
}

fn key(number: u8, host: u8) -> String {
    format!("task-{number}-{host}")
}

fn bytes(length: usize) -> Vec<u8> {
    (0..length).map(|n| (n * 31 % 251) as u8).collect()
}

fn pairs(a: Addresses, b: Addresses) -> [(IpAddr, IpAddr); 2] {
    [(a.v4.unwrap().into(), b.v4.unwrap().into()), (a.v6.into(), b.v6.into())]
}

#[test]
#[ignore = "needs root"]
fn tcp_and_udp_work_between_nodes() {
    check_tcp_and_udp(&Pair::new());
}

#[test]
#[ignore = "needs root"]
fn tcp_and_udp_work_with_chacha20() {
    let ca = Ca::preferring_chacha20();
    check_tcp_and_udp(&Pair::with([ca.issue(node(0)), ca.issue(node(1))], 1500));
}

fn check_tcp_and_udp(pair: &Pair) {
    let (near, near_addresses) = pair.task(0, 2);
    let (far, far_addresses) = pair.task(1, 2);
    pair.wait_connected();

    for (from, to) in pairs(near_addresses, far_addresses) {
        let port = far.echo_udp(to);
        for length in [100, 1250] {
            wait_until(&format!("udp of {length} bytes to {to}"), || {
                near.ping_udp(from, (to, port).into(), bytes(length))
            });
        }
        let port = far.echo_tcp(to);
        assert!(near.exchange_tcp((to, port).into(), bytes(1 << 20)), "1 MiB by tcp to {to}");
    }

    let sent = pair.node(0).stats();
    let received = pair.node(1).stats();
    assert!(sent.bytes_out > 2 << 20 && received.bytes_in > 2 << 20, "{sent:?} {received:?}");
}

#[test]
#[ignore = "needs root"]
fn nodes_and_local_tasks_are_reachable() {
    let pair = Pair::new();
    let (near, near_addresses) = pair.task(0, 2);
    let (neighbour, neighbour_addresses) = pair.task(0, 3);
    let (far, far_addresses) = pair.task(1, 2);
    pair.wait_connected();

    for (from, to) in pairs(near_addresses, neighbour_addresses) {
        let port = neighbour.echo_tcp(to);
        assert!(near.exchange_tcp((to, port).into(), bytes(1000)), "{from} to its neighbour {to}");
    }

    for (from, own) in pairs(near_addresses, block(0).node()) {
        let server = pair.hosts[0].run(move || UdpSocket::bind((own, 0)).unwrap());
        let port = server.local_addr().unwrap().port();
        let asked = near.spawn(move || ping_udp(from, (own, port).into(), b"name?"));
        let mut buffer = [0; 100];
        let (length, asker) = server.recv_from(&mut buffer).unwrap();
        assert_eq!(asker.ip(), from);
        server.send_to(&buffer[..length], asker).unwrap();
        assert!(asked.join().unwrap(), "{from} to its node {own}");
    }

    for (_, to) in pairs(near_addresses, far_addresses) {
        let port = far.echo_tcp(to);
        assert!(pair.hosts[0].run(move || exchange_tcp((to, port).into(), bytes(1000))), "node to {to}");
    }
}

#[test]
#[ignore = "needs root"]
fn unused_addresses_fail_quickly() {
    let pair = Pair::new();
    let (near, near_addresses) = pair.task(0, 2);
    pair.wait_connected();

    block_on(pair.node(0).set_routes(routes(0, &[1]), &["10.64.14.0/24".parse().unwrap()])).unwrap();
    let nobody = [block(0).host(99), block(1).host(99), block(9).host(2)];
    for (_, to) in nobody.into_iter().flat_map(|addresses| pairs(near_addresses, addresses)) {
        let begin = Instant::now();
        assert!(!near.exchange_tcp((to, 80).into(), bytes(1)), "{to}");
        assert!(begin.elapsed() < Duration::from_secs(15), "{to} took {:?}", begin.elapsed());
    }

    assert!(pair.node(0).stats().dropped(DropReason::NoTask) > 0);
    assert!(pair.node(0).stats().dropped(DropReason::NoRoute) > 0);
}

#[test]
#[ignore = "needs root"]
fn rejects_a_certificate_from_another_ca() {
    let ours = Ca::new();
    let foreign = Ca::new();
    // The second peer trusts our CA, so only our side can reject the connection.
    for stranger in [foreign.issue(node(1)), foreign.issue_trusting(node(1), &ours)] {
        let pair = Pair::with([ours.issue(node(0)), stranger], 1500);
        let (near, near_addresses) = pair.task(0, 2);
        let (far, far_addresses) = pair.task(1, 2);

        let begin = Instant::now();
        while begin.elapsed() < Duration::from_secs(4) {
            assert!(!pair.connected(0) && !pair.connected(1));
            std::thread::sleep(Duration::from_millis(5));
        }

        for (from, to) in pairs(near_addresses, far_addresses) {
            let port = far.echo_udp(to);
            assert!(!near.ping_udp(from, (to, port).into(), bytes(10)));
        }
        assert_eq!((pair.node(0).stats().packets_in, pair.node(1).stats().packets_in), (0, 0));
    }
}

#[test]
#[ignore = "needs root"]
fn rejects_nodes_missing_from_the_routes() {
    let pair = Pair::new();
    pair.wait_connected();

    block_on(pair.node(0).set_routes(routes(0, &[]), &[])).unwrap();
    wait_until("the connection is closed", || !pair.connected(0) && !pair.connected(1));
    std::thread::sleep(Duration::from_secs(1));
    assert!(!pair.connected(0) && !pair.connected(1));

    block_on(pair.node(0).set_routes(routes(0, &[1]), &[])).unwrap();
    pair.wait_connected();
}

#[test]
#[ignore = "needs root"]
fn ignores_garbage_on_the_tunnel_port() {
    let pair = Pair::new();
    let target = SocketAddr::new(UNDERLAY[1].into(), PORT);
    pair.hosts[0].run(move || {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        for n in 0..2000usize {
            let mut junk = bytes(n % 1400);
            // Every second datagram looks like the start of a QUIC handshake.
            if let (0, [first, _, _, _, version, ..]) = (n % 2, &mut junk[..]) {
                *first |= 0xc0;
                *version = 1;
            }
            let _ = socket.send_to(&junk, target);
        }
    });

    pair.wait_connected();
    let (near, near_addresses) = pair.task(0, 2);
    let (far, far_addresses) = pair.task(1, 2);
    let (from, to) = pairs(near_addresses, far_addresses)[0];
    let port = far.echo_udp(to);
    wait_until("a ping is answered", || near.ping_udp(from, (to, port).into(), bytes(10)));
}

/// Starts handshakes with the first node from the second host. They stall because the responses are never read.
fn begin_handshakes(pair: &Pair, count: usize) {
    let client = Arc::clone(&pair.tls[1].client);
    pair.hosts[1].run(move || {
        let way = UdpSocket::bind("127.0.0.1:0").unwrap();
        way.set_read_timeout(Some(Duration::from_millis(2))).unwrap();
        let out = UdpSocket::bind((UNDERLAY[1], 0)).unwrap();

        let runtime = tokio::runtime::Runtime::new().unwrap();
        let _inside = runtime.enter();
        let endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
        let crypto = quinn::crypto::rustls::QuicClientConfig::try_from(client).unwrap();
        let config = quinn::ClientConfig::new(Arc::new(crypto));

        let mut begun = Vec::new();
        for _ in 0..count {
            begun.push(endpoint.connect_with(config.clone(), way.local_addr().unwrap(), SERVER_NAME).unwrap());
            let mut packet = [0; 2000];
            while let Ok(length) = way.recv(&mut packet) {
                out.send_to(&packet[..length], (UNDERLAY[0], PORT)).unwrap();
            }
        }
    });
}

#[test]
#[ignore = "needs root"]
fn stalled_handshakes_do_not_block_peers() {
    let mut pair = Pair::new();
    pair.wait_connected();
    pair.stop(1);

    // Give the first node a wrong endpoint, so that it has to accept a connection instead of dialling.
    let elsewhere = PeerRoute { endpoint: (UNDERLAY[1], 9).into(), ..peer(1) };
    block_on(pair.node(0).set_routes(Routes { own: block(0), peers: [(node(1), elsewhere)].into() }, &[])).unwrap();
    wait_until("the connection is lost", || !pair.connected(0));
    begin_handshakes(&pair, 300);

    pair.start(1);
    let took = pair.wait_connected();
    assert!(took < Duration::from_secs(3), "connected only after the handshakes timed out: {took:?}");
}

/// Completes a handshake with the node on this host, without sending a hello.
async fn dial_own_host(tls: Tls) -> quinn::Connection {
    let config = quinn::crypto::rustls::QuicClientConfig::try_from(tls.client).unwrap();
    let endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let config = quinn::ClientConfig::new(Arc::new(config));
    let target = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), PORT);
    endpoint.connect_with(config, target, SERVER_NAME).unwrap().await.unwrap()
}

async fn exchange_hellos(connection: &quinn::Connection) {
    let mut hello = connection.open_uni().await.unwrap();
    hello.write_all(&[1, 9, 9, 9, 9, 9, 9, 9, 9, 0]).await.unwrap();
    hello.finish().unwrap();
    connection.accept_uni().await.unwrap().read_to_end(100).await.unwrap();
}

#[test]
#[ignore = "needs root"]
fn busy_peer_may_send_its_hello_late() {
    let mut pair = Pair::new();
    pair.stop(1);
    wait_until("the tunnel is closed", || !pair.connected(0));

    let tls = pair.tls[1].clone();
    let _connection = pair.hosts[0].run(move || {
        block_on(async move {
            let connection = dial_own_host(tls).await;
            tokio::time::sleep(Duration::from_secs(6)).await;
            exchange_hellos(&connection).await;
            tokio::time::sleep(Duration::from_millis(100)).await;
            connection
        })
    });
    wait_until("the late hello opens the tunnel", || pair.connected(0));
}

#[test]
#[ignore = "needs root"]
fn close_request_is_obeyed_and_sent_before_a_restart() {
    let mut pair = Pair::new();
    pair.stop(1);
    wait_until("the tunnel is closed", || !pair.connected(0));

    let tls = pair.tls[1].clone();
    let overlay = pair.nodes[0].take().unwrap();
    pair.hosts[0].run(move || {
        block_on(async move {
            let connection = dial_own_host(tls.clone()).await;
            exchange_hellos(&connection).await;
            connection.send_datagram(vec![4].into()).unwrap();
            let reason = tokio::time::timeout(support::DEADLINE, connection.closed()).await.unwrap();
            assert_matches!(reason, quinn::ConnectionError::ApplicationClosed(_));
            wait_until("the tunnel is closed", || overlay.stats().connected.is_empty());

            let connection = dial_own_host(tls).await;
            exchange_hellos(&connection).await;
            while overlay.stats().connected.is_empty() && connection.close_reason().is_none() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            overlay.suspend().await;
            while connection.read_datagram().await.expect("the request precedes the close") != [4][..] {}
        });
    });
}

#[test]
#[ignore = "needs root"]
fn replaced_connection_delivers_its_last_packets() {
    let mut pair = Pair::new();
    pair.stop(1);
    let from = block(1).host(2).v4.unwrap();
    let to = block(0).node().v4.unwrap();
    let server = pair.hosts[0].run(move || UdpSocket::bind((to, 7)).unwrap());
    server.set_nonblocking(true).unwrap();

    // On a busy machine, the old connection can be closed before the packet is sent.
    wait_until("a packet arrives through the replaced connection", || {
        let tls = pair.tls[1].clone();
        pair.hosts[0].run(move || {
            block_on(async move {
                let old = dial_own_host(tls.clone()).await;
                exchange_hellos(&old).await;
                let new = dial_own_host(tls).await;
                exchange_hellos(&new).await;

                tokio::time::sleep(Duration::from_millis(50)).await;
                let _ = old.send_datagram(udp(from, to, 7, b"late").into());
                tokio::time::timeout(support::DEADLINE, old.closed()).await.unwrap();
            });
        });
        server.recv(&mut [0; 4]).is_ok()
    });
}

#[test]
#[ignore = "needs root"]
fn drops_spoofed_packets_from_a_peer() {
    let ca = Ca::new();
    let liar = ca.issue(node(1));
    let mut pair = Pair::with([ca.issue(node(0)), ca.issue(node(1))], 1500);
    pair.stop(1);

    let victim = block(0).node();
    let port = 5353;
    let server = pair.hosts[0].run(move || UdpSocket::bind((victim.v4.unwrap(), port)).unwrap());
    server.set_read_timeout(Some(Duration::from_secs(2))).unwrap();

    // The spoofing peer is node 1 with a valid certificate. It dials from node 0's own host.
    pair.hosts[0].run(move || {
        block_on(async move {
            let connection = dial_own_host(liar).await;
            exchange_hellos(&connection).await;

            let spoofed = [block(2).host(2), block(0).host(2), Addresses { v4: Some([8, 8, 8, 8].into()), ..victim }];
            for source in spoofed {
                connection.send_datagram(udp(source.v4.unwrap(), victim.v4.unwrap(), port, b"lie").into()).unwrap();
            }
            let relayed = udp(block(1).host(2).v4.unwrap(), block(3).host(2).v4.unwrap(), port, b"relay");
            connection.send_datagram(relayed.into()).unwrap();
            connection.send_datagram(vec![0x45; 30].into()).unwrap();
            let honest = udp(block(1).host(2).v4.unwrap(), victim.v4.unwrap(), port, b"truth");
            connection.send_datagram(honest.into()).unwrap();
            tokio::time::sleep(Duration::from_millis(500)).await;
        });
    });

    let mut buffer = [0; 100];
    let (length, from) = server.recv_from(&mut buffer).unwrap();
    assert_eq!((&buffer[..length], from.ip()), (&b"truth"[..], IpAddr::from(block(1).host(2).v4.unwrap())));
    let stats = pair.node(0).stats();
    assert_eq!(stats.dropped(DropReason::ForeignSource), 3, "{stats:?}");
    assert_eq!(stats.dropped(DropReason::ForeignDestination), 1, "{stats:?}");
    assert_eq!(stats.dropped(DropReason::Malformed), 1, "{stats:?}");
}

/// Returns a UDP packet without a UDP checksum, which IPv4 allows.
fn udp(source: Ipv4Addr, destination: Ipv4Addr, port: u16, payload: &[u8]) -> Vec<u8> {
    let length = (28 + payload.len()) as u16;
    let mut packet = vec![0x45, 0, 0, 0, 0, 0, 0, 0, 64, 17, 0, 0];
    packet[2..4].copy_from_slice(&length.to_be_bytes());
    packet.extend(source.octets());
    packet.extend(destination.octets());
    let sum: u32 = packet.chunks(2).map(|pair| u32::from(u16::from_be_bytes([pair[0], pair[1]]))).sum();
    let sum = !(((sum >> 16) + (sum & 0xffff)) as u16);
    packet[10..12].copy_from_slice(&sum.to_be_bytes());
    packet.extend(port.to_be_bytes());
    packet.extend(port.to_be_bytes());
    packet.extend((length - 20).to_be_bytes());
    packet.extend([0, 0]);
    packet.extend(payload);
    packet
}

/// The link is down while the node stops, so its peer gets no notice, as after SIGKILL or a power failure.
#[test]
#[ignore = "needs root"]
fn killed_node_reconnects_before_the_timeout() {
    for killed in [0u8, 1] {
        let mut pair = Pair::new();
        let (near, near_addresses) = pair.task(0, 2);
        let (far, far_addresses) = pair.task(1, 2);
        pair.wait_connected();

        let host = usize::from(killed);
        pair.hosts[host].plug(false);
        pair.stop(killed);
        pair.hosts[host].plug(true);
        pair.start(killed);

        // A restarted daemon reattaches the tasks that it finds.
        let (task, addresses) = if killed == 0 { (&near, near_addresses) } else { (&far, far_addresses) };
        block_on(pair.node(killed).attach(&key(killed, 2), task.pid(), addresses)).unwrap();
        let took = wait_until("the restarted node is connected", || pair.connected(killed));
        println!("node {killed} was connected again after {took:?}");
        assert!(took < Duration::from_secs(8), "only after the idle timeout: {took:?}");

        for (from, to) in pairs(near_addresses, far_addresses) {
            let port = far.echo_udp(to);
            wait_until("a ping is answered", || near.ping_udp(from, (to, port).into(), bytes(10)));
        }
    }
}

#[test]
#[ignore = "needs root"]
fn reconnects_after_a_link_failure() {
    let pair = Pair::new();
    pair.wait_connected();

    pair.hosts[0].plug(false);
    wait_until("both notice", || !pair.connected(0) && !pair.connected(1));
    pair.hosts[0].plug(true);
    let took = pair.wait_connected();
    println!("connected again {took:?} after the cable was plugged");
}

#[test]
#[ignore = "needs root"]
fn works_over_a_path_with_a_small_mtu() {
    let ca = Ca::new();
    let pair = Pair::with([ca.issue(node(0)), ca.issue(node(1))], 1400);
    let (near, near_addresses) = pair.task(0, 2);
    let (far, far_addresses) = pair.task(1, 2);
    pair.wait_connected();
    for (_, to) in pairs(near_addresses, far_addresses) {
        let port = far.echo_tcp(to);
        assert!(near.exchange_tcp((to, port).into(), bytes(200_000)), "{to}");
    }
}

#[test]
#[ignore = "needs root"]
fn attach_is_idempotent_and_links_are_removed() {
    let mut pair = Pair::new();
    let (near, near_addresses) = pair.task(0, 2);
    let (far, far_addresses) = pair.task(1, 2);
    pair.wait_connected();

    let to = far_addresses.v4.unwrap();
    let port = far.echo_udp(to.into());
    // A datagram may be lost, or late on a busy machine.
    let ping = || near.ping_udp(near_addresses.v4.unwrap().into(), (to, port).into(), bytes(10));
    wait_until("a ping is answered", ping);

    block_on(pair.node(0).attach(&key(0, 2), near.pid(), near_addresses)).unwrap();
    assert_eq!(pair.hosts[0].task_links(), 1);
    wait_until("a ping is answered again", ping);

    // The daemon restarts while the task keeps running.
    pair.stop(0);
    assert!(!pair.hosts[0].has_interface(INTERFACE));
    assert_eq!(pair.hosts[0].task_links(), 1);
    pair.start(0);
    block_on(pair.node(0).attach(&key(0, 2), near.pid(), near_addresses)).unwrap();
    pair.wait_connected();
    wait_until("a ping is answered", ping);

    let (other, _) = pair.task(0, 3);
    assert_eq!(pair.hosts[0].task_links(), 2);
    block_on(pair.node(0).retain(BTreeSet::from([key(0, 2)]))).unwrap();
    assert_eq!(pair.hosts[0].task_links(), 1);
    drop(other);
    block_on(pair.node(0).detach(&key(0, 2))).unwrap();
    block_on(pair.node(0).detach(&key(0, 2))).unwrap();
    assert_eq!(pair.hosts[0].task_links(), 0);

    let (ended, _) = pair.task(0, 4);
    drop(ended);
    wait_until("the link of a dead task is gone", || pair.hosts[0].task_links() == 0);
}

#[test]
#[ignore = "needs root"]
fn attach_rejects_dead_and_host_processes() {
    let pair = Pair::new();
    let task = Task::new();
    let pid = task.pid();
    drop(task);
    let gone = block_on(pair.node(0).attach("gone", pid, block(0).host(9)));
    assert_matches!(gone, Err(LinkError::Namespace { .. }));

    let own = pair.hosts[0].run(|| nix::unistd::gettid().as_raw());
    let same = block_on(pair.node(0).attach("same", own, block(0).host(9)));
    assert_matches!(same, Err(LinkError::OwnNamespace { .. }));
}

#[test]
#[ignore = "needs root"]
fn new_block_changes_the_node_address() {
    let pair = Pair::new();
    let old = block(0).node().v4.unwrap();
    let can_bind = |address: Ipv4Addr| pair.hosts[0].run(move || UdpSocket::bind((address, 0)).is_ok());
    assert!(can_bind(old));

    let moved = Block::derive(&SHOAL, &node(0), Some(77));
    let wanted = Routes { own: moved, ..routes(0, &[1]) };
    block_on(pair.node(0).set_routes(wanted, &[])).unwrap();
    assert!(can_bind(moved.node().v4.unwrap()) && !can_bind(old));

    let unclaimed = Routes { own: Block { v4: None, ..moved }, peers: BTreeMap::new() };
    block_on(pair.node(0).set_routes(unclaimed, &[])).unwrap();
    assert!(!can_bind(moved.node().v4.unwrap()));
    let v6 = moved.node().v6;
    assert!(pair.hosts[0].run(move || UdpSocket::bind((v6, 0)).is_ok()));
}

/// Runs `ip -4 route` on a host for the second node's IPv4 block, and returns the output.
fn ip_route(host: &Host, verb: &'static str) -> String {
    let run = move || Command::new("ip").args(["-4", "route", verb, "10.64.6.0/24"]).output();
    let output = host.run(move || undisturbed(run)).unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns `true` if the route to the IPv4 addresses of the second node leads to this interface.
fn has_route(host: &Host, interface: &str) -> bool {
    ip_route(host, "show").contains(interface)
}

#[test]
#[ignore = "needs root"]
fn restores_a_deleted_route() {
    let pair = Pair::new();
    assert!(has_route(&pair.hosts[0], INTERFACE));

    // The command fails unless it deletes the route. The node may restore it at once.
    ip_route(&pair.hosts[0], "del");
    wait_until("the route is there again", || has_route(&pair.hosts[0], INTERFACE));
}

#[test]
#[ignore = "needs root"]
fn second_node_in_a_namespace_fails_cleanly() {
    let pair = Pair::new();
    let tls = pair.tls[0].clone();
    let same_port = config(0, &tls);
    let mut same_name = config(0, &tls);
    let same_port = pair.hosts[0].run(move || Overlay::start(same_port)).unwrap_err();
    assert_matches!(same_port, OverlayError::Tunnel(TunnelError::PortInUse { .. }));

    same_name.listen.set_port(0);
    let same_name = pair.hosts[0].run(move || Overlay::start(same_name)).unwrap_err();
    assert_matches!(same_name, OverlayError::Tun(TunError::Taken { .. }));

    let mut other = config(0, &tls);
    other.interface = "shoal1".to_owned();
    other.listen.set_port(0);
    let other = pair.hosts[0].run(move || Overlay::start(other)).unwrap();
    assert_ne!(other.listen_address().port(), 0);
    let refused = block_on(other.set_routes(routes(1, &[]), &[]));
    assert_matches!(refused, Err(LinkError::PoolTaken { .. }));

    undisturbed(|| drop(other));
    assert!(has_route(&pair.hosts[0], INTERFACE), "the second node took the route of the first");
    assert!(!pair.hosts[0].has_interface("shoal1"));
    pair.wait_connected();
}
