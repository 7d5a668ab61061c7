//! Checks the routing decisions for external clients.

use super::*;
use crate::packet::ip_fragments::Fragment;
use crate::packet::transport::{ACK, SYN};
use crate::packet::{TCP, UDP};

const HOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));
const CLIENT: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(198, 51, 100, 7));

fn node(number: u8) -> NodeId {
    NodeId([number; 32])
}

fn segment(source_port: u16, flags: u8) -> Header {
    let flow = Flow { source: CLIENT, destination: HOST, protocol: TCP, source_port, destination_port: 8080 };
    Header { flow, tcp: Some(TcpFields { sequence: 1, acknowledged: 2, flags }), fragment: None }
}

fn datagram(source_port: u16) -> Header {
    Header { flow: Flow { protocol: UDP, ..segment(source_port, 0).flow }, tcp: None, fragment: None }
}

fn reply(request: Header) -> Header {
    Header { flow: request.flow.reversed(), ..request }
}

/// Returns the first and the second fragment of a datagram.
fn fragments(datagram: Header) -> [Header; 2] {
    let first = Fragment { id: 7, offset: 0, is_last: false };
    let second = Fragment { id: 7, offset: 1280, is_last: true };
    let without_ports = Flow { source_port: 0, destination_port: 0, ..datagram.flow };
    [Header { fragment: Some(first), ..datagram }, Header { flow: without_ports, tcp: None, fragment: Some(second) }]
}

fn published(nodes: &[u8]) -> Published {
    let targets = Targets { v4: nodes.iter().copied().map(node).collect(), ..Targets::default() };
    Published { ports: [((TCP, 8080), targets.clone()), ((UDP, 8080), targets)].into(), down: BTreeSet::new() }
}

/// Returns the router of node `own`, with tasks on `nodes`.
fn router(own: u8, nodes: &[u8]) -> Router {
    let mut router = Router::new(node(own));
    router.set_published(published(nodes));
    router
}

fn is_host(address: IpAddr) -> bool {
    address == HOST
}

/// Routes a packet on the node that the client has contacted.
fn route(router: &mut Router, header: Header) -> Result<Next, Refusal> {
    router.outbound(&header, is_host, |_| None)
}

#[test]
fn replies_return_through_the_ingress_node() {
    let mut first = router(1, &[2]);
    let mut second = router(2, &[2]);

    let there = segment(40_000, SYN);
    assert_eq!(route(&mut first, there), Ok(Next::Peer(node(2))));
    assert_eq!(second.inbound(node(1), &there, |_| false), Some(Next::Tasks));

    let back = reply(there);
    assert_eq!(second.outbound(&back, |_| false, |_| None), Ok(Next::Peer(node(1))));
    assert_eq!(first.inbound(node(2), &back, is_host), Some(Next::Client));

    // The address moved to a third node.
    assert_eq!(second.inbound(node(3), &there, |_| false), Some(Next::Tasks));
    assert_eq!(second.outbound(&back, |_| false, |_| None), Ok(Next::Peer(node(3))));

    // A node that has just started falls back to its peers' endpoint addresses.
    assert_eq!(router(2, &[2]).outbound(&back, |_| false, |_| Some(node(1))), Ok(Next::Peer(node(1))));
}

#[test]
fn fragments_follow_the_first_in_both_directions() {
    let mut first = router(1, &[2]);
    let mut second = router(2, &[2]);
    let [_, orphan] = fragments(datagram(40_000));
    assert_eq!(route(&mut first, orphan), Err(Refusal::NoRoute));
    assert_eq!(second.inbound(node(1), &orphan, |_| false), None);

    for fragment in fragments(datagram(40_000)) {
        assert_eq!(route(&mut first, fragment), Ok(Next::Peer(node(2))));
        assert_eq!(second.inbound(node(1), &fragment, |_| false), Some(Next::Tasks));
    }
    for fragment in fragments(reply(datagram(40_000))) {
        assert_eq!(second.outbound(&fragment, |_| false, |_| None), Ok(Next::Peer(node(1))));
        assert_eq!(first.inbound(node(2), &fragment, is_host), Some(Next::Client));
    }
}

