//! Tests the data channel and QUIC datagrams with small and shrinking MTUs, packet loss, forged datagrams and address
//! changes. A test runs with both framings unless it is about the choice between them.

use std::io::IoSliceMut;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg, setsockopt, sockopt};
use shoal_overlay::{PeerPath, Stats, Via};

use super::*;

test_both_framings!(
    works_with_1200_byte_datagrams,
    packets_wait_for_a_missing_tunnel,
    survives_an_mtu_reduction_during_a_transfer,
    follows_the_path_mtu,
    survives_loss_replay_and_forgery,
    delivers_a_replayed_packet_once,
    delivers_an_overtaken_packet,
    follows_an_address_change_of_either_side,
    idle_tunnel_follows_the_dialling_side,
    preserves_ecn_and_decrements_the_ttl,
);

/// A tunnel that only recovers through its idle timeout of 10 s takes longer than this.
const BEFORE_IDLE_TIMEOUT: Duration = Duration::from_secs(8);

/// Two nodes with an open tunnel and one task each.
pub(super) struct Open {
    pub(super) pair: Pair,
    pub(super) near: Task,
    far: Task,
    has_channel: bool,
    pub(super) ways: [(IpAddr, IpAddr); 2],
}

fn has_channel(framing: [Framing; 2]) -> bool {
    framing.contains(&Framing::DataChannel) && !framing.contains(&Framing::QuicOnly)
}

impl Open {
    pub(super) fn quic(mtu: u32) -> Self {
        Self::new(mtu, Framing::Quic)
    }

    pub(super) fn new(mtu: u32, framing: Framing) -> Self {
        Self::with(mtu, [framing; 2])
    }

    pub(super) fn with(mtu: u32, framing: [Framing; 2]) -> Self {
        let ca = Ca::new();
        Self::on(Pair::with_framing([ca.issue(node(0)), ca.issue(node(1))], mtu, framing), framing)
    }

    fn on(pair: Pair, framing: [Framing; 2]) -> Self {
        let (near, from) = pair.task(0, 2);
        let (far, to) = pair.task(1, 2);

        let open = Self { pair, near, far, has_channel: has_channel(framing), ways: pairs(from, to) };
        open.wait_for_framing();
        open
    }

    /// Waits until the tunnel is open and carries packets in the requested framing.
    fn wait_for_framing(&self) {
        self.pair.wait_connected();
        wait_until("the channels are open", || {
            (0..2).all(|number| self.pair.node(number).stats().channels.len() == usize::from(self.has_channel))
        });
    }

    /// Returns a UDP socket in the near task that is connected to a socket in the far task, and that socket.
    fn sockets(&self) -> (UdpSocket, UdpSocket) {
        let (from, to) = self.ways[0];
        let receiver = self.far.run(move || UdpSocket::bind((to, 0))).unwrap();
        receiver.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
        let sender = self.near.run(move || UdpSocket::bind((from, 0))).unwrap();
        sender.connect(receiver.local_addr().unwrap()).unwrap();
        (sender, receiver)
    }

