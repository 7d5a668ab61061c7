//! Builds the empty TCP segments with which a node ends connections on behalf of a task.

use std::net::{IpAddr, SocketAddr};

use super::icmp::{checksum, sum_words};
use super::transport::{ACK, RST, TcpFields};
use super::{HEADER_V4, HEADER_V6, TCP};

const TCP_HEADER: usize = 20;
const HOP_LIMIT: u8 = 64;

/// Returns the packet that resets a connection, given the last segment that `to` has sent (RFC 9293 §3.10.7.1).
pub(crate) fn reset(from: SocketAddr, to: SocketAddr, last: TcpFields) -> Vec<u8> {
    let fields = if last.flags & ACK == 0 {
        TcpFields { sequence: 0, acknowledged: last.sequence.wrapping_add(1), flags: RST | ACK }
    } else {
        TcpFields { sequence: last.acknowledged, acknowledged: 0, flags: RST }
    };
    build(from, to, fields)
}

/// Returns a packet with a wrong sequence number, which an open connection answers with an acknowledgement.
pub(crate) fn probe(from: SocketAddr, to: SocketAddr) -> Vec<u8> {
    build(from, to, TcpFields { sequence: 0, acknowledged: 0, flags: ACK })
}

pub(crate) fn build(from: SocketAddr, to: SocketAddr, fields: TcpFields) -> Vec<u8> {
    let octets = |address: SocketAddr| match address.ip() {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    let addresses = [octets(from), octets(to)].concat();

    let mut segment = [0; TCP_HEADER];
    segment[..2].copy_from_slice(&from.port().to_be_bytes());
    segment[2..4].copy_from_slice(&to.port().to_be_bytes());
    segment[4..8].copy_from_slice(&fields.sequence.to_be_bytes());
    segment[8..12].copy_from_slice(&fields.acknowledged.to_be_bytes());
    segment[12] = (TCP_HEADER as u8 / 4) << 4;
    segment[13] = fields.flags;
    let pseudo_header = sum_words(&addresses) + TCP_HEADER as u64 + u64::from(TCP);
    let sum = checksum(&segment, pseudo_header);
    segment[16..18].copy_from_slice(&sum.to_be_bytes());

    let mut packet = Vec::with_capacity(HEADER_V6 + TCP_HEADER);
    if from.is_ipv4() {
        packet.extend([0x45, 0, 0, (HEADER_V4 + TCP_HEADER) as u8, 0, 0, 0, 0, HOP_LIMIT, TCP, 0, 0]);
        packet.extend(addresses);
        let sum = checksum(&packet, 0);
        packet[10..12].copy_from_slice(&sum.to_be_bytes());
    } else {
        packet.extend([0x60, 0, 0, 0, 0, TCP_HEADER as u8, TCP, HOP_LIMIT]);
        packet.extend(addresses);
    }
    packet.extend(segment);
    packet
}