#[test]
fn drops_unrelated_traffic() {
    let mut router = router(1, &[2]);
    let mut other = segment(40_000, SYN);
    other.flow.destination_port = 22;

    assert_eq!(route(&mut router, other), Err(Refusal::NoRoute));
    assert_eq!(router.inbound(node(2), &other, |_| false), None);
    assert_eq!(router.inbound(node(2), &reply(segment(40_000, SYN)), |_| false), None);
    assert_eq!(router.outbound(&reply(other), |_| false, |_| None), Err(Refusal::NoRoute));
}

#[test]
fn open_connections_keep_their_node() {
    let route_all =
        |router: &mut Router, flags| (1_000..2_000).map(|port| route(router, segment(port, flags))).collect::<Vec<_>>();

    let mut first = router(1, &[2, 3, 4]);
    let chosen = route_all(&mut first, SYN);
    let share = |number| chosen.iter().filter(|next| **next == Ok(Next::Peer(node(number)))).count();
    assert!([2, 3, 4].into_iter().all(|number| (250..420).contains(&share(number))));

    for nodes in [&[3, 4, 5][..], &[]] {
        first.set_published(published(nodes));
        assert_eq!(route_all(&mut first, ACK), chosen);
    }

    let mut restarted = Router::new(node(1));
    restarted.restore(first.state());
    assert_eq!(route_all(&mut restarted, ACK), chosen);

    // A different ingress node has no state, but picks the same backend for most connections.
    let elsewhere = route_all(&mut router(9, &[3, 4, 5]), ACK);
    let moved = chosen.iter().zip(&elsewhere).filter(|(here, there)| here != there).count();
    assert!(moved < share(2) + 300, "{moved} moved, {} had to", share(2));
}

#[test]
fn ipv6_connection_from_before_an_upgrade_continues() {
    for (flags, expected) in [(ACK, Ok(Next::Peer(node(2)))), (SYN, Err(Refusal::NoRoute))] {
        let mut header = segment(1, flags);
        header.flow.source = "2001:db8::7".parse().unwrap();
        assert_eq!(route(&mut router(1, &[2]), header), expected);
    }
}

#[test]
fn udp_flow_moves_only_when_its_node_has_no_task() {
    let mut router = router(1, &[2]);
    for (nodes, expected) in [(&[2][..], 2), (&[2, 3, 4, 5], 2), (&[3], 3)] {
        router.set_published(published(nodes));
        assert!((1..100).all(|port| route(&mut router, datagram(port)) == Ok(Next::Peer(node(expected)))));
    }
}

#[test]
fn open_connections_to_a_dead_node_are_reset() {
    let mut router = router(1, &[2]);
    for header in [segment(1, ACK), segment(2, SYN), segment(3, ACK), segment(4, RST), datagram(5)] {
        route(&mut router, header).unwrap();
    }
    router.inbound(node(2), &reply(segment(3, FIN | ACK)), is_host).unwrap();
    route(&mut router, segment(3, ACK)).unwrap();

    let after = Published { down: [node(2)].into(), ..published(&[3]) };
    let open = segment(1, ACK);
    assert_eq!(router.set_published(after.clone()), [(open.flow, open.tcp.unwrap())]);
    assert_eq!(router.set_published(after), []);

    assert_eq!(route(&mut router, open), Err(Refusal::Down));
    assert_eq!(route(&mut router, segment(2, SYN)), Ok(Next::Peer(node(3))));
    assert_eq!(route(&mut router, datagram(5)), Ok(Next::Peer(node(3))));
}

#[test]
fn only_allowed_networks_may_connect() {
    for (networks, is_allowed) in [
        (&["198.51.100.0/24"][..], true),
        (&["198.51.100.7/32"], true),
        (&["192.0.2.0/24", "::/0"], false),
        (&[], false),
    ] {
        let allowed = Some(networks.iter().map(|network| network.parse().unwrap()).collect());
        let ports = [((TCP, 8080), ForwardedPort { allowed, ..ForwardedPort::default() })].into();
        let mut router = Router::new(node(1));
        let own = Block { v4: None, v6: 0.into() };
        router.set_published(Published::new(&VirtualServices { ports, ..VirtualServices::default() }, &own));

        assert_eq!(route(&mut router, segment(1, SYN)) != Err(Refusal::NotAllowed), is_allowed, "{networks:?}");
    }
}