    fn change_address(&self, host: usize) {
        self.sh(host, "ip -4 address flush dev cable0; ip address add 192.0.2.33/24 dev cable0");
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

    /// Runs `work` with a relay between the nodes. The relay replaces each datagram of the tunnel's framing to the
    /// second node with the output of `pass`. Handshakes pass unchanged.
    fn relayed(&mut self, mut pass: impl FnMut(Vec<u8>) -> Vec<Vec<u8>> + Send, work: impl FnOnce(&Self)) {
        let leading_bits = if self.has_channel { 0b00 } else { 0b01 };
        let pass = |to, datagram: Vec<u8>| {
            if datagram[0] >> 6 == leading_bits && to == UNDERLAY[1] { pass(datagram) } else { vec![datagram] }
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
                while !done.load(Ordering::Relaxed) && begun.elapsed() < 5 * support::DEADLINE {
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

fn works_with_1200_byte_datagrams(framing: Framing) {
    Open::new(1228, framing).carries();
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

fn packets_wait_for_a_missing_tunnel(framing: Framing) {
    let open = Open::new(1500, framing);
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

fn survives_an_mtu_reduction_during_a_transfer(framing: Framing) {
    let mut open = Open::new(1500, framing);
    let mut long = 0;
    let shrinks = |datagram: Vec<u8>| {
        long += usize::from(datagram.len() > 1200);
        if long > 500 && datagram.len() > 1200 { Vec::new() } else { vec![datagram] }
    };
    open.relayed(shrinks, |open| {
        open.wait_for_framing();
        for _ in 0..2 {
            open.carries();
        }
    });
}

fn follows_the_path_mtu(framing: Framing) {
    let is_reduced = AtomicBool::new(false);
    let shrinks = |_, datagram: Vec<u8>| {
        if is_reduced.load(Ordering::Relaxed) && datagram.len() > 1200 { Vec::new() } else { vec![datagram] }
    };
    Open::new(1500, framing).relay_all(shrinks, |open| {
        open.wait_for_framing();
        let (from, to) = open.ways[0];

        // QUIC searches for a larger MTU only every ten minutes.
        let phases = if open.has_channel { &[true, false, true][..] } else { &[true, false] };
        for &is_full in phases {
            is_reduced.store(!is_full, Ordering::Relaxed);
            open.carries();

            // Only a tunnel that carries long packets has a reason to probe its path.
            let echo = (to, open.far.echo_udp(to)).into();
            wait_until(&format!("the use of the full MTU is {is_full}"), || {
                open.near.ping_udp(from, echo, bytes(1302))
                    && (0..2).all(|own| open.path(own).is_some_and(|path| (path.mtu == MTU) == is_full))
            });
        }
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

    open.change_address(1);
    let expected = Via::Direct(([192, 0, 2, 33], PORT).into());
    wait_until("the peer uses the new address", || open.path(0).is_some_and(|path| path.via == expected));
    open.carries();
}

fn survives_loss_replay_and_forgery(framing: Framing) {
    let mut open = Open::new(1500, framing);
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
        open.wait_for_framing();
        open.carries();
    });
    assert!(count > 1000, "only {count} datagrams crossed the relay");

    // quinn discards such datagrams without counting them.
    if open.has_channel {
        let stats = open.pair.node(1).stats();
        assert!(stats.dropped(DropReason::Replayed) > 50 && stats.dropped(DropReason::Stranger) > 50, "{stats:?}");
    }
}

/// TCP would hide a duplicate, so this test uses UDP.
fn delivers_a_replayed_packet_once(framing: Framing) {
    let replays = |datagram: Vec<u8>| {
        let mut changed = datagram.clone();
        *changed.last_mut().unwrap() ^= 1;
        vec![changed, datagram.clone(), datagram]
    };

    Open::new(1500, framing).relayed(replays, |open| {
        open.wait_for_framing();
        let (sender, receiver) = open.sockets();
        let mut sent = 0_u32;
        let mut received = BTreeSet::new();

        wait_until("20 packets arrive", || {
            sent += 1;
            sender.send(&sent.to_be_bytes()).unwrap();
            let mut number = [0; 4];
            if receiver.recv(&mut number).is_ok() {
                assert!(received.insert(number), "packet {number:?} arrived twice");
            }
            received.len() == 20
        });
    });
}

fn delivers_an_overtaken_packet(framing: Framing) {
    // The lengths identify the two kinds of packets to the relay. Probes are shorter or longer.
    const LATE: usize = 500;
    const OVERTAKING: usize = 800;
    // quinn accepts a datagram that up to 128 others have overtaken. The channel's unit tests check its larger window.
    const DISTANCE: usize = 64;

    let mut held = None;
    let mut overtaken = 0;
    let delays = |datagram: Vec<u8>| {
        if (LATE..LATE + 100).contains(&datagram.len()) {
            held = Some(datagram);
            overtaken = 0;
            return Vec::new();
        }
        overtaken += usize::from((OVERTAKING..OVERTAKING + 100).contains(&datagram.len()));
        [datagram].into_iter().chain(held.take_if(|_| overtaken == DISTANCE)).collect()
    };

    Open::new(1500, framing).relayed(delays, |open| {
        open.wait_for_framing();
        let (late_sender, late_receiver) = open.sockets();
        let (sender, _receiver) = open.sockets();

        // An attempt fails if one of its packets is lost, or if QUIC changes its keys in between.
        wait_until("the late packet arrives", || {
            late_sender.send(&[0; LATE]).unwrap();
            for _ in 0..DISTANCE {
                sender.send(&[0; OVERTAKING]).unwrap();
            }
            late_receiver.recv(&mut [0; LATE]).is_ok()
        });
    });
}

#[test]
#[ignore = "needs root"]
fn falls_back_to_quic_datagrams() {
    let mut open = Open::new(1500, Framing::DataChannel);
    open.relayed(|_| Vec::new(), Open::carries);
    assert_eq!(open.pair.node(0).stats().channels.len(), 0);
}

fn follows_an_address_change_of_either_side(framing: Framing) {
    // Both cases mostly wait, so they run side by side.
    std::thread::scope(|scope| {
        for host in 0..2 {
            scope.spawn(move || follows_an_address_change(host, framing));
        }
    });
}

fn follows_an_address_change(host: usize, framing: Framing) {
    // A late handshake would replace the channel with an idle one, which sends no probes.
    let open = Open::on(rebinding::settled_pair(framing), [framing; 2]);
    let (from, to) = open.ways[0];
    let echo = (to, open.far.echo_udp(to)).into();
    let ping = || wait_until("a ping is answered", || open.near.ping_udp(from, echo, bytes(10)));
    ping();

    // The channel must follow without QUIC's help.
    if open.has_channel {
        open.drop_where("udp dport 7946 @th,64,2 != 0");
    }
    open.change_address(host);
    let took = ping();
    println!("host {host} was reachable again after {took:?}");
    assert!(took < BEFORE_IDLE_TIMEOUT, "only after the idle timeout: {took:?}");

    for host in 0..2 {
        open.sh(host, "nft 'add table ip path; delete table ip path'");
    }

    // Wait until a connection to the old address would have timed out.
    std::thread::sleep(Duration::from_secs(11));
    open.carries();
}

fn idle_tunnel_follows_the_dialling_side(framing: Framing) {
    let open = Open::new(1500, framing);
    let (from, to) = open.ways[0];
    // Wait until the tunnel stops sending probes.
    std::thread::sleep(Duration::from_secs(6));

    let echo = (from, open.near.echo_udp(from)).into();
    open.change_address(0);
    let took = wait_until("the other end gets an answer", || open.far.ping_udp(to, echo, bytes(10)));
    println!("the host was reachable again after {took:?}");
}

fn preserves_ecn_and_decrements_the_ttl(framing: Framing) {
    let open = Open::new(1500, framing);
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
