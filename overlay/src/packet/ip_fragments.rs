//! Splits IP packets into fragments (RFC 791 §3.2, RFC 8200 §4.5).
//!
//! A task's link has a smaller MTU than most clients' paths. Clients rarely learn that, and would lose datagrams if
//! they did, so a node fragments their long datagrams even where a router must not.

use super::icmp::checksum;
use super::{HEADER_V4, HEADER_V6, header_length_v4};

/// The protocol number and the length of the IPv6 fragment header.
const FRAGMENT_V6: u8 = 44;
const FRAGMENT_HEADER_V6: usize = 8;
/// The flag for "more fragments", and the mask of the offset, in the IPv4 header.
const MORE_V4: u16 = 0x2000;
const OFFSET_V4: u16 = 0x1fff;

/// The position of a fragment in its datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fragment {
    /// Identifies the datagram among those with the same addresses.
    pub(crate) id: u32,
    /// The offset in bytes.
    pub(crate) offset: usize,
    pub(crate) is_last: bool,
}

/// The parts of an IP packet.
#[derive(Clone, Copy, Debug)]
pub(super) struct Layout {
    pub(super) protocol: u8,
    /// The length of the IP headers. It may exceed the length of the packet.
    pub(super) payload: usize,
    /// `None` if the packet is a whole datagram.
    pub(super) fragment: Option<Fragment>,
}

impl Layout {
    pub(super) fn read(packet: &[u8]) -> Option<Self> {
        if packet.first()? >> 4 == 4 {
            let header: &[u8; HEADER_V4] = packet.first_chunk()?;
            let position = u16::from_be_bytes([header[6], header[7]]);
            let fragment = (position & (MORE_V4 | OFFSET_V4) != 0).then(|| Fragment {
                id: u16::from_be_bytes([header[4], header[5]]).into(),
                offset: usize::from(position & OFFSET_V4) * 8,
                is_last: position & MORE_V4 == 0,
            });
            return Some(Self { protocol: header[9], payload: header_length_v4(header), fragment });
        }

        let protocol = *packet.get(6)?;
        if protocol != FRAGMENT_V6 {
            return Some(Self { protocol, payload: HEADER_V6, fragment: None });
        }

        let [protocol, _, high, low, id @ ..] = *packet.get(HEADER_V6..)?.first_chunk::<FRAGMENT_HEADER_V6>()?;
        let position = u16::from_be_bytes([high, low]);
        let fragment =
            Fragment { id: u32::from_be_bytes(id), offset: usize::from(position & !7), is_last: position & 1 == 0 };
        Some(Self { protocol, payload: HEADER_V6 + FRAGMENT_HEADER_V6, fragment: Some(fragment) })
    }
}

/// Splits a valid packet with complete checksums into fragments of at most `mtu` bytes. The packet may itself be a
/// fragment. If it is not, its fragments get `new_id`.
pub(crate) fn split(packet: &[u8], mtu: usize, new_id: u32) -> Vec<Vec<u8>> {
    let Some(layout) = Layout::read(packet) else { return Vec::new() };
    let Some((headers, payload)) = packet.split_at_checked(layout.payload) else { return Vec::new() };
    let whole = layout.fragment.unwrap_or(Fragment { id: new_id, offset: 0, is_last: true });

    let is_ipv4 = packet[0] >> 4 == 4;
    let overhead = if is_ipv4 { headers.len() } else { HEADER_V6 + FRAGMENT_HEADER_V6 };
    let size = (mtu - overhead) / 8 * 8;

    let pieces = payload.chunks(size).enumerate().map(|(number, piece)| {
        let is_last = whole.is_last && (number + 1) * size >= payload.len();
        let fragment = Fragment { id: whole.id, offset: whole.offset + number * size, is_last };
        if is_ipv4 {
            fragment_v4(headers, fragment, piece)
        } else {
            fragment_v6(headers, layout.protocol, fragment, piece)
        }
    });
    pieces.collect()
}

fn fragment_v4(header: &[u8], fragment: Fragment, piece: &[u8]) -> Vec<u8> {
    let position = (fragment.offset / 8) as u16 & OFFSET_V4 | if fragment.is_last { 0 } else { MORE_V4 };

    let mut packet = header.to_vec();
    packet[2..4].copy_from_slice(&((header.len() + piece.len()) as u16).to_be_bytes());
    packet[4..6].copy_from_slice(&(fragment.id as u16).to_be_bytes());
    packet[6..8].copy_from_slice(&position.to_be_bytes());
    packet[10..12].fill(0);
    let sum = checksum(&packet, 0);
    packet[10..12].copy_from_slice(&sum.to_be_bytes());

    packet.extend(piece);
    packet
}

fn fragment_v6(headers: &[u8], protocol: u8, fragment: Fragment, piece: &[u8]) -> Vec<u8> {
    let mut packet = headers[..HEADER_V6].to_vec();
    packet[4..6].copy_from_slice(&((FRAGMENT_HEADER_V6 + piece.len()) as u16).to_be_bytes());
    packet[6] = FRAGMENT_V6;

    packet.extend([protocol, 0]);
    packet.extend((fragment.offset as u16 | u16::from(!fragment.is_last)).to_be_bytes());
    packet.extend(fragment.id.to_be_bytes());
    packet.extend(piece);
    packet
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use proptest::prelude::*;

    use super::*;
    use crate::packet::{self, UDP, build};

    proptest! {
        /// Splits twice, as happens when a client has already fragmented its datagram.
        #[test]
        fn fragments_add_up_to_the_datagram(is_ipv4: bool, length in 1400usize..9000, first_mtu in 1280usize..1600) {
            let address: IpAddr = if is_ipv4 { "192.0.2.1" } else { "2001:db8::1" }.parse().unwrap();
            let payload: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
            let datagram = build::packet(address, address, &payload);

            let mut joined = Vec::new();
            for piece in split(&datagram, first_mtu, 7).iter().flat_map(|piece| split(piece, 1350, 7)) {
                prop_assert!(piece.len() <= 1350 && packet::parse(&piece).is_ok());
                prop_assert!(!is_ipv4 || checksum(&piece[..HEADER_V4], 0) == 0);

                let layout = Layout::read(&piece).unwrap();
                let offset = joined.len();
                joined.extend_from_slice(&piece[layout.payload..]);
                prop_assert_eq!(layout.protocol, UDP);
                prop_assert_eq!(layout.fragment, Some(Fragment { id: 7, offset, is_last: joined.len() == length }));
            }
            prop_assert_eq!(joined, payload);
        }
    }
}
