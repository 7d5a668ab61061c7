//! Raw sockets for replies to external clients, and for packets that end connections.
//!
//! Replies are sent as locally generated packets. They bypass the forward chains, where other firewalls often drop
//! traffic, and create no conntrack entries, because the task's node tracks the connection.

use std::collections::HashSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use nix::sys::socket::SockaddrStorage;
use parking_lot::Mutex;
use socket2::{Domain, Protocol, Socket, Type};

use crate::firewall::load_balancer::REPLY_MARK;
use crate::packet::forward::DropReason;

/// How long the list of this host's addresses is cached.
const ADDRESSES_GOOD_FOR: Duration = Duration::from_secs(5);
/// The shorter cache lifetime that applies when an address is not in the list.
const READ_AGAIN_AFTER: Duration = Duration::from_millis(10);

/// Sends packets to clients and caches this host's addresses.
#[derive(Debug)]
pub(crate) struct Clients {
    v4: Option<Socket>,
    v6: Option<Socket>,
    pub(crate) warning: Option<String>,
    own: Mutex<(Option<Instant>, HashSet<IpAddr>)>,
}

impl Clients {
    /// Opens the sockets in the caller's network namespace. Without permission to open them, every send fails.
    pub(crate) fn open() -> Self {
        let v4 = raw(Domain::IPV4);
        let warning = v4.as_ref().err().map(|error| {
            format!(
                "cannot open a raw socket, so external clients get no replies from tasks on other nodes: {error}; \
                 grant the daemon CAP_NET_RAW"
            )
        });
        // The second socket needs the same permission, but the host may have no IPv6.
        Self { v4: v4.ok(), v6: raw(Domain::IPV6).ok(), warning, own: Mutex::default() }
    }

    /// Sends a complete IP packet, including its source address, without blocking.
    pub(crate) fn send(&self, packet: &[u8], client: IpAddr) -> Result<(), DropReason> {
        let socket = if client.is_ipv4() { &self.v4 } else { &self.v6 };
        let sent = socket.as_ref().map(|socket| socket.send_to(packet, &SocketAddr::new(client, 0).into()));
        match sent {
            Some(Ok(_)) => Ok(()),
            Some(Err(_)) | None => Err(DropReason::InterfaceFull),
        }
    }

    /// Returns `true` if this host has the address.
    pub(crate) fn is_own_address(&self, address: IpAddr) -> bool {
        let mut own = self.own.lock();
        let good_for = if own.1.contains(&address) { ADDRESSES_GOOD_FOR } else { READ_AGAIN_AFTER };
        if own.0.is_none_or(|read| read.elapsed() >= good_for) {
            *own = (Some(Instant::now()), host_addresses());
        }
        own.1.contains(&address)
    }
}

fn raw(domain: Domain) -> io::Result<Socket> {
    // With `IPPROTO_RAW`, the sender supplies the IP header.
    let socket = Socket::new(domain, Type::RAW, Some(Protocol::from(libc::IPPROTO_RAW)))?;
    socket.set_nonblocking(true)?;
    socket.set_mark(REPLY_MARK)?;
    Ok(socket)
}

/// Returns the addresses of all interfaces in the caller's network namespace.
pub(crate) fn host_addresses() -> HashSet<IpAddr> {
    let ip = |address: SockaddrStorage| {
        let v4 = address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())))
    };
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
    interfaces.filter_map(|interface| interface.address.and_then(ip)).collect()
}
