//! Tests that a node spreads the QUIC traffic of its peers over its threads, whichever side has dialled.

use std::fs;
use std::io::Read;
use std::net::TcpListener;
use std::path::PathBuf;

use super::support::host::CABLE;
use super::*;

/// Node 0 has this many peers, and as many threads.
const PEERS: u8 = 3;
const TRANSFER_BYTES: usize = 8 << 20;

fn route(number: u8) -> PeerRoute {
    PeerRoute { endpoint: ([192, 0, 2, number + 1], PORT).into(), block: block(number) }
}

fn sh(host: &Host, script: String) {
    let mut child = host.run(move || undisturbed(|| Command::new("sh").args(["-ec", &script]).spawn())).unwrap();
    assert!(child.wait().unwrap().success());
}

/// Returns the CPU time of each data thread on `host`, in nanoseconds.
fn cpu_times(host: &Host) -> BTreeMap<PathBuf, u64> {
    let namespace = host.run(|| fs::read_link("/proc/thread-self/ns/net")).unwrap();
    let mut times = BTreeMap::new();

    // The threads of other tests can end at any time.
    for thread in fs::read_dir("/proc/self/task").unwrap().flatten().map(|entry| entry.path()) {
        if fs::read_link(thread.join("ns/net")).is_ok_and(|link| link == namespace)
            && fs::read_to_string(thread.join("comm")).is_ok_and(|name| name.trim() == "shoal-overlay")
        {
            let statistics = fs::read_to_string(thread.join("schedstat")).unwrap();
            times.insert(thread, statistics.split(' ').next().unwrap().parse().unwrap());
        }
    }
    times
}

/// Sends bytes from `host` to a peer and back, and returns the data thread on `host` that did the most work.
fn busiest_thread(host: &Host, peer: &Host, number: u8) -> PathBuf {
    let listener = peer.run(move || TcpListener::bind((block(number).node().v6, 0))).unwrap();
    let address = listener.local_addr().unwrap();
    let echo = std::thread::spawn(move || {
        let (stream, _) = listener.accept().unwrap();
        std::io::copy(&mut (&stream).take(TRANSFER_BYTES as u64), &mut &stream).unwrap();
    });

    let before = cpu_times(host);
    assert!(host.run(move || exchange_tcp(address, bytes(TRANSFER_BYTES))));
    echo.join().unwrap();

    let spent: BTreeMap<_, _> =
        cpu_times(host).into_iter().map(|(thread, time)| (time - before[&thread], thread)).collect();
    println!("peer {number}: {spent:?}");
    spent.into_values().next_back().unwrap()
}

#[test]
#[ignore = "needs root"]
fn each_peer_uses_another_thread() {
    let ca = Ca::new();
    let hosts: Vec<_> = (0..=PEERS).map(|_| Host::new()).collect();
    let start = |number: u8, threads: usize, peers: BTreeMap<NodeId, PeerRoute>| {
        let config = OverlayConfig { threads, ..config(number, &ca.issue(node(number))) };
        let overlay = hosts[usize::from(number)].run(move || Overlay::start(config)).unwrap();
        block_on(overlay.set_routes(Routes { own: block(number), peers }, &[])).unwrap();
        overlay
    };

    sh(&hosts[0], "ip link add switch up type bridge; ip address add 192.0.2.1/24 dev switch".to_owned());
    for (number, host) in hosts.iter().enumerate().skip(1) {
        let thread = host.run(nix::unistd::gettid);
        sh(&hosts[0], format!("ip link add port{number} up master switch type veth peer name {CABLE} netns {thread}"));
        sh(host, format!("ip address add 192.0.2.{}/24 dev {CABLE}; ip link set {CABLE} up", number + 1));
    }

    // Only peer 1 can dial node 0. It drops node 0's own handshakes, whose connection IDs have 20 bytes.
    let handshakes = format!("udp dport {PORT} @th,64,1 1 @th,104,8 20 drop");
    sh(
        &hosts[1],
        format!("nft 'table ip path {{ chain in {{ type filter hook input priority 0; {handshakes}; }}; }}'"),
    );
    let unreachable = PeerRoute { endpoint: (UNDERLAY[0], 9).into(), ..route(0) };

    let hub = start(0, PEERS.into(), (1..=PEERS).map(|number| (node(number), route(number))).collect());
    wait_until("node 0 knows its peers", || hub.stats().unconnected.len() == usize::from(PEERS));
    let peers = [
        start(1, 1, [(node(0), route(0))].into()),
        start(2, 1, [(node(0), unreachable)].into()),
        start(3, 2, [(node(0), unreachable)].into()),
    ];
    wait_until("all peers are connected", || peers.iter().all(|peer| peer.stats().connected.len() == 1));

    let busiest: BTreeSet<_> =
        (1..=PEERS).map(|number| busiest_thread(&hosts[0], &hosts[usize::from(number)], number)).collect();
    assert_eq!(busiest.len(), usize::from(PEERS), "{busiest:?}");
}
