//! Tests that large clusters open tunnels on demand, and that a tunnel that is not needed never looks like a failure.

use shoal_overlay::{MeshConfig, PathHints, Via};

use super::support::DEADLINE;
use super::support::host::CABLE;
use super::*;

const IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// Long enough for the idle timeout and the slowest tick.
const SETTLE_TIME: Duration = Duration::from_secs(3);

fn id(number: u16) -> NodeId {
    let mut id = [1; 32];
    id[..2].copy_from_slice(&number.to_be_bytes());
    NodeId(id)
}

fn underlay(number: u16) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(198, 18, 0, 1).to_bits() + u32::from(number))
}

fn route(number: u16) -> PeerRoute {
    PeerRoute { endpoint: (underlay(number), PORT).into(), block: Block::derive(&SHOAL, &id(number), None) }
}

fn ring(own: u16, size: u16) -> Routes {
    let peers = (0..size).filter(|number| *number != own).map(|number| (id(number), route(number))).collect();
    Routes { own: route(own).block, peers }
}

fn sh(host: &Host, script: String) {
    let mut child = host.run(move || undisturbed(|| Command::new("sh").args(["-ec", &script]).spawn())).unwrap();
    assert!(child.wait().unwrap().success());
}

/// Nodes on one switch, in the order of the ring.
struct Lan {
    nodes: BTreeMap<u16, (Overlay, Host)>,
    switch: Host,
    ca: Ca,
}

impl Lan {
    /// Starts one node for each full mesh limit. The nodes have no routes.
    fn new(limits: &[usize]) -> Self {
        let mut lan = Self { nodes: BTreeMap::new(), switch: Host::new(), ca: Ca::new() };
        sh(&lan.switch, "ip link add switch up type bridge".to_owned());
        for (number, &full_mesh_limit) in (0..).zip(limits) {
            lan.add(number, MeshConfig { full_mesh_limit, idle_timeout: IDLE_TIMEOUT });
        }
        lan
    }

    fn add(&mut self, number: u16, mesh: MeshConfig) {
        let host = Host::new();
        let thread = host.run(nix::unistd::gettid);
        let cable = format!("type veth peer name {CABLE} netns {thread}");
        sh(&self.switch, format!("ip link add port{number} up master switch {cable}"));
        sh(&host, format!("ip address add {}/16 dev {CABLE}; ip link set {CABLE} up", underlay(number)));

        let config = OverlayConfig { node: id(number), mesh, threads: 1, ..config(0, &self.ca.issue(id(number))) };
        let overlay = host.run(move || Overlay::start(config)).unwrap();
        self.nodes.insert(number, (overlay, host));
    }

    fn node(&self, number: u16) -> &Overlay {
        &self.nodes[&number].0
    }

    /// Tells the first `size` nodes that they are the cluster.
    fn set_size(&self, size: u16) {
        for (&number, (overlay, _)) in self.nodes.range(..size) {
            block_on(overlay.set_routes(ring(number, size), &[])).unwrap();
        }
    }

    fn socket(&self, number: u16) -> UdpSocket {
        let socket = self.nodes[&number].1.run(move || UdpSocket::bind((route(number).block.node().v6, 0))).unwrap();
        socket.set_read_timeout(Some(DEADLINE)).unwrap();
        socket
    }

    #[track_caller]
    fn wait_for_tunnels(&self, number: u16, connected: &[u16], idle: usize) {
        let expected: BTreeSet<_> = connected.iter().copied().map(id).collect();
        wait_until(&format!("node {number} has tunnels to {connected:?}"), || {
            let stats = self.node(number).stats();
            stats.connected == expected && stats.idle.len() == idle && stats.unconnected.is_empty()
        });
    }
}

#[test]
#[ignore = "needs root"]
fn first_packet_opens_a_tunnel_that_closes_quietly() {
    let lan = Lan::new(&[0, 0]);
    lan.set_size(2);
    let sockets = [0, 1].map(|number| lan.socket(number));

    for (from, to) in [(1, 0), (0, 1)] {
        lan.wait_for_tunnels(0, &[], 1);
        lan.wait_for_tunnels(1, &[], 1);
        sockets[from].send_to(&bytes(1300), sockets[to].local_addr().unwrap()).unwrap();
        assert_eq!(sockets[to].recv(&mut [0; 2000]).unwrap(), 1300);
    }

    lan.wait_for_tunnels(0, &[], 1);
    lan.node(0).check_host(id(1));
    // A missing tunnel would make the peer unreachable after 5 s.
    std::thread::sleep(2 * SETTLE_TIME);
    for number in [0, 1] {
        assert!(lan.node(number).silent_peers().borrow().is_empty());
        lan.wait_for_tunnels(number, &[], 1);
    }
}

#[test]
#[ignore = "needs root"]
fn tunnels_follow_the_size_of_the_cluster() {
    let lan = Lan::new(&[3; 4]);
    lan.set_size(3);
    lan.wait_for_tunnels(0, &[1, 2], 0);

    lan.set_size(4);
    lan.wait_for_tunnels(0, &[1, 3], 1);
    lan.wait_for_tunnels(1, &[0, 2], 1);

    lan.set_size(3);
    lan.wait_for_tunnels(0, &[1, 2], 0);
}

#[test]
#[ignore = "needs root"]
fn full_mesh_ends_above_64_nodes() {
    let mut lan = Lan::new(&[]);
    lan.add(0, MeshConfig::default());

    for (size, dialled, idle) in [(65, 16, 48), (64, 63, 0)] {
        lan.set_size(size);
        wait_until(&format!("{dialled} of {size} nodes are dialled"), || {
            let stats = lan.node(0).stats();
            stats.unconnected.len() == dialled && stats.idle.len() == idle
        });
    }
}

