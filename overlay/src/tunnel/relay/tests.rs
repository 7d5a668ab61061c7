//! Tests the routing of relayed datagrams from node 1 through node 2 to node 3.

use super::*;

fn node(number: u8) -> NodeId {
    NodeId([number; 32])
}

fn target(number: u8) -> Target {
    Target { address: ([192, 0, 2, number], 7946).into(), source: None }
}

/// Returns the state of one node. The token of a tunnel consists of the sum of the two node numbers.
fn relays(own: u8) -> Relays {
    let relays = Relays::default();
    for peer in (1..=3).filter(|peer| *peer != own) {
        relays.add_peer(node(peer));
        let hop = Hop { token: [own + peer; 8], target: target(peer) };
        relays.set_hop(&node(peer), (own == 2 || peer == 2).then_some(hop));
    }
    relays
}

#[test]
fn relay_names_the_real_sender() {
    let [sender, relay, receiver] = [1, 2, 3].map(relays);
    let (sent, to) = sender.outbound(sender.address(&node(2), &node(3)).unwrap(), 1).unwrap();
    assert_eq!((sent, to), (header(0x1e, [3; 8], [3; 8]), target(2)));

    let forwarded = header(0x1f, [5; 8], [1; 8]);
    assert_eq!(relay.inbound(&sent, target(1).address), Ok(Route::Forward(forwarded, target(3))));

    let Ok(Route::Deliver(from)) = receiver.inbound(&forwarded, target(2).address) else { panic!("not delivered") };
    assert_eq!(receiver.nodes_of(from), Some((node(2), node(1))));
}

#[test]
fn relay_serves_only_members() {
    let relay = relays(2);
    let route = |token, to, from| relay.inbound(&header(TO_RELAY, [token; 8], [to; 8]), target(from).address);
    assert_eq!(route(9, 3, 1), Err(DropReason::Stranger));
    assert_eq!(route(3, 3, 9), Err(DropReason::Stranger));
    assert_eq!(route(3, 9, 1), Err(DropReason::NotConnected));
    assert_eq!(route(3, 1, 1), Err(DropReason::NoRoute));

    relay.remove_peer(&node(1));
    assert_eq!(route(3, 3, 1), Err(DropReason::Stranger));
}

#[test]
fn relayed_tunnel_is_not_a_hop() {
    let sender = relays(1);
    let address = sender.address(&node(2), &node(3)).unwrap();
    sender.set_hop(&node(2), Some(Hop { token: [3; 8], target: Target { address, source: None } }));
    assert_eq!(sender.outbound(address, 0), None);
}

#[test]
fn limit_drops_large_datagrams_first() {
    let relay = relays(2);
    let now = Instant::now();
    assert!(!relay.admit(100, now));

    relay.set_limit(80);
    assert_eq!((0..2000).filter(|_| relay.admit(1000, now)).count(), 1000);
    assert!(relay.admit(100, now));
    assert_eq!(relay.load(), RelayLoad { forwarded_bytes: 1_000_100, dropped_bytes: 1_000_100, limit_mbit: 80 });
}
