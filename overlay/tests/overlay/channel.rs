//! The lane on paths as they come: narrow, shrinking, lossy, with strangers on them, and with ends that move.

use std::io::IoSliceMut;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg, setsockopt, sockopt};

use super::*;

/// Two nodes whose lanes are open, with a task on each.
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
        let ((near, from), (far, to)) = (pair.task(0, 2), pair.task(1, 2));
        wait_until("both lanes are open", || [0, 1].map(|number| pair.node(number).stats().channels) == [1, 1]);
        Some(Self { pair, near, far, ways: pairs(from, to) })
    }

    fn sh(&self, host: usize, line: &str) {
        let line = line.to_owned();
        let output =
            self.pair.hosts[host].run(move || undisturbed(|| Command::new("sh").args(["-ec", &line]).output()));
        assert!(output.as_ref().unwrap().status.success(), "{output:?}");
    }

    /// Drops what comes to either host and matches, without a word.
    fn drop_where(&self, matches: &str) {
        let table =
            format!("nft 'table ip path {{ chain in {{ type filter hook input priority 0; {matches} drop; }}; }}'");
        (0..2).for_each(|host| self.sh(host, &table));
    }

    /// TCP, the longest datagram and one in fragments arrive whole, in both families.
    fn carries(&self) {
        for (from, to) in self.ways {
            assert!(self.near.exchange_tcp((to, self.far.echo_tcp(to)).into(), bytes(2 << 20)), "{to}");
            let echo = (to, self.far.echo_udp(to)).into();
            for length in [1302, 2000] {
                wait_until("a long datagram comes back", || self.near.ping_udp(from, echo, bytes(length)));
            }
        }
    }

    /// Puts a relay between the nodes, which sends on what `pass` makes of each datagram of a lane, during `work`.
    fn relayed(&mut self, mut pass: impl FnMut(Vec<u8>) -> Vec<Vec<u8>> + Send, work: impl FnOnce(&Self)) {
        let relay = self.pair.hosts[0].run(|| UdpSocket::bind((UNDERLAY[0], 0)).unwrap());
        relay.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        setsockopt(&relay, sockopt::RcvBufForce, &(8 << 20)).unwrap();
        let (endpoint, done) = (relay.local_addr().unwrap(), AtomicBool::new(false));
        (0..2).for_each(|own| block_on(self.pair.node(own).set_routes(routes(own, &[]), &[])).unwrap());
        wait_until("the lanes are gone", || (0..2).all(|own| self.pair.node(own).stats().channels == 0));
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let (mut buffer, begun) = ([0; 2000], Instant::now());
                while !done.load(Ordering::Relaxed) && begun.elapsed() < 2 * support::DEADLINE {
                    let Ok((length, from)) = relay.recv_from(&mut buffer) else { continue };
                    let (to, datagram) = (UNDERLAY[usize::from(from.ip() == UNDERLAY[0])], buffer[..length].to_vec());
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
fn a_path_with_1200_bytes_of_payload_carries_all() {
    Open::new(1228).inspect(Open::carries);
}

#[test]
fn a_path_that_shrinks_without_a_word_carries_on() {
    let Some(mut open) = Open::new(1500) else { return };
    let mut long = 0;
    let shrinks = |datagram: Vec<u8>| {
        long += usize::from(datagram.len() > 1200);
        if long > 500 && datagram.len() > 1200 { Vec::new() } else { vec![datagram] }
    };
    open.relayed(shrinks, |open| {
        wait_until("the lane is open", || open.pair.node(0).stats().channels == 1);
        (0..2).for_each(|_| open.carries());
    });
}

#[test]
fn loss_disorder_copies_and_forgeries_change_no_byte_and_are_counted() {
    let Some(mut open) = Open::new(1500) else { return };
    let (mut count, mut held) = (0, Vec::new());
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
        wait_until("the lane is open", || open.pair.node(0).stats().channels == 1);
        open.carries();
    });
    let stats = open.pair.node(1).stats();
    assert!(stats.dropped(DropReason::Replayed) > 50 && stats.dropped(DropReason::Stranger) > 50, "{stats:?}");
}

#[test]
fn where_only_quic_gets_through_it_carries_the_packets() {
    let Some(mut open) = Open::new(1500) else { return };
    open.relayed(|_| Vec::new(), Open::carries);
    assert_eq!(open.pair.node(0).stats().channels, 0);
}

#[test]
fn the_lane_follows_either_end_to_another_address_before_quic_or_the_routes_do() {
    for host in 0..2 {
        let Some(open) = Open::new(1500) else { return };
        let (from, to) = open.ways[0];
        let echo = (to, open.far.echo_udp(to)).into();
        let ping = || wait_until("a ping is answered", || open.near.ping_udp(from, echo, bytes(10)));
        ping();
        open.drop_where("udp dport 7946 @th,64,2 != 0");
        open.sh(host, "ip -4 address flush dev cable0; ip address add 192.0.2.33/24 dev cable0");
        ping();
        (0..2).for_each(|host| open.sh(host, "nft delete table ip path"));
        // By then a connection to the old address is given up.
        std::thread::sleep(Duration::from_secs(11));
        open.carries();
    }
}

#[test]
fn an_idle_lane_follows_the_end_that_dialled_to_another_address() {
    let Some(open) = Open::new(1500) else { return };
    let (from, to) = open.ways[0];
    let echo = (from, open.near.echo_udp(from)).into();
    // By then it sends no more probes.
    std::thread::sleep(Duration::from_secs(6));
    open.sh(0, "ip -4 address flush dev cable0; ip address add 192.0.2.33/24 dev cable0");
    wait_until("the other end gets an answer", || open.far.ping_udp(to, echo, bytes(10)));
}

#[test]
fn marks_of_congestion_arrive_and_each_node_is_one_hop() {
    let Some(open) = Open::new(1500) else { return };
    let (from, to) = open.ways[0];
    let (sender, receiver) =
        (open.near.run(move || UdpSocket::bind((from, 0))), open.far.run(move || UdpSocket::bind((to, 7))));
    let (sender, receiver) = (sender.unwrap(), receiver.unwrap());
    receiver.set_read_timeout(Some(support::DEADLINE)).unwrap();
    setsockopt(&receiver, sockopt::IpRecvTos, &true).unwrap();
    setsockopt(&receiver, sockopt::Ipv4RecvTtl, &true).unwrap();
    setsockopt(&sender, sockopt::Ipv4Tos, &0x2b).unwrap();
    sender.set_ttl(9).unwrap();
    sender.send_to(b"", (to, 7)).unwrap();
    let (mut space, mut buffers) = (nix::cmsg_space!(i32, i32), [IoSliceMut::new(&mut [])]);
    let message = recvmsg::<()>(receiver.as_raw_fd(), &mut buffers, Some(&mut space), MsgFlags::empty()).unwrap();
    let told: Vec<_> = message.cmsgs().unwrap().collect();
    assert_eq!(told, [ControlMessageOwned::Ipv4Ttl(7), ControlMessageOwned::Ipv4Tos(0x2b)]);
}
