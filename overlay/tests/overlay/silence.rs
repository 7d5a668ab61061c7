//! Tests that a host counts as silent only if neither its tunnel nor its kernel answers.

use std::net::TcpListener;

use shoal_cluster::membership::host_check::Silence;

use super::channel::Open;
use super::*;

fn silence(open: &Open) -> Option<Silence> {
    open.pair.node(0).silent_peers().borrow().get(&node(1)).copied()
}

fn drop_incoming(open: &Open, matches: &str) {
    open.sh(
        1,
        &format!("nft 'table ip path {{ chain in {{ type filter hook input priority 0; {matches} drop; }}; }}'"),
    );
    // The first node must not hear the second node's own probes either.
    open.sh(1, "nft 'table ip path { chain out { type filter hook output priority 0; udp dport 7946 drop; }; }'");
}

test_both_framings!(traffic_reveals_a_silent_host_and_its_return);

fn traffic_reveals_a_silent_host_and_its_return(framing: Framing) {
    let open = Open::new(1500, framing);
    let (from, to) = open.ways[0];
    let sender = open.near.run(move || UdpSocket::bind((from, 0))).unwrap();

    drop_incoming(&open, "");
    wait_until("the host is silent", || {
        sender.send_to(b"", (to, 7)).unwrap();
        silence(&open) == Some(Silence::Lasting)
    });

    open.sh(1, "nft delete table ip path");
    wait_until("the host answers again", || silence(&open).is_none());
}

#[test]
#[ignore = "needs root"]
fn host_whose_kernel_answers_is_not_silent() {
    for is_listening in [false, true] {
        let open = Open::quic(1500);
        let mut silent = open.pair.node(0).silent_peers();
        silent.mark_unchanged();

        // Like a stopped daemon, this listener never accepts. Without it, the kernel refuses the connection.
        let address = SocketAddr::from((UNDERLAY[1], 7000));
        let _listener = is_listening.then(|| open.pair.hosts[1].run(move || TcpListener::bind(address)).unwrap());
        open.pair.node(0).set_host_addresses([(node(1), address)]);

        drop_incoming(&open, "tcp dport 7000 accept; ip saddr 192.0.2.1");
        open.pair.node(0).check_host(node(1));
        std::thread::sleep(Duration::from_millis(1_500));
        assert!(!silent.has_changed().unwrap(), "{:?}", silence(&open));
    }
}

#[test]
#[ignore = "needs root"]
fn busy_peer_keeps_its_path_until_a_packet_needs_it() {
    let open = Open::quic(1500);
    let paths = open.pair.node(0).paths();
    let has_path = || paths.borrow().contains_key(&node(1));
    wait_until("the path is known", has_path);

    open.pair.node(0).set_host_addresses([(node(1), SocketAddr::from((UNDERLAY[1], 7000)))]);
    drop_incoming(&open, "tcp dport 7000 accept; ip saddr 192.0.2.1");
    open.pair.node(0).check_host(node(1));
    std::thread::sleep(Duration::from_secs(2));
    assert!(has_path(), "a suspicion alone must not start a search");

    let (from, to) = open.ways[0];
    open.near.run(move || UdpSocket::bind((from, 0))?.send_to(b"", (to, 7))).unwrap();
    wait_until("a search begins", || !has_path());
    assert_eq!(open.pair.node(0).stats().connected.len(), 1, "the search must not wait for the idle timeout");
}
