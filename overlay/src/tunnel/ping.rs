//! Uses ICMP echo to check that packets of a given size reach other nodes through the tunnel.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, Socket, Type};

use crate::packet::HEADER_V4;
use crate::packet::icmp::checksum;
use crate::{MTU, MTU_MAX, PeerPath};

/// The retry interval. The rounds must outlast the second that a tunnel needs to detect a small path MTU.
const PAUSE: Duration = Duration::from_millis(500);
const ROUNDS: usize = 5;
const ECHO: u8 = 8;
const ECHO_REPLY: u8 = 0;
const ICMP_HEADER_BYTES: usize = 8;

/// Returns the size of a ping that fills a datagram on this path, as the TCP segments of tasks do. A longer ping
/// would travel in short fragments, and prove nothing.
pub fn full_size(path: Option<&PeerPath>) -> u16 {
    path.map_or(MTU, |path| path.mtu)
}

/// Pings each IPv4 address with its number of bytes, and returns the addresses that do not answer. Blocks for seconds
/// if there are any.
pub fn silent(mut asked: BTreeMap<IpAddr, u16>) -> io::Result<BTreeSet<IpAddr>> {
    let socket = UdpSocket::from(Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::ICMPV4))?);
    socket.set_read_timeout(Some(PAUSE / 10))?;
    nix::sys::socket::setsockopt(&socket, nix::sys::socket::sockopt::RcvBufForce, &(4 << 20)).ok();

    let mut answer = vec![0; usize::from(MTU_MAX) + 1];
    for _ in 0..ROUNDS {
        for (address, bytes) in &asked {
            // An address that cannot be sent to is reported as silent.
            let _ = socket.send_to(&echo(*bytes), (*address, 0));
        }

        let begun = Instant::now();
        while !asked.is_empty() && begun.elapsed() < PAUSE {
            if let Ok((length, from)) = socket.recv_from(&mut answer)
                && asked.get(&from.ip()).is_some_and(|bytes| length == usize::from(*bytes))
                && answer[HEADER_V4] == ECHO_REPLY
            {
                asked.remove(&from.ip());
            }
        }
    }
    Ok(asked.into_keys().collect())
}

/// Returns the ICMP message for an IP packet of `bytes` bytes.
fn echo(bytes: u16) -> Vec<u8> {
    let mut echo = vec![0; usize::from(bytes).saturating_sub(HEADER_V4).max(ICMP_HEADER_BYTES)];
    echo[0] = ECHO;
    let sum = checksum(&echo, 0);
    echo[2..4].copy_from_slice(&sum.to_be_bytes());
    echo
}
