//! Pings: whether packets of a length get through the tunnel to other nodes and back.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, Socket, Type};

use crate::packet::HEADER_V4;
use crate::packet::icmp::checksum;

/// Who has not answered is asked again after this time, so often: a lane needs a second to find its path narrow.
const PAUSE: Duration = Duration::from_millis(500);
const ROUNDS: usize = 5;
const ECHO: u8 = 8;

/// Returns those of these IPv4 addresses that answer no ping of so many bytes. Blocks for seconds if there are any.
pub fn silent(mut asked: BTreeSet<IpAddr>, bytes: u16) -> io::Result<BTreeSet<IpAddr>> {
    let socket = UdpSocket::from(Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::ICMPV4))?);
    socket.set_read_timeout(Some(PAUSE / 10))?;
    nix::sys::socket::setsockopt(&socket, nix::sys::socket::sockopt::RcvBufForce, &(4 << 20)).ok();
    let (mut echo, mut answer) = (vec![0; usize::from(bytes) - HEADER_V4], vec![0; usize::from(bytes) + 1]);
    echo[0] = ECHO;
    let sum = checksum(&echo, 0);
    echo[2..4].copy_from_slice(&sum.to_be_bytes());
    for _ in 0..ROUNDS {
        // Who cannot be asked is silent.
        asked.iter().for_each(|address| drop(socket.send_to(&echo, (*address, 0))));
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
