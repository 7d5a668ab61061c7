//! Lists the sockets in another network namespace, through the kernel's `sock_diag(7)`.
//!
//! `/proc/PID/net` would not do: it does not show `IPV6_V6ONLY`, and reading it walks every connection of the host.

mod clients;

use std::fs::File;
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::FileExt;

use nix::libc;
use nix::sched::{CloneFlags, setns};
use shoal_cluster::intent::model::service::network::Protocol;
use socket2::{Domain, Socket, Type};
use tokio::sync::oneshot;

pub use self::clients::{AcceptQueue, TcpCounters};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const INET_DIAG_SKV6ONLY: u16 = 11;
/// Socket states, as the bits with which a request selects them.
const TCP_ESTABLISHED: u32 = 1 << 1;
const TCP_TIME_WAIT: u32 = 1 << 6;
/// The state of a UDP socket that is not connected.
const TCP_CLOSE: u32 = 1 << 7;
const TCP_LISTEN: u32 = 1 << 10;
/// The states of a connection from its first segment until both ends have closed it.
const TCP_OPEN: u32 = 0xffe & !(TCP_TIME_WAIT | TCP_CLOSE | TCP_LISTEN);
/// The sizes of `nlmsghdr`, `inet_diag_req_v2` and `inet_diag_msg`.
const HEADER_BYTES: usize = 16;
const REQUEST_BYTES: usize = 56;
const RESPONSE_BYTES: usize = 72;
/// The positions of the addresses in an `inet_diag_msg`.
const LOCAL_ADDRESS_OFFSET: usize = 8;
const REMOTE_ADDRESS_OFFSET: usize = 24;
/// The kernel never puts more than this into one datagram of a dump.
const DATAGRAM_BYTES_MAX: usize = 32 * 1024;
/// The maximum number of sockets that are returned for each protocol and family.
const SOCKETS_MAX: usize = 4_096;

/// A listening TCP socket, or a bound UDP socket that is not connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BoundSocket {
    pub protocol: Protocol,
    pub address: IpAddr,
    pub port: u16,
    /// Whether `IPV6_V6ONLY` is set.
    pub is_v6_only: bool,
}

/// The socket table of one network namespace. The namespace exists at least until this value is dropped.
#[derive(Debug)]
pub struct SocketTable {
    socket: Socket,
    /// The files `sockstat` and `sockstat6` of the namespace, if they exist.
    statistics: Vec<File>,
}

impl SocketTable {
    /// Opens the table of the network namespace of a process.
    pub async fn of_process(pid: i32) -> io::Result<Self> {
        let namespace = File::open(format!("/proc/{pid}/ns/net"))?;
        let (sender, receiver) = oneshot::channel();

        // A socket stays in the namespace in which it was created, so only a short-lived thread has to enter it.
        std::thread::Builder::new().name("shoal-netns".to_owned()).spawn(move || {
            let entered = setns(namespace, CloneFlags::CLONE_NEWNET).map_err(io::Error::from);
            // The receiver is gone only if the caller was cancelled.
            let _ = sender.send(entered.and_then(|()| Self::open()));
        })?;
        receiver.await.map_err(io::Error::other)?
    }

    fn open() -> io::Result<Self> {
        let socket = Socket::new(Domain::from(libc::AF_NETLINK), Type::DGRAM, Some(libc::NETLINK_SOCK_DIAG.into()))?;
        // The kernel produces each part of a dump during the call before, so a read never has to wait.
        socket.set_nonblocking(true)?;

        let files = ["sockstat", "sockstat6"].map(|name| File::open(format!("/proc/thread-self/net/{name}")));
        Ok(Self { socket, statistics: files.into_iter().flatten().collect() })
    }

    fn read_statistics(&self, buffer: &mut [u8]) -> String {
        let mut text = String::new();
        for file in &self.statistics {
            let length = file.read_at(buffer, 0).unwrap_or_default();
            text.push_str(&String::from_utf8_lossy(&buffer[..length]));
        }
        text
    }

