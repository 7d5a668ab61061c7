//! Tests the data channel and QUIC datagrams with small and shrinking MTUs, packet loss, forged datagrams and address
//! changes.

use std::io::IoSliceMut;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg, setsockopt, sockopt};
use shoal_overlay::{PeerPath, Stats, Via};

use super::*;

/// Two nodes with an open tunnel and one task each.
pub(super) struct Open {
    pub(super) pair: Pair,
    pub(super) near: Task,
    far: Task,
    pub(super) ways: [(IpAddr, IpAddr); 2],
}

fn has_channel(framing: [Framing; 2]) -> bool {
    framing.contains(&Framing::DataChannel) && !framing.contains(&Framing::QuicOnly)
}

impl Open {
    pub(super) fn quic(mtu: u32) -> Self {
        Self::with(mtu, [Framing::Quic; 2])
    }

    fn channel(mtu: u32) -> Self {
        Self::with(mtu, [Framing::DataChannel; 2])
    }

    pub(super) fn with(mtu: u32, framing: [Framing; 2]) -> Self {
        let ca = Ca::new();
        let pair = Pair::with_framing([ca.issue(node(0)), ca.issue(node(1))], mtu, framing);
        let (near, from) = pair.task(0, 2);
        let (far, to) = pair.task(1, 2);
        pair.wait_connected();

        let channels = usize::from(has_channel(framing));
        wait_until("the channels are open", || {
            (0..2).all(|number| pair.node(number).stats().channels.len() == channels)
        });
        Self { pair, near, far, ways: pairs(from, to) }
    }

    fn path(&self, from: u8) -> Option<PeerPath> {
        self.pair.node(from).paths().borrow().get(&node(1 - from)).copied()
    }

    pub(super) fn sh(&self, host: usize, line: &str) {
        let line = line.to_owned();
        let output =
            self.pair.hosts[host].run(move || undisturbed(|| Command::new("sh").args(["-ec", &line]).output()));
        assert!(output.as_ref().unwrap().status.success(), "{output:?}");
    }

    /// Silently drops matching incoming packets on both hosts.
    fn drop_where(&self, matches: &str) {
        let table =
            format!("nft 'table ip path {{ chain in {{ type filter hook input priority 0; {matches} drop; }}; }}'");
        for host in 0..2 {
            self.sh(host, &table);
        }
    }

    /// Checks that TCP, a full-size datagram and a fragmented datagram arrive intact over IPv4 and IPv6.
    fn carries(&self) {
        for (from, to) in self.ways {
            assert!(self.near.exchange_tcp((to, self.far.echo_tcp(to)).into(), bytes(2 << 20)), "{to}");
            let echo = (to, self.far.echo_udp(to)).into();
            for length in [1302, 2000] {
                wait_until("a long datagram comes back", || self.near.ping_udp(from, echo, bytes(length)));
            }
        }
    }

    /// Runs `work` with a relay between the nodes. The relay replaces each channel datagram to the second node with
    /// the output of `pass`.
    fn relayed(&mut self, mut pass: impl FnMut(Vec<u8>) -> Vec<Vec<u8>> + Send, work: impl FnOnce(&Self)) {
        let pass = |to, datagram: Vec<u8>| {
            if datagram[0] < 0x40 && to == UNDERLAY[1] { pass(datagram) } else { vec![datagram] }
        };
        self.relay_all(pass, work);
    }

    /// Connects the nodes again through a relay, which passes every datagram and its destination to `pass`.
    fn relay_all(&mut self, mut pass: impl FnMut(Ipv4Addr, Vec<u8>) -> Vec<Vec<u8>> + Send, work: impl FnOnce(&Self)) {
        let relay = self.pair.hosts[0].run(|| UdpSocket::bind((UNDERLAY[0], 0)).unwrap());
        relay.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        setsockopt(&relay, sockopt::RcvBufForce, &(8 << 20)).unwrap();
        let endpoint = relay.local_addr().unwrap();
        let done = AtomicBool::new(false);

        for own in 0..2 {
            block_on(self.pair.node(own).set_routes(routes(own, &[]), &[])).unwrap();
        }
        let is_gone = |stats: Stats| stats.channels.is_empty() && stats.connected.is_empty();
        wait_until("the tunnels are gone", || (0..2).all(|own| is_gone(self.pair.node(own).stats())));

        std::thread::scope(|scope| {
            scope.spawn(|| {
                let mut buffer = [0; 2000];
                let begun = Instant::now();
                while !done.load(Ordering::Relaxed) && begun.elapsed() < 2 * support::DEADLINE {
                    let Ok((length, from)) = relay.recv_from(&mut buffer) else { continue };
                    let to = UNDERLAY[usize::from(from.ip() == UNDERLAY[0])];
                    for datagram in pass(to, buffer[..length].to_vec()) {
                        relay.send_to(&datagram, (to, PORT)).unwrap();
                    }
                }
            });

            for own in 0..2 {
                let peers = [(node(1 - own), PeerRoute { endpoint, ..peer(1 - own) })].into();
                block_on(self.pair.node(own).set_routes(Routes { own: block(own), peers }, &[])).unwrap();
            }

            self.pair.wait_connected();
            work(self);
            done.store(true, Ordering::Relaxed);
        });
    }
}

