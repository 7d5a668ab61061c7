//! The tunnel's UDP sockets. Each shard has a socket on the shared port, and system calls are batched.

mod batch;
mod quic;
pub(crate) mod steering;

use std::cell::RefCell;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::sync::Arc;

use nix::cmsg_space;
use nix::errno::Errno;
use nix::sys::socket::sockopt::{RcvBufForce, SndBufForce};
use nix::sys::socket::{ControlMessage, MsgFlags, MultiHeaders, SockaddrStorage, sendmmsg, setsockopt};
use quinn::udp::{RecvMeta, UdpSocketState};
use socket2::{Domain, Protocol, Type};

pub(crate) use self::batch::{Batch, drop_reason};
pub(crate) use self::quic::{ForQuic, QuicSocket};
use crate::tunnel::relay::{self, Relays};

/// The size of each socket's send buffer and receive buffer.
const BUFFER_BYTES: usize = 8 << 20;
/// The limits of UDP segmentation offload for one message, in bytes and in datagrams.
const MESSAGE_BYTES_MAX: usize = 65_400;
const SEGMENTS_MAX: usize = 64;
const HOP_LIMIT: u32 = 64;

thread_local! {
    /// The reused buffer in which datagrams get their relay headers.
    static RELAYED: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// The destination of a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) address: SocketAddr,
    /// The local address that the peer connected to.
    pub(crate) source: Option<IpAddr>,
}

impl Target {
    pub(crate) fn of(connection: &quinn::Connection) -> Self {
        Self { address: connection.remote_address(), source: connection.local_ip() }
    }
}

/// The socket of one shard.
#[derive(Debug)]
pub(crate) struct Socket {
    pub(crate) udp: std::net::UdpSocket,
    /// Shared by the sockets of all shards.
    pub(crate) relays: Arc<Relays>,
    state: UdpSocketState,
    pub(crate) shard: usize,
}

impl Socket {
    /// Opens one socket per shard on the same port, in the network namespace of the calling thread.
    pub(crate) fn bind(address: SocketAddr, shards: usize) -> io::Result<Vec<Self>> {
        let relays = Arc::new(Relays::default());
        // Bind the first socket without `SO_REUSEPORT`, so that a port conflict is detected.
        let alone = Self::open(address, None, &relays)?;
        if shards == 1 {
            return Ok(vec![alone]);
        }

        let address = alone.udp.local_addr()?;
        socket2::SockRef::from(&alone.udp).set_reuse_port(true)?;
        let others = (1..shards).map(|shard| Self::open(address, Some(shard), &relays));
        let sockets = [Ok(alone)].into_iter().chain(others).collect::<io::Result<Vec<_>>>()?;
        steering::attach(&sockets[0].udp, shards)?;
        Ok(sockets)
    }

    fn open(address: SocketAddr, further: Option<usize>, relays: &Arc<Relays>) -> io::Result<Self> {
        let socket = socket2::Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
        if address.ip() == Ipv6Addr::UNSPECIFIED {
            socket.set_only_v6(false)?;
        }

        // In a container, even root cannot exceed the host's buffer limits.
        setsockopt(&socket, RcvBufForce, &BUFFER_BYTES).or_else(|_| socket.set_recv_buffer_size(BUFFER_BYTES))?;
        setsockopt(&socket, SndBufForce, &BUFFER_BYTES).or_else(|_| socket.set_send_buffer_size(BUFFER_BYTES))?;

        if let Some(shard) = further {
            socket.set_reuse_port(true)?;
            // The receiving kernel does not coalesce datagrams with different TTLs, which keeps the shards apart.
            socket.set_ttl_v4(HOP_LIMIT + shard as u32)?;
            if address.is_ipv6() {
                socket.set_unicast_hops_v6(HOP_LIMIT + shard as u32)?;
            }
        }

        socket.bind(&address.into())?;
        let state = UdpSocketState::new((&socket).into())?;
        Ok(Self { state, udp: socket.into(), relays: Arc::clone(relays), shard: further.unwrap_or(0) })
    }