    /// Returns the sockets that wait for clients.
    pub fn bound(&self) -> io::Result<Vec<BoundSocket>> {
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        let statistics = self.read_statistics(&mut buffer);

        let mut sockets = Vec::new();
        for (protocol, state) in [(Protocol::Tcp, TCP_LISTEN), (Protocol::Udp, TCP_CLOSE)] {
            for family in [libc::AF_INET, libc::AF_INET6] {
                // Each dump walks a hash table of the whole host, and most tasks use only one kind of socket.
                if is_unused(&statistics, protocol, family) {
                    continue;
                }

                let limit = sockets.len() + SOCKETS_MAX;
                self.dump(&request(protocol, state, family), &mut buffer, |body| {
                    if sockets.len() < limit {
                        sockets.extend(parse_socket(protocol, body));
                    }
                })?;
            }
        }
        Ok(sockets)
    }

    /// Returns `true` if the local port and the remote address of an established TCP connection match.
    pub fn has_connection(&self, matches: impl Fn(u16, IpAddr) -> bool) -> io::Result<bool> {
        self.has_tcp_socket(TCP_ESTABLISHED, matches)
    }

    /// Returns `true` if a listening TCP port has a connection, even one that is half open or half closed, or if a UDP
    /// port is open, whose clients cannot be seen.
    pub fn may_have_clients(&self) -> io::Result<bool> {
        let bound = self.bound()?;
        if bound.iter().any(|socket| socket.protocol == Protocol::Udp) {
            return Ok(true);
        }
        self.has_tcp_socket(TCP_OPEN, |port, _| bound.iter().any(|socket| socket.port == port))
    }

    fn has_tcp_socket(&self, states: u32, matches: impl Fn(u16, IpAddr) -> bool) -> io::Result<bool> {
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        let mut is_found = false;
        for family in [libc::AF_INET, libc::AF_INET6] {
            self.dump(&request(Protocol::Tcp, states, family), &mut buffer, |body| {
                let ends = parse_socket(Protocol::Tcp, body).zip(parse_address(body, REMOTE_ADDRESS_OFFSET));
                is_found |= ends.is_some_and(|(local, remote)| matches(local.port, remote.to_canonical()));
            })?;
        }
        Ok(is_found)
    }

    /// Sends a request, and calls `visit` with the `inet_diag_msg` of each socket.
    fn dump(&self, request: &[u8], buffer: &mut [u8], mut visit: impl FnMut(&[u8])) -> io::Result<()> {
        self.socket.send(request)?;

        loop {
            let length = (&self.socket).read(buffer)?;
            let mut rest = &buffer[..length];
            while !rest.is_empty() {
                let (kind, body) = next_message(&mut rest).ok_or(io::ErrorKind::InvalidData)?;
                if kind != SOCK_DIAG_BY_FAMILY {
                    // NLMSG_DONE and NLMSG_ERROR both start with zero or a negative error number.
                    let code = body.first_chunk().copied().map_or(0, i32::from_ne_bytes);
                    return if code < 0 { Err(io::Error::from_raw_os_error(-code)) } else { Ok(()) };
                }
                visit(body);
            }
        }
    }
}

/// Returns `true` if the statistics show that the namespace has no bound socket of this kind.
fn is_unused(statistics: &str, protocol: Protocol, family: i32) -> bool {
    let label = match (protocol, family) {
        (Protocol::Tcp, libc::AF_INET) => "TCP:",
        (Protocol::Tcp, _) => "TCP6:",
        (_, libc::AF_INET) => "UDP:",
        _ => "UDP6:",
    };
    statistics.lines().any(|line| line.split(' ').take(3).eq([label, "inuse", "0"]))
}

fn request(protocol: Protocol, states: u32, family: i32) -> Vec<u8> {
    let number = if protocol == Protocol::Tcp { libc::IPPROTO_TCP } else { libc::IPPROTO_UDP };
    let length = HEADER_BYTES + REQUEST_BYTES;

    let mut bytes = Vec::with_capacity(length);
    bytes.extend((length as u32).to_ne_bytes());
    bytes.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    bytes.extend(((libc::NLM_F_REQUEST | libc::NLM_F_DUMP) as u16).to_ne_bytes());
    bytes.resize(HEADER_BYTES, 0);

    bytes.extend([family as u8, number as u8, 0, 0]);
    bytes.extend(states.to_ne_bytes());
    bytes.resize(length, 0);
    bytes
}

