//! Builds ICMP (RFC 792, RFC 1191) and ICMPv6 (RFC 4443) errors for packets that cannot be delivered.
//!
//! As the RFCs require, ICMP errors, non-initial fragments and multicast packets get no response. The error's source
//! is the original destination, which is routed to the same interface and therefore passes reverse-path filtering.

use std::net::IpAddr;

use crate::packet::{AddressPair, HEADER_V4, HEADER_V6};

/// The maximum bytes of the original packet that an error quotes. This keeps the error below 576 bytes.
const QUOTE_MAX: usize = 500;
const PROTOCOL_ICMP: u8 = 1;
const PROTOCOL_ICMPV6: u8 = 58;
const HOP_LIMIT: u8 = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IcmpError {
    /// The destination does not exist or is down.
    Unreachable,
    /// The packet is longer than `mtu` bytes.
    PacketTooBig { mtu: u16 },
}

/// Returns the ICMP packet that reports `error` to the sender of `packet`, whose source and destination are
/// `addresses`.
pub fn error_message(packet: &[u8], addresses: &AddressPair, error: IcmpError) -> Option<Vec<u8>> {
    if addresses.source.is_multicast() || addresses.destination.is_multicast() || addresses.source.is_unspecified() {
        return None;
    }
    match (addresses.source, addresses.destination) {
        (IpAddr::V4(_), IpAddr::V4(_)) => error_message_v4(packet, error),
        (IpAddr::V6(_), IpAddr::V6(_)) => error_message_v6(packet, error),
        (IpAddr::V4(_), IpAddr::V6(_)) | (IpAddr::V6(_), IpAddr::V4(_)) => None,
    }
}

fn error_message_v4(packet: &[u8], error: IcmpError) -> Option<Vec<u8>> {
    let header: &[u8; HEADER_V4] = packet.first_chunk()?;
    let later_fragment = u16::from_be_bytes([header[6], header[7]]) & 0x1fff != 0;
    let header_length = crate::packet::header_length_v4(header);
    // Echo (8) and echo reply (0) may be answered; every other ICMP type may be an error itself.
    let icmp_error = header[9] == PROTOCOL_ICMP && !matches!(packet.get(header_length), Some(0 | 8));
    if later_fragment || icmp_error {
        return None;
    }

    let quote = &packet[..packet.len().min(QUOTE_MAX)];
    let (code, rest) = match error {
        IcmpError::Unreachable => (1, [0, 0, 0, 0]),
        IcmpError::PacketTooBig { mtu } => (4, [0, 0, mtu.to_be_bytes()[0], mtu.to_be_bytes()[1]]),
    };
    let mut message = vec![3, code, 0, 0];
    message.extend_from_slice(&rest);
    message.extend_from_slice(quote);
    let sum = checksum(&message, 0);
    message[2..4].copy_from_slice(&sum.to_be_bytes());

    let mut reply = vec![0u8; HEADER_V4];
    reply[0] = 0x45;
    reply[2..4].copy_from_slice(&u16::try_from(HEADER_V4 + message.len()).ok()?.to_be_bytes());
    reply[8] = HOP_LIMIT;
    reply[9] = PROTOCOL_ICMP;
    reply[12..16].copy_from_slice(&header[16..20]);
    reply[16..20].copy_from_slice(&header[12..16]);
    let sum = checksum(&reply, 0);
    reply[10..12].copy_from_slice(&sum.to_be_bytes());
    reply.extend_from_slice(&message);
    Some(reply)
}