#[test]
#[ignore = "needs root"]
fn works_with_1200_byte_datagrams() {
    Open::channel(1228).carries();
}

/// Checks the header of a QUIC version 1 packet (RFC 9000 §17).
fn is_quic(datagram: &[u8]) -> bool {
    match datagram[0] >> 6 {
        0b01 => true,
        0b11 => datagram[1..5] == [0, 0, 0, 1],
        _ => false,
    }
}

#[test]
#[ignore = "needs root"]
fn only_quic_travels_unless_the_channel_is_requested_and_allowed() {
    let all = [Framing::Quic, Framing::QuicOnly, Framing::DataChannel];
    for framing in all.into_iter().flat_map(|first| all.map(|second| [first, second])) {
        let mut open = Open::with(1500, framing);

        let mut others = BTreeSet::new();
        let watch = |to, datagram: Vec<u8>| {
            if !is_quic(&datagram) {
                others.insert(to);
            }
            vec![datagram]
        };
        open.relay_all(watch, Open::carries);

        assert_eq!(others.len(), if has_channel(framing) { 2 } else { 0 }, "{framing:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn quic_datagrams_work_with_1200_bytes() {
    Open::quic(1228).carries();
}

#[test]
#[ignore = "needs root"]
fn packets_wait_for_a_missing_tunnel() {
    let open = Open::quic(1500);
    let (from, to) = open.ways[0];
    let sender = open.near.run(move || UdpSocket::bind((from, 0))).unwrap();
    let receiver = open.far.run(move || UdpSocket::bind((to, 7))).unwrap();
    receiver.set_read_timeout(Some(Duration::from_secs(2))).unwrap();

    // The second node keeps its route to the first node's tasks while it refuses the tunnel.
    let in_use = ["10.64.5.0/24".parse().unwrap()];
    let set_peers = |peers: &[u8]| block_on(open.pair.node(1).set_routes(routes(1, peers), &in_use)).unwrap();

    // On a busy machine, the packet can expire before the tunnel is up again.
    wait_until("a packet arrives that was sent without a tunnel", || {
        set_peers(&[]);
        wait_until("the tunnel is closed", || !open.pair.connected(0));
        sender.send_to(b"early", (to, 7)).unwrap();

        set_peers(&[0]);
        open.pair.wait_connected();
        receiver.recv(&mut [0; 5]).is_ok()
    });
}

#[test]
#[ignore = "needs root"]
fn survives_a_silent_mtu_reduction() {
    let mut open = Open::channel(1500);
    let mut long = 0;
    let shrinks = |datagram: Vec<u8>| {
        long += usize::from(datagram.len() > 1200);
        if long > 500 && datagram.len() > 1200 { Vec::new() } else { vec![datagram] }
    };
    open.relayed(shrinks, |open| {
        wait_until("the channel is open", || open.pair.node(0).stats().channels.len() == 1);
        for _ in 0..2 {
            open.carries();
        }
    });
}

#[test]
#[ignore = "needs root"]
fn quic_survives_a_silent_mtu_reduction() {
    let is_reduced = AtomicBool::new(false);
    let shrinks = |_, datagram: Vec<u8>| {
        if is_reduced.load(Ordering::Relaxed) && datagram.len() > 1200 { Vec::new() } else { vec![datagram] }
    };
    Open::quic(1500).relay_all(shrinks, |open| {
        open.carries();
        wait_until("the full MTU is in use", || (0..2).all(|own| open.path(own).is_some_and(|path| path.mtu == MTU)));
        is_reduced.store(true, Ordering::Relaxed);
        open.carries();
    });
}

/// The node that moves has a wrong endpoint for its peer, so neither node could reconnect after a timeout.
#[test]
#[ignore = "needs root"]
fn idle_quic_tunnel_follows_the_accepting_side() {
    let open = Open::quic(1500);
    block_on(open.pair.node(1).set_routes(routes(1, &[]), &[])).unwrap();
    wait_until("the first tunnel is gone", || !open.pair.connected(0) && !open.pair.connected(1));

    let peers = [(node(0), PeerRoute { endpoint: (UNDERLAY[0], 9).into(), ..peer(0) })].into();
    block_on(open.pair.node(1).set_routes(Routes { peers, ..routes(1, &[]) }, &[])).unwrap();
    open.pair.wait_connected();

    open.sh(1, "ip -4 address flush dev cable0; ip address add 192.0.2.33/24 dev cable0");
    let expected = Via::Direct(([192, 0, 2, 33], PORT).into());
    wait_until("the peer uses the new address", || open.path(0).is_some_and(|path| path.via == expected));
    open.carries();
}

#[test]
#[ignore = "needs root"]
fn survives_loss_replay_and_forgery() {
    let mut open = Open::channel(1500);
    let mut count = 0;
    let mut held = Vec::new();
    let meddles = |datagram: Vec<u8>| {
        count += 1;
        match count % 23 {
            3 => Vec::new(),
            7 => vec![std::mem::replace(&mut held, datagram)],
            11 => vec![datagram.clone(), datagram],
            15 => vec![[&datagram[..], &[0]].concat(), datagram],
            _ => vec![datagram],
        }
    };
    open.relayed(meddles, |open| {
        wait_until("the channel is open", || open.pair.node(0).stats().channels.len() == 1);
        open.carries();
    });
    let stats = open.pair.node(1).stats();
    assert!(stats.dropped(DropReason::Replayed) > 50 && stats.dropped(DropReason::Stranger) > 50, "{stats:?}");
}

#[test]
#[ignore = "needs root"]
fn falls_back_to_quic_datagrams() {
    let mut open = Open::channel(1500);
    open.relayed(|_| Vec::new(), Open::carries);
    assert_eq!(open.pair.node(0).stats().channels.len(), 0);
}

#[test]
#[ignore = "needs root"]
fn follows_an_address_change_of_either_side() {
    for host in 0..2 {
        let open = Open::channel(1500);
        let (from, to) = open.ways[0];
        let echo = (to, open.far.echo_udp(to)).into();
        let ping = || wait_until("a ping is answered", || open.near.ping_udp(from, echo, bytes(10)));
        ping();

        open.drop_where("udp dport 7946 @th,64,2 != 0");
        open.sh(host, "ip -4 address flush dev cable0; ip address add 192.0.2.33/24 dev cable0");
        ping();

        for host in 0..2 {
            open.sh(host, "nft delete table ip path");
        }

        // Wait until a connection to the old address would have timed out.
        std::thread::sleep(Duration::from_secs(11));
        open.carries();
    }
}

#[test]
#[ignore = "needs root"]
fn idle_channel_follows_the_dialling_side() {
    let open = Open::channel(1500);
    let (from, to) = open.ways[0];
    let echo = (from, open.near.echo_udp(from)).into();
    // Wait until the channel stops sending probes.
    std::thread::sleep(Duration::from_secs(6));
    open.sh(0, "ip -4 address flush dev cable0; ip address add 192.0.2.33/24 dev cable0");
    wait_until("the other end gets an answer", || open.far.ping_udp(to, echo, bytes(10)));
}

#[test]
#[ignore = "needs root"]
fn preserves_ecn_and_decrements_the_ttl() {
    check_ecn_and_ttl(&Open::quic(1500));
    check_ecn_and_ttl(&Open::channel(1500));
}

fn check_ecn_and_ttl(open: &Open) {
    let (from, to) = open.ways[0];
    let sender = open.near.run(move || UdpSocket::bind((from, 0))).unwrap();
    let receiver = open.far.run(move || UdpSocket::bind((to, 7))).unwrap();

    receiver.set_read_timeout(Some(support::DEADLINE)).unwrap();
    setsockopt(&receiver, sockopt::IpRecvTos, &true).unwrap();
    setsockopt(&receiver, sockopt::Ipv4RecvTtl, &true).unwrap();

    setsockopt(&sender, sockopt::Ipv4Tos, &0x2b).unwrap();
    sender.set_ttl(9).unwrap();
    sender.send_to(b"", (to, 7)).unwrap();

    let mut space = nix::cmsg_space!(i32, i32);
    let mut buffers = [IoSliceMut::new(&mut [])];
    let message = recvmsg::<()>(receiver.as_raw_fd(), &mut buffers, Some(&mut space), MsgFlags::empty()).unwrap();
    let control_messages: Vec<_> = message.cmsgs().unwrap().collect();
    assert_eq!(control_messages, [ControlMessageOwned::Ipv4Ttl(7), ControlMessageOwned::Ipv4Tos(0x2b)]);
}

#[test]
#[ignore = "needs root"]
fn tunnel_survives_idleness_if_only_one_node_has_many_peers() {
    let ca = Ca::new();
    let pair = Pair::with([ca.issue(node(0)), ca.issue(node(1))], 1500);
    let mut many = routes(0, &[1]);
    let absent = SocketAddr::from((UNDERLAY[1], 9));
    many.peers.extend((2..=20).map(|number| (node(number), PeerRoute { endpoint: absent, block: block(number) })));
    block_on(pair.node(1).set_routes(routes(1, &[]), &[])).unwrap();
    wait_until("the first tunnel is gone", || (0..2).all(|own| pair.node(own).stats().connected.is_empty()));

    block_on(pair.node(0).set_routes(many, &[])).unwrap();
    block_on(pair.node(1).set_routes(routes(1, &[0]), &[])).unwrap();
    pair.wait_connected();

    // The shorter idle timeout applies, and is shorter than the first node's keep-alive interval.
    let end = Instant::now() + Duration::from_secs(11);
    while Instant::now() < end {
        assert_eq!(pair.node(1).stats().connected.len(), 1);
        std::thread::sleep(Duration::from_millis(20));
    }
}