/// Removes the first netlink message from `bytes`, and returns its type and body.
fn next_message<'a>(bytes: &mut &'a [u8]) -> Option<(u16, &'a [u8])> {
    let length = u32::from_ne_bytes(*bytes.first_chunk()?) as usize;
    let kind = u16::from_ne_bytes(*bytes.get(4..)?.first_chunk()?);
    let body = bytes.get(HEADER_BYTES..length)?;

    *bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
    Some((kind, body))
}

/// Parses an `inet_diag_msg` and the attributes that follow it.
fn parse_socket(protocol: Protocol, body: &[u8]) -> Option<BoundSocket> {
    let (message, attributes) = body.split_at_checked(RESPONSE_BYTES)?;
    let port = u16::from_be_bytes([message[4], message[5]]);
    let address = parse_address(message, LOCAL_ADDRESS_OFFSET)?;

    let is_v6_only = attribute(attributes, INET_DIAG_SKV6ONLY) == Some(&[1]);
    Some(BoundSocket { protocol, address, port, is_v6_only })
}

fn parse_address(message: &[u8], offset: usize) -> Option<IpAddr> {
    let bytes = message.get(offset..)?;
    if i32::from(message[0]) == libc::AF_INET {
        Some(Ipv4Addr::from(*bytes.first_chunk::<4>()?).into())
    } else {
        Some(Ipv6Addr::from(*bytes.first_chunk::<16>()?).into())
    }
}

fn attribute(mut attributes: &[u8], wanted: u16) -> Option<&[u8]> {
    loop {
        let [length_0, length_1, kind_0, kind_1] = *attributes.first_chunk()?;
        let length = usize::from(u16::from_ne_bytes([length_0, length_1]));
        let value = attributes.get(4..length)?;
        if u16::from_ne_bytes([kind_0, kind_1]) == wanted {
            return Some(value);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

#[cfg(test)]
mod tests {
    use std::net::{SocketAddr, TcpListener, UdpSocket};

    use super::*;

    #[test]
    fn only_kinds_without_sockets_are_skipped() {
        let statistics = "TCP: inuse 10 orphan 0 tw 0\nUDP: inuse 0 mem 3\nTCP6: inuse 0\nUDPLITE6: inuse 0\n";

        assert!(!is_unused(statistics, Protocol::Tcp, libc::AF_INET));
        assert!(is_unused(statistics, Protocol::Udp, libc::AF_INET));
        assert!(is_unused(statistics, Protocol::Tcp, libc::AF_INET6));
        assert!(!is_unused(statistics, Protocol::Udp, libc::AF_INET6), "a missing line proves nothing");
    }

    #[test]
    fn kernel_lists_servers_but_not_clients() {
        let v4 = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        let client = UdpSocket::bind("127.0.0.1:0").unwrap();
        client.connect(server.local_addr().unwrap()).unwrap();
        let v6 = |is_v6_only| {
            let socket = Socket::new(Domain::IPV6, Type::STREAM, None).unwrap();
            socket.set_only_v6(is_v6_only).unwrap();
            socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)).into()).unwrap();
            socket.listen(1).unwrap();
            TcpListener::from(socket)
        };
        let only = v6(true);
        let dual = v6(false);

        let bound = SocketTable::open().unwrap().bound().unwrap();
        let lists = |protocol, at: io::Result<SocketAddr>, is_v6_only| {
            let at = at.unwrap();
            bound.contains(&BoundSocket { protocol, address: at.ip(), port: at.port(), is_v6_only })
        };
        assert!(lists(Protocol::Tcp, v4.local_addr(), false));
        assert!(lists(Protocol::Tcp, only.local_addr(), true));
        assert!(lists(Protocol::Tcp, dual.local_addr(), false));
        assert!(lists(Protocol::Udp, server.local_addr(), false));
        assert!(!lists(Protocol::Udp, client.local_addr(), false));
    }
}
