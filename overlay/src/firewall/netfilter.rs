//! Netlink requests to netfilter that bypass `nft`: deleting conntrack entries and detecting ruleset changes.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sys::socket::{AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, recv, sendto, socket};

use crate::packet::UDP;

/// `NFNL_SUBSYS_CTNETLINK`, `IPCTNL_MSG_CT_DELETE` of `linux/netfilter/nfnetlink_conntrack.h`.
const DELETE: u16 = 1 << 8 | 2;
/// `NFNL_SUBSYS_NFTABLES`, `NFT_MSG_GETOBJ` and `_NEWOBJ` of `linux/netfilter/nf_tables.h`, and `NFTA_OBJ_TABLE`.
const GET_OBJECTS: u16 = 10 << 8 | 19;
const OBJECT: u16 = 10 << 8 | 18;
const OBJECT_TABLE: u16 = 1;
/// The flag for nested attributes.
const NESTED: u16 = 1 << 15;
/// `CTA_TUPLE_REPLY` and its children `CTA_TUPLE_IP` and `CTA_TUPLE_PROTO`.
const TUPLE_REPLY: u16 = 2 | NESTED;
const TUPLE_IP: u16 = 1 | NESTED;
const TUPLE_PROTO: u16 = 2 | NESTED;
/// `CTA_IP_V4_SRC`, `CTA_IP_V6_SRC` and `CTA_PROTO_NUM`.
const IP_V4_SRC: u16 = 1;
const IP_V6_SRC: u16 = 3;
const PROTO_NUM: u16 = 1;
/// `CTA_FILTER`, and the flags that match the reply tuple's source address and protocol.
const FILTER: u16 = 25 | NESTED;
const FILTER_ORIG_FLAGS: u16 = 1;
const FILTER_REPLY_FLAGS: u16 = 2;
const SOURCE_AND_PROTOCOL: u32 = 1 << 0 | 1 << 3;

/// Returns bytes that change whenever our counters or any of the host's rules change. This works because the kernel
/// reports the ruleset generation with each counter.
pub(crate) fn fingerprint() -> io::Result<Vec<u8>> {
    let socket = open()?;
    let mut answer = vec![0; 4096];
    let asked = message(GET_OBJECTS, libc::NLM_F_DUMP, libc::NFPROTO_INET, &[attribute(OBJECT_TABLE, b"shoal\0")]);
    sendto(socket.as_raw_fd(), &asked, &NetlinkAddr::new(0, 0), MsgFlags::empty())?;
    let length = recv(socket.as_raw_fd(), &mut answer, MsgFlags::MSG_DONTWAIT)?;
    answer.truncate(length);

    if answer.get(4..6) == Some(&OBJECT.to_ne_bytes()) { Ok(answer) } else { Err(io::ErrorKind::NotFound.into()) }
}

/// Deletes the UDP conntrack entries that point to `tasks`. A TCP connection closes when its task exits, but the
/// kernel would keep forwarding a UDP flow to the old address for as long as the client sends.
pub(crate) fn forget(tasks: impl Iterator<Item = IpAddr>) -> io::Result<()> {
    let mut tasks = tasks.peekable();
    if tasks.peek().is_none() {
        return Ok(());
    }

    let socket = open()?;
    for task in tasks {
        sendto(socket.as_raw_fd(), &request(task), &NetlinkAddr::new(0, 0), MsgFlags::empty())?;
    }
    Ok(())
}

/// Builds the request that deletes the UDP conntrack entries of one task.
fn request(task: IpAddr) -> Vec<u8> {
    let (family, source) = match task {
        IpAddr::V4(address) => (libc::AF_INET, attribute(IP_V4_SRC, &address.octets())),
        IpAddr::V6(address) => (libc::AF_INET6, attribute(IP_V6_SRC, &address.octets())),
    };
    let tuple = [attribute(TUPLE_IP, &source), attribute(TUPLE_PROTO, &attribute(PROTO_NUM, &[UDP]))].concat();
    let flags = [
        attribute(FILTER_ORIG_FLAGS, &0_u32.to_ne_bytes()),
        attribute(FILTER_REPLY_FLAGS, &SOURCE_AND_PROTOCOL.to_ne_bytes()),
    ];
    message(DELETE, 0, family, &[attribute(TUPLE_REPLY, &tuple), attribute(FILTER, &flags.concat())])
}

fn open() -> nix::Result<OwnedFd> {
    socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkNetFilter)
}

fn message(kind: u16, flags: libc::c_int, family: libc::c_int, attributes: &[Vec<u8>]) -> Vec<u8> {
    // `nfgenmsg`: the family, version 0, and no resource.
    let body = [vec![family as u8, 0, 0, 0], attributes.concat()].concat();

    let mut message = Vec::with_capacity(16 + body.len());
    message.extend((16 + body.len() as u32).to_ne_bytes());
    message.extend(kind.to_ne_bytes());
    message.extend(((libc::NLM_F_REQUEST | flags) as u16).to_ne_bytes());
    message.extend([0; 8]);
    message.extend(body);
    message
}

/// Encodes an attribute, padded to a multiple of four bytes.
fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = [(4 + value.len() as u16).to_ne_bytes(), kind.to_ne_bytes()].concat();
    bytes.extend(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}
