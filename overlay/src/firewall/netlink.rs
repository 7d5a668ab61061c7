//! A blocking netlink socket to netfilter, for nftables and conntrack requests.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sys::socket::sockopt::{SndBuf, SndBufForce};
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, setsockopt, socket};
use rtnetlink::packet_core::{
    DefaultNla, Emitable, NLA_F_NESTED, NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkBuffer, NetlinkHeader, Nla,
    NlasIterator,
};

/// The length of the header that follows the netlink header in every netfilter message (`struct nfgenmsg`).
const NETFILTER_HEADER: usize = 4;
/// The kernel puts at most 32 KiB into one part of a dump.
const RECEIVE_BYTES: usize = 1 << 16;

/// A request to netfilter.
#[derive(Clone, Debug)]
pub(super) struct Request {
    /// The subsystem in the high byte and the message type in the low byte.
    pub(super) kind: u16,
    pub(super) flags: u16,
    /// One of the `NFPROTO_` constants.
    pub(super) family: u8,
    pub(super) attributes: Vec<u8>,
}

/// A socket in the network namespace of the thread that opened it. Discard it after an error, because it may still
/// contain replies.
#[derive(Debug)]
pub(super) struct Netfilter {
    socket: OwnedFd,
    buffer: Vec<u8>,
}

impl Netfilter {
    pub(super) fn open() -> io::Result<Self> {
        let socket =
            socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkNetFilter)?;
        Ok(Self { socket, buffer: vec![0; RECEIVE_BYTES] })
    }

    /// Sends a request and returns the kernel's verdict.
    pub(super) fn request(&mut self, request: &Request) -> io::Result<()> {
        self.query(request, |_| ())
    }

    /// Sends a request and calls `visit` with the attributes of the reply.
    pub(super) fn query(&mut self, request: &Request, visit: impl FnMut(&[u8])) -> io::Result<()> {
        self.send(&request.encode(NLM_F_ACK, 0))?;
        self.receive(visit)
    }

    /// Requests a list and calls `visit` with the attributes of each entry.
    pub(super) fn dump(&mut self, request: &Request, visit: impl FnMut(&[u8])) -> io::Result<()> {
        self.send(&request.encode(NLM_F_DUMP, 0))?;
        self.receive(visit)
    }

    /// Applies nftables requests as one transaction.
    pub(super) fn transaction(&mut self, requests: &[Request]) -> io::Result<()> {
        let Some((last, others)) = requests.split_last() else { return Ok(()) };
        let marker = |kind: libc::c_int| {
            let marker = Request { kind: kind as u16, flags: 0, family: 0, attributes: Vec::new() };
            marker.encode(0, libc::NFNL_SUBSYS_NFTABLES as u16)
        };

        let mut bytes = marker(libc::NFNL_MSG_BATCH_BEGIN);
        for request in others {
            bytes.extend(request.encode(0, 0));
        }
        bytes.extend(last.encode(NLM_F_ACK, 0));
        bytes.extend(marker(libc::NFNL_MSG_BATCH_END));

        // The whole transaction must fit into the send buffer.
        let size = bytes.len().max(RECEIVE_BYTES);
        setsockopt(&self.socket, SndBufForce, &size).or_else(|_| setsockopt(&self.socket, SndBuf, &size))?;
        self.send(&bytes)?;
        self.receive(|_| ())
    }

    fn send(&self, bytes: &[u8]) -> io::Result<()> {
        send(self.socket.as_raw_fd(), bytes, MsgFlags::empty())?;
        Ok(())
    }

    /// Reads all replies and returns the first error among them. The kernel handles a request during the system call
    /// that sends it, and continues a dump during each read, so there is never a reason to wait.
    fn receive(&mut self, mut visit: impl FnMut(&[u8])) -> io::Result<()> {
        let mut result = None;
        loop {
            let length = match recv(self.socket.as_raw_fd(), &mut self.buffer, MsgFlags::MSG_DONTWAIT) {
                Ok(length) => length,
                Err(nix::Error::EAGAIN) => return result.unwrap_or(Err(io::ErrorKind::UnexpectedEof.into())),
                Err(error) => return Err(error.into()),
            };

            let mut rest = &self.buffer[..length];
            while let Ok(message) = NetlinkBuffer::new(rest) {
                let payload = message.payload();
                if [libc::NLMSG_ERROR, libc::NLMSG_DONE].contains(&message.message_type().into()) {
                    result = Some(result.unwrap_or(Ok(())).and(verdict(payload)));
                } else {
                    visit(payload.get(NETFILTER_HEADER..).unwrap_or_default());
                }
                rest = rest.get((message.length() as usize).next_multiple_of(4)..).unwrap_or_default();
            }
        }
    }
}

fn verdict(payload: &[u8]) -> io::Result<()> {
    match payload.first_chunk().map(|code| i32::from_ne_bytes(*code)) {
        Some(code) if code < 0 => Err(io::Error::from_raw_os_error(-code)),
        _ => Ok(()),
    }
}

impl Request {
    fn encode(&self, flags: u16, resource: u16) -> Vec<u8> {
        let mut header = NetlinkHeader::default();
        header.length = (NetlinkHeader::LEN + NETFILTER_HEADER + self.attributes.len()) as u32;
        header.message_type = self.kind;
        header.flags = NLM_F_REQUEST | self.flags | flags;

        let mut bytes = Vec::new();
        header.emit(&mut bytes).expect("a header has a fixed length");
        bytes.extend([self.family, libc::NFNETLINK_V0 as u8]);
        bytes.extend(resource.to_be_bytes());
        bytes.extend(&self.attributes);
        bytes
    }
}

/// Encodes an attribute. The value must be shorter than 64 KiB.
pub(super) fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    DefaultNla::new(kind, value.to_vec()).emit(&mut bytes).expect("the value is shorter than 64 KiB");
    bytes
}

/// Encodes an attribute that consists of other attributes.
pub(super) fn nested(kind: u16, children: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | NLA_F_NESTED, &children.concat())
}

pub(super) fn string(kind: u16, value: &str) -> Vec<u8> {
    attribute(kind, &[value.as_bytes(), b"\0"].concat())
}

pub(super) fn number(kind: u16, value: u32) -> Vec<u8> {
    attribute(kind, &value.to_be_bytes())
}

/// Returns the value of the first attribute of this kind.
pub(super) fn find(attributes: &[u8], kind: u16) -> Option<&[u8]> {
    let found = NlasIterator::new(attributes).ok()?.find(|attribute| attribute.kind_bare() == kind)?;
    Some(found.value())
}