/// Node 1 has a higher limit, node 2 is behind NAT, and node 3 knows that node 0 is.
#[test]
#[ignore = "needs root"]
fn tunnel_stays_open_if_one_side_needs_it() {
    let lan = Lan::new(&[0, 5, 0, 0, 0]);
    let across_nat = PathHints { crosses_nat: true, ..PathHints::default() };
    lan.node(2).set_path_hints([(id(1), PathHints { sees_us_translated: true, ..across_nat.clone() })].into());
    lan.node(3).set_path_hints([(id(0), across_nat)].into());
    lan.set_size(5);
    lan.wait_for_tunnels(0, &[1, 2, 3], 1);

    // Once the handshakes are over, a firewall against QUIC's long headers would keep a closed tunnel closed.
    std::thread::sleep(SETTLE_TIME);
    lan.wait_for_tunnels(0, &[1, 2, 3], 1);
    drop_incoming(&lan, 0, "udp dport 7946 @th,64,1 1");
    std::thread::sleep(SETTLE_TIME);
    lan.wait_for_tunnels(0, &[1, 2, 3], 1);
}

fn drop_incoming(lan: &Lan, number: u16, matches: &str) {
    let chain = format!("chain in {{ type filter hook input priority 0; {matches} drop; }}");
    sh(&lan.nodes[&number].1, format!("nft 'table ip cut {{ {chain}; }}'"));
}

#[test]
#[ignore = "needs root"]
fn restarted_node_dials_the_peers_that_were_not_idle() {
    let mut lan = Lan::new(&[0, 0]);
    lan.set_size(3);
    lan.add(2, MeshConfig { full_mesh_limit: 0, ..MeshConfig::default() });
    lan.node(2).resume(ring(2, 3), &[id(0)].into());
    lan.wait_for_tunnels(2, &[1], 1);
}

/// Nodes 0 and 3 have no common neighbour.
#[test]
#[ignore = "needs root"]
fn broken_link_is_avoided_until_a_neighbour_relays() {
    let lan = Lan::new(&[2; 6]);
    drop_incoming(&lan, 0, &format!("ip saddr {}", underlay(3)));
    lan.set_size(6);
    lan.wait_for_tunnels(0, &[1, 5], 3);

    let [from, to] = [0, 3].map(|number| lan.socket(number));
    from.send_to(b"", to.local_addr().unwrap()).unwrap();
    wait_until("the peer is avoided", || lan.node(0).silent_peers().borrow().contains_key(&id(3)));

    lan.node(2).set_relay_limit(100);
    wait_until("the neighbour relays", || {
        lan.node(0).paths().borrow().get(&id(3)).is_some_and(|path| path.via == Via::Relay(id(2)))
    });
    lan.wait_for_tunnels(0, &[1, 2, 3, 5], 1);
}

/// Returns a number from the first line of a file that starts with `prefix`.
fn number_in(path: &str, prefix: &str, column: usize) -> u64 {
    let text = std::fs::read_to_string(path).unwrap();
    let line = text.lines().find_map(|line| line.trim_start().strip_prefix(prefix)).unwrap();
    line.split_whitespace().nth(column).unwrap().parse().unwrap()
}

fn threads() -> BTreeSet<String> {
    std::fs::read_dir("/proc/self/task").unwrap().map(|entry| entry.unwrap().path().display().to_string()).collect()
}

/// Measures one node without task traffic. Its 16 neighbours are real, and the other peers exist only in its routes.
/// Run it alone, because it measures the memory of the process, which includes the neighbours' ends of the tunnels.
#[test]
#[ignore = "a benchmark that needs root"]
fn figures_of_tunnels_on_demand() {
    const OWN: u16 = 8;
    const SECONDS: u64 = 30;

    let mut lan = Lan::new(&[]);
    let neighbours: Vec<u16> = (0..=2 * OWN).filter(|number| *number != OWN).collect();
    for &number in &neighbours {
        lan.add(number, MeshConfig { full_mesh_limit: 0, ..MeshConfig::default() });
    }
    lan.set_size(2 * OWN + 1);

    let other_threads = threads();
    let memory = || number_in("/proc/self/status", "RssAnon:", 0);
    let other_memory = memory();
    lan.add(OWN, MeshConfig::default());
    let own_threads = &threads() - &other_threads;
    let cpu = || own_threads.iter().map(|path| number_in(&format!("{path}/schedstat"), "", 0)).sum::<u64>();
    let sent = || lan.nodes[&OWN].1.run(|| number_in("/proc/thread-self/net/dev", &format!("{CABLE}:"), 8));

    for size in [100, 1000] {
        block_on(lan.node(OWN).set_routes(ring(OWN, size), &[])).unwrap();
        lan.wait_for_tunnels(OWN, &neighbours, usize::from(size) - neighbours.len() - 1);
        std::thread::sleep(SETTLE_TIME);

        let cpu_before = cpu();
        let sent_before = sent();
        std::thread::sleep(Duration::from_secs(SECONDS));
        println!(
            "{size} nodes: {} tunnels, {:.3} % of a core, {} KiB, {} bytes/s sent",
            lan.node(OWN).stats().connected.len(),
            100.0 * Duration::from_nanos((cpu() - cpu_before) / SECONDS).as_secs_f64(),
            memory().saturating_sub(other_memory),
            (sent() - sent_before) / SECONDS,
        );
    }
}
