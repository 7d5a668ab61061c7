//! Tests that a tunnel follows a router that gives a node's datagrams another source port.

use shoal_overlay::Via;

use super::*;

const NEW_PORT: u16 = 40001;
/// A tunnel that is missing after this time has reached its idle timeout, and is not just being replaced.
const REPLACED_WITHIN: Duration = Duration::from_secs(5);

/// Rewrites the port of the host's tunnel without connection tracking, and closes the old port.
fn translate_port(host: &Host) {
    let table = format!(
        "table ip router {{
            chain out {{ type filter hook postrouting priority 300; udp sport {PORT} udp sport set {NEW_PORT}; }}
            chain in {{
                type filter hook prerouting priority -350
                udp dport {PORT} drop
                udp dport {NEW_PORT} udp dport set {PORT}
            }}
        }}"
    );
    let mut child = host.run(move || undisturbed(|| Command::new("nft").arg(table).spawn())).unwrap();
    assert!(child.wait().unwrap().success());
}

/// Returns two nodes whose tunnel was dialled by node 0, with no other handshake in progress.
pub(super) fn settled_pair(framing: Framing) -> Pair {
    let ca = Ca::new();
    let pair = Pair::with_framing([ca.issue(node(0)), ca.issue(node(1))], 1500, [framing; 2]);
    pair.wait_connected();

    for own in 0..2 {
        block_on(pair.node(own).set_routes(routes(own, &[]), &[])).unwrap();
    }
    wait_until("the first tunnel is gone", || {
        (0..2).map(|own| pair.node(own).stats()).all(|stats| stats.connected.is_empty() && stats.unconnected.is_empty())
    });
    for own in [1, 0] {
        block_on(pair.node(own).set_routes(routes(own, &[1 - own]), &[])).unwrap();
    }
    pair.wait_connected();
    pair
}

fn check_new_port(framing: Framing, moved: u8, asking: u8) {
    let pair = settled_pair(framing);
    let other = 1 - moved;
    let [client, server] = [asking, 1 - asking].map(|own| {
        let socket = pair.hosts[usize::from(own)].run(move || UdpSocket::bind((block(own).node().v6, 0))).unwrap();
        socket.set_nonblocking(true).unwrap();
        socket
    });

    if asking != moved {
        // The server does not answer yet, so that its node expects nothing when the port changes.
        wait_until("a datagram arrives", || {
            client.send_to(b"", server.local_addr().unwrap()).unwrap();
            server.recv(&mut [0; 4]).is_ok()
        });
    }

    translate_port(&pair.hosts[usize::from(moved)]);
    let begin = Instant::now();
    wait_until("a datagram is answered", || {
        let is_connected = pair.connected(0) && pair.connected(1);
        assert!(is_connected || begin.elapsed() < REPLACED_WITHIN, "the tunnel timed out with {framing:?}");

        client.send_to(b"ping", server.local_addr().unwrap()).unwrap();
        while let Ok((length, from)) = server.recv_from(&mut [0; 4]) {
            if length > 0 {
                server.send_to(b"pong", from).unwrap();
            }
        }
        client.recv(&mut [0; 4]).is_ok()
    });

    let expected = Via::Direct((UNDERLAY[usize::from(moved)], NEW_PORT).into());
    let paths = pair.node(other).paths();
    wait_until("the peer uses the new port", || {
        paths.borrow().get(&node(moved)).is_some_and(|path| path.via == expected)
    });
}

#[test]
#[ignore = "needs root"]
fn follows_a_new_port_of_the_dialling_side() {
    check_new_port(Framing::Quic, 0, 0);
    check_new_port(Framing::DataChannel, 0, 0);
}

#[test]
#[ignore = "needs root"]
fn follows_a_new_port_of_the_accepting_side() {
    check_new_port(Framing::Quic, 1, 1);
    check_new_port(Framing::DataChannel, 1, 1);
}

#[test]
#[ignore = "needs root"]
fn follows_a_new_port_of_a_node_that_only_answers() {
    check_new_port(Framing::Quic, 0, 1);
    check_new_port(Framing::Quic, 1, 0);
    check_new_port(Framing::DataChannel, 1, 0);
}