fn error_message_v6(packet: &[u8], error: IcmpError) -> Option<Vec<u8>> {
    let header: &[u8; HEADER_V6] = packet.first_chunk()?;
    // ICMPv6 errors have types below 128 (RFC 4443 §2.1).
    if header[6] == PROTOCOL_ICMPV6 && packet.get(HEADER_V6).is_none_or(|&kind| kind < 128) {
        return None;
    }

    let quote = &packet[..packet.len().min(QUOTE_MAX)];
    let (kind, code, rest) = match error {
        IcmpError::Unreachable => (1, 3, 0u32),
        IcmpError::PacketTooBig { mtu } => (2, 0, u32::from(mtu)),
    };
    let mut message = vec![kind, code, 0, 0];
    message.extend_from_slice(&rest.to_be_bytes());
    message.extend_from_slice(quote);

    let length = u16::try_from(message.len()).ok()?;
    let mut reply = vec![0u8; HEADER_V6];
    reply[0] = 0x60;
    reply[4..6].copy_from_slice(&length.to_be_bytes());
    reply[6] = PROTOCOL_ICMPV6;
    reply[7] = HOP_LIMIT;
    reply[8..24].copy_from_slice(&header[24..40]);
    reply[24..40].copy_from_slice(&header[8..24]);

    // The pseudo-header of RFC 8200 §8.1: both addresses, the length and the next header.
    let pseudo = sum_words(&reply[8..40]) + u64::from(length) + u64::from(PROTOCOL_ICMPV6);
    let sum = checksum(&message, pseudo);
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    reply.extend_from_slice(&message);
    Some(reply)
}

/// Returns the Internet checksum (RFC 1071) of `bytes`, starting from the partial sum `initial`.
pub(crate) fn checksum(bytes: &[u8], initial: u64) -> u16 {
    !fold(initial + sum_words(bytes))
}

/// Returns the ones' complement sum of all 16-bit words.
pub(crate) fn sum_words(bytes: &[u8]) -> u64 {
    // The sum does not depend on the byte order (RFC 1071 §2), and a loop without byte swaps is vectorised.
    let (words, rest) = bytes.as_chunks();
    let rest = rest.iter().zip([0, 8, 16]).map(|(byte, shift)| u64::from(*byte) << shift);
    let sum = words.iter().map(|word| u64::from(u32::from_le_bytes(*word))).sum::<u64>() + rest.sum::<u64>();
    fold(sum).swap_bytes().into()
}

fn fold(mut sum: u64) -> u16 {
    while sum > 0xffff {
        sum = (sum >> 16) + (sum & 0xffff);
    }
    sum as u16
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::packet::{build, parse};

    fn both_families() -> [(IpAddr, IpAddr); 2] {
        [([10, 64, 1, 2].into(), [10, 64, 2, 2].into()), ("fd01::2".parse().unwrap(), "fd02::2".parse().unwrap())]
    }

    #[test]
    fn errors_return_with_valid_checksums() {
        for (source, destination) in both_families() {
            for error in [IcmpError::Unreachable, IcmpError::PacketTooBig { mtu: 1280 }] {
                let packet = build::packet(source, destination, &[7; 1301]);
                let addresses = parse(&packet).unwrap();
                let reply = error_message(&packet, &addresses, error).unwrap();
                assert_eq!(parse(&reply), Ok(AddressPair { source: destination, destination: source }));
                assert!(reply.len() < 576);
                let sum = match source {
                    IpAddr::V4(_) => {
                        assert_eq!(checksum(&reply[..20], 0), 0);
                        checksum(&reply[20..], 0)
                    }
                    IpAddr::V6(_) => {
                        let length = (reply.len() - 40) as u64;
                        checksum(&reply[40..], sum_words(&reply[8..40]) + length + 58)
                    }
                };
                assert_eq!(sum, 0);
            }
        }
    }

    #[test]
    fn errors_are_never_answered_with_errors() {
        for (source, destination) in both_families() {
            let packet = build::packet(source, destination, b"ping");
            let first = error_message(&packet, &parse(&packet).unwrap(), IcmpError::Unreachable).unwrap();
            assert_eq!(error_message(&first, &parse(&first).unwrap(), IcmpError::Unreachable), None);
        }
    }

    proptest! {
        #[test]
        fn generated_errors_are_valid_packets(
            bytes in proptest::collection::vec(any::<u8>(), 0..300), v6 in any::<bool>(),
        ) {
            let (source, destination) = both_families()[usize::from(v6)];
            let mut packet = build::packet(source, destination, &bytes);
            packet[6] = bytes.first().copied().unwrap_or(0);
            packet[9] = bytes.last().copied().unwrap_or(0);
            if let Ok(addresses) = parse(&packet)
                && let Some(reply) = error_message(&packet, &addresses, IcmpError::Unreachable)
            {
                prop_assert!(parse(&reply).is_ok());
            }
        }
    }
}