    /// Fills each buffer with datagrams from one sender. Returns the number of buffers filled.
    pub(crate) fn receive(&self, buffers: &mut [IoSliceMut<'_>], meta: &mut [RecvMeta]) -> io::Result<usize> {
        self.state.recv((&self.udp).into(), buffers, meta)
    }

    /// Sends datagrams of `size` bytes each; the last may be shorter. Never waits.
    pub(crate) fn send(&self, target: Target, datagrams: &[u8], size: usize) -> nix::Result<()> {
        if !relay::is_relayed(target.address) {
            return self.send_direct(target, datagrams, size);
        }

        let (header, relay) = self.relays.outbound(target.address, self.shard as u8).ok_or(Errno::ENOTCONN)?;
        RELAYED.with_borrow_mut(|buffer| {
            buffer.clear();
            for datagram in datagrams.chunks(size) {
                buffer.extend_from_slice(&header);
                buffer.extend_from_slice(datagram);
            }
            self.send_direct(relay, buffer, size + header.len())
        })
    }

    fn send_direct(&self, target: Target, datagrams: &[u8], size: usize) -> nix::Result<()> {
        let together = (MESSAGE_BYTES_MAX / size).clamp(1, SEGMENTS_MAX).min(self.state.max_gso_segments());
        let attempt = |target| match self.send_messages(target, datagrams, size, together) {
            // Some interfaces do not support segmentation offload.
            Err(_) if datagrams.len() > size => self.send_messages(target, datagrams, size, 1),
            sent => sent,
        };

        match attempt(target) {
            // The kernel stops at the first datagram that is too long. A short last datagram must still arrive,
            // because QUIC blames the MTU only for losses that spare short packets.
            Err(Errno::EMSGSIZE) if datagrams.len() > size && !datagrams.len().is_multiple_of(size) => {
                let last = &datagrams[datagrams.len() / size * size..];
                self.send_direct(target, last, last.len()).and(Err(Errno::EMSGSIZE))
            }
            // The host may no longer have the source address.
            Err(Errno::EINVAL | Errno::ENETUNREACH) if target.source.is_some() => {
                attempt(Target { source: None, ..target })
            }
            sent => sent,
        }
    }

    /// Sends messages that the kernel splits into `together` datagrams each.
    fn send_messages(&self, target: Target, datagrams: &[u8], size: usize, together: usize) -> nix::Result<()> {
        let messages: Vec<_> = datagrams.chunks(size * together).map(|message| [IoSlice::new(message)]).collect();
        let segment = if together > 1 && datagrams.len() > size { size as u16 } else { 0 };
        let v4;
        let v6;
        let cut = ControlMessage::UdpGsoSegments(&segment);
        let (control, space): (&[_], _) = match target.source {
            None => (&[cut], cmsg_space!(u16)),
            Some(IpAddr::V4(source)) => {
                let source = libc::in_addr { s_addr: u32::from_ne_bytes(source.octets()) };
                v4 = libc::in_pktinfo { ipi_ifindex: 0, ipi_spec_dst: source, ipi_addr: source };
                (&[cut, ControlMessage::Ipv4PacketInfo(&v4)], cmsg_space!(u16, libc::in_pktinfo))
            }
            Some(IpAddr::V6(source)) => {
                v6 = libc::in6_pktinfo { ipi6_ifindex: 0, ipi6_addr: libc::in6_addr { s6_addr: source.octets() } };
                (&[cut, ControlMessage::Ipv6PacketInfo(&v6)], cmsg_space!(u16, libc::in6_pktinfo))
            }
        };

        let addresses = vec![Some(SockaddrStorage::from(target.address)); messages.len()];
        let mut headers = MultiHeaders::preallocate(messages.len(), Some(space));
        sendmmsg(self.udp.as_raw_fd(), &mut headers, &messages, addresses, control, MsgFlags::empty()).map(drop)
    }
}
