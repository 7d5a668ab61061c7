//! Tests the data channel with small and shrinking MTUs, packet loss, forged datagrams and address changes.

use std::io::IoSliceMut;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg, setsockopt, sockopt};

use super::*;

/// Two nodes with open data channels and one task each.
struct Open {
    pair: Pair,
    near: Task,
    far: Task,
    ways: [(IpAddr, IpAddr); 2],
}

impl Open {
    fn new(mtu: u32) -> Option<Self> {
        let ca = privileged().then(Ca::new)?;
        let pair = Pair::with([ca.issue(node(0)), ca.issue(node(1))], mtu);
        let (near, from) = pair.task(0, 2);
        let (far, to) = pair.task(1, 2);
        wait_until("both channels are open", || [0, 1].map(|number| pair.node(number).stats().channels) == [1, 1]);
        Some(Self { pair, near, far, ways: pairs(from, to) })
    }

    fn sh(&self, host: usize, line: &str) {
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

    /// Runs `work` with a relay between the nodes. The relay replaces each channel datagram with the output of `pass`.
    fn relayed(&mut self, mut pass: impl FnMut(Vec<u8>) -> Vec<Vec<u8>> + Send, work: impl FnOnce(&Self)) {
        let relay = self.pair.hosts[0].run(|| UdpSocket::bind((UNDERLAY[0], 0)).unwrap());
        relay.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        setsockopt(&relay, sockopt::RcvBufForce, &(8 << 20)).unwrap();
        let endpoint = relay.local_addr().unwrap();
        let done = AtomicBool::new(false);

        for own in 0..2 {
            block_on(self.pair.node(own).set_routes(routes(own, &[]), &[])).unwrap();
        }
        wait_until("the channels are gone", || (0..2).all(|own| self.pair.node(own).stats().channels == 0));

        std::thread::scope(|scope| {
            scope.spawn(|| {
                let mut buffer = [0; 2000];
                let begun = Instant::now();
                while !done.load(Ordering::Relaxed) && begun.elapsed() < 2 * support::DEADLINE {
                    let Ok((length, from)) = relay.recv_from(&mut buffer) else { continue };
                    let to = UNDERLAY[usize::from(from.ip() == UNDERLAY[0])];
                    let datagram = buffer[..length].to_vec();
                    for datagram in
                        if datagram[0] < 0x40 && to == UNDERLAY[1] { pass(datagram) } else { vec![datagram] }
                    {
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
fn works_with_1200_byte_datagrams() {
    Open::new(1228).inspect(Open::carries);
}

#[test]
fn survives_a_silent_mtu_reduction() {
    let Some(mut open) = Open::new(1500) else { return };
    let mut long = 0;
    let shrinks = |datagram: Vec<u8>| {
        long += usize::from(datagram.len() > 1200);
        if long > 500 && datagram.len() > 1200 { Vec::new() } else { vec![datagram] }
    };
    open.relayed(shrinks, |open| {
        wait_until("the channel is open", || open.pair.node(0).stats().channels == 1);
        for _ in 0..2 {
            open.carries();
        }
    });
}

#[test]
fn survives_loss_replay_and_forgery() {
    let Some(mut open) = Open::new(1500) else { return };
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
        wait_until("the channel is open", || open.pair.node(0).stats().channels == 1);
        open.carries();
    });
    let stats = open.pair.node(1).stats();
    assert!(stats.dropped(DropReason::Replayed) > 50 && stats.dropped(DropReason::Stranger) > 50, "{stats:?}");
}

#[test]
fn falls_back_to_quic_datagrams() {
    let Some(mut open) = Open::new(1500) else { return };
    open.relayed(|_| Vec::new(), Open::carries);
    assert_eq!(open.pair.node(0).stats().channels, 0);
}

#[test]
fn follows_an_address_change_of_either_side() {
    for host in 0..2 {
        let Some(open) = Open::new(1500) else { return };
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
fn idle_channel_follows_the_dialling_side() {
    let Some(open) = Open::new(1500) else { return };
    let (from, to) = open.ways[0];
    let echo = (from, open.near.echo_udp(from)).into();
    // Wait until the channel stops sending probes.
    std::thread::sleep(Duration::from_secs(6));
    open.sh(0, "ip -4 address flush dev cable0; ip address add 192.0.2.33/24 dev cable0");
    wait_until("the other end gets an answer", || open.far.ping_udp(to, echo, bytes(10)));
}

#[test]
fn preserves_ecn_and_decrements_the_ttl() {
    let Some(open) = Open::new(1500) else { return };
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
