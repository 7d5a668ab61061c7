//! A UDP socket that replies from the address the client sent to, because clients ignore replies from other addresses.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, SocketAddr, UdpSocket as StdSocket};
use std::os::fd::AsRawFd;

use nix::libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo};
use nix::sys::socket::sockopt::{Ipv4PacketInfo, Ipv6RecvPacketInfo};
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt};
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// A socket that is bound to one address or to all addresses of the host.
#[derive(Debug)]
pub(crate) struct Datagrams(UdpSocket);

/// The sender of a datagram and the local address it was sent to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct FlowKey {
    pub(super) client: SocketAddr,
    pub(super) local: IpAddr,
}

impl Datagrams {
    pub fn new(socket: StdSocket) -> io::Result<Self> {
        match socket.local_addr()? {
            SocketAddr::V4(_) => setsockopt(&socket, Ipv4PacketInfo, &true)?,
            SocketAddr::V6(_) => setsockopt(&socket, Ipv6RecvPacketInfo, &true)?,
        }
        UdpSocket::from_std(socket).map(Self)
    }

    /// Waits until a datagram is available.
    pub(crate) async fn readable(&self) -> io::Result<()> {
        self.0.readable().await
    }

    /// Receives a datagram without blocking. Returns its length and addresses.
    pub(crate) fn try_receive(&self, buffer: &mut [u8]) -> io::Result<(usize, FlowKey)> {
        self.0.try_io(Interest::READABLE, || self.receive(buffer))
    }

    fn receive(&self, buffer: &mut [u8]) -> io::Result<(usize, FlowKey)> {
        let mut space = nix::cmsg_space!(in6_pktinfo);
        let mut parts = [IoSliceMut::new(buffer)];
        let received =
            recvmsg::<SockaddrStorage>(self.0.as_raw_fd(), &mut parts, Some(&mut space), MsgFlags::MSG_DONTWAIT)?;

        let local = received.cmsgs()?.find_map(|message| match message {
            ControlMessageOwned::Ipv4PacketInfo(info) => Some(IpAddr::from(info.ipi_addr.s_addr.to_ne_bytes())),
            ControlMessageOwned::Ipv6PacketInfo(info) => Some(IpAddr::from(info.ipi6_addr.s6_addr)),
            _ => None,
        });
        let client = received.address.as_ref().and_then(address);
        let key = client.zip(local).map(|(client, local)| FlowKey { client, local });
        key.map(|key| (received.bytes, key)).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    /// Sends a reply to a client without blocking. The reply is dropped if the socket's buffer is full.
    pub(crate) fn reply(&self, key: FlowKey, bytes: &[u8]) -> io::Result<()> {
        let parts = [IoSlice::new(bytes)];
        let client = SockaddrStorage::from(key.client);
        let send = |from: ControlMessage<'_>| {
            sendmsg(self.0.as_raw_fd(), &parts, &[from], MsgFlags::MSG_DONTWAIT, Some(&client)).map(drop)
        };

        match key.local {
            IpAddr::V4(v4) => {
                let ipi_spec_dst = in_addr { s_addr: u32::from_ne_bytes(v4.octets()) };
                send(ControlMessage::Ipv4PacketInfo(&in_pktinfo {
                    ipi_ifindex: 0,
                    ipi_spec_dst,
                    ipi_addr: ipi_spec_dst,
                }))
            }
            IpAddr::V6(v6) => {
                let ipi6_addr = in6_addr { s6_addr: v6.octets() };
                send(ControlMessage::Ipv6PacketInfo(&in6_pktinfo { ipi6_addr, ipi6_ifindex: 0 }))
            }
        }
        .map_err(io::Error::from)
    }
}

fn address(address: &SockaddrStorage) -> Option<SocketAddr> {
    let v4 = address.as_sockaddr_in().map(|v4| SocketAddr::V4((*v4).into()));
    v4.or_else(|| address.as_sockaddr_in6().map(|v6| SocketAddr::V6((*v6).into())))
}
