//! Uses ICMP echo to check that packets of a given size reach other nodes through the tunnel.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, Socket, Type};

use crate::packet::HEADER_V4;
use crate::packet::icmp::checksum;

/// The retry interval. The rounds must outlast the second that a data channel needs to detect a small path MTU.
const PAUSE: Duration = Duration::from_millis(500);
const ROUNDS: usize = 5;
const ECHO: u8 = 8;

/// Returns the IPv4 addresses that do not answer a ping of `bytes` bytes. Blocks for seconds if there are any.
pub fn silent(mut asked: BTreeSet<IpAddr>, bytes: u16) -> io::Result<BTreeSet<IpAddr>> {
    let socket = UdpSocket::from(Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::ICMPV4))?);
    socket.set_read_timeout(Some(PAUSE / 10))?;
    nix::sys::socket::setsockopt(&socket, nix::sys::socket::sockopt::RcvBufForce, &(4 << 20)).ok();

    let mut echo = vec![0; usize::from(bytes) - HEADER_V4];
    let mut answer = vec![0; usize::from(bytes) + 1];
    echo[0] = ECHO;
    let sum = checksum(&echo, 0);
    echo[2..4].copy_from_slice(&sum.to_be_bytes());

    for _ in 0..ROUNDS {
        for address in &asked {
            // An address that cannot be sent to is reported as silent.
            let _ = socket.send_to(&echo, (*address, 0));
        }

        let begun = Instant::now();
        while !asked.is_empty() && begun.elapsed() < PAUSE {
            if let Ok((length, from)) = socket.recv_from(&mut answer)
                && (length, answer[HEADER_V4]) == (bytes.into(), 0)
            {
                asked.remove(&from.ip());
            }
        }
    }
    Ok(asked)
}
