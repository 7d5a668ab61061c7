//! Parses the parts of an inner packet's IP header that forwarding needs.
//!
//! Packets from the TUN and from peers are both untrusted. Only the lengths in the fixed header are validated, and
//! the recipient is responsible for the rest.

pub mod forward;
pub mod icmp;
pub(crate) mod offload;

use std::hash::{Hash, Hasher};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Length in bytes of an IPv4 header without options (RFC 791 §3.1).
pub(crate) const HEADER_V4: usize = 20;
/// Length in bytes of the fixed IPv6 header (RFC 8200 §3).
pub(crate) const HEADER_V6: usize = 40;

/// The IP protocol number of TCP.
pub const TCP: u8 = 6;
/// The IP protocol number of UDP.
pub const UDP: u8 = 17;

/// Source and destination of an inner packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressPair {
    /// The claimed source, which is untrusted until [`forward`] has checked it.
    pub source: IpAddr,
    pub destination: IpAddr,
}

/// The TCP or UDP connection that a packet belongs to. Equality and hashing ignore `is_continuation`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Flow {
    pub(crate) source: IpAddr,
    pub(crate) destination: IpAddr,
    /// The IP protocol number.
    pub(crate) protocol: u8,
    pub(crate) source_port: u16,
    pub(crate) destination_port: u16,
    /// Whether the packet can belong to an existing connection, which is true for everything except an initial SYN.
    pub(crate) is_continuation: bool,
}

/// The bytes are not exactly one IPv4 or IPv6 packet. They should be dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not exactly one ip packet")]
pub struct Malformed;

/// Returns the addresses of `packet`. The length in its header must match its actual length.
pub fn parse(packet: &[u8]) -> Result<AddressPair, Malformed> {
    match packet.first().map(|byte| byte >> 4) {
        Some(4) => parse_v4(packet),
        Some(6) => parse_v6(packet),
        Some(_) | None => Err(Malformed),
    }
}

fn parse_v4(packet: &[u8]) -> Result<AddressPair, Malformed> {
    let header: &[u8; HEADER_V4] = packet.first_chunk().ok_or(Malformed)?;
    let header_length = header_length_v4(header);
    let total_length = usize::from(u16::from_be_bytes([header[2], header[3]]));
    if header_length < HEADER_V4 || header_length > total_length || total_length != packet.len() {
        return Err(Malformed);
    }

    let source = Ipv4Addr::new(header[12], header[13], header[14], header[15]);
    let destination = Ipv4Addr::new(header[16], header[17], header[18], header[19]);
    Ok(AddressPair { source: source.into(), destination: destination.into() })
}

fn parse_v6(packet: &[u8]) -> Result<AddressPair, Malformed> {
    let header: &[u8; HEADER_V6] = packet.first_chunk().ok_or(Malformed)?;
    let payload_length = usize::from(u16::from_be_bytes([header[4], header[5]]));
    if HEADER_V6 + payload_length != packet.len() {
        return Err(Malformed);
    }

    let mut source = [0; 16];
    let mut destination = [0; 16];
    source.copy_from_slice(&header[8..24]);
    destination.copy_from_slice(&header[24..40]);
    Ok(AddressPair { source: Ipv6Addr::from(source).into(), destination: Ipv6Addr::from(destination).into() })
}

impl Flow {
    /// The TCP flags of an initial SYN: SYN without ACK.
    const INITIAL_SYN: u8 = 0x02;

    /// Reads the flow of `packet`. Both ports are 0 for a non-initial IPv4 fragment. Returns `None` for other
    /// protocols and for packets with IPv6 extension headers.
    pub(crate) fn read(packet: &[u8], addresses: &AddressPair) -> Option<Self> {
        let AddressPair { source, destination } = addresses;
        let (protocol, segment) = match source {
            IpAddr::V4(_) => {
                let header: &[u8; HEADER_V4] = packet.first_chunk()?;
                let is_first = u16::from_be_bytes([header[6], header[7]]) & 0x1fff == 0;
                (header[9], is_first.then(|| packet.get(header_length_v4(header)..)))
            }
            IpAddr::V6(_) => (*packet.get(6)?, Some(packet.get(HEADER_V6..))),
        };

        let (source_port, destination_port, is_continuation) = match (protocol, segment) {
            (TCP | UDP, None) => (0, 0, true),
            (TCP | UDP, Some(segment)) => {
                let [a, b, c, d] = *segment?.first_chunk()?;
                let is_continuation = protocol == UDP || segment?.get(13)? & 0x12 != Self::INITIAL_SYN;
                (u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d]), is_continuation)
            }
            _ => return None,
        };

        Some(Self {
            source: *source,
            destination: *destination,
            protocol,
            source_port,
            destination_port,
            is_continuation,
        })
    }

    /// Returns `true` for a non-initial fragment, which has no ports.
    pub(crate) fn is_fragment(&self) -> bool {
        (self.source_port, self.destination_port) == (0, 0)
    }

    /// Returns the protocol and the destination port.
    pub(crate) fn port(&self) -> (u8, u16) {
        (self.protocol, self.destination_port)
    }

    pub(crate) fn is_tcp(&self) -> bool {
        self.protocol == TCP
    }

    /// Returns the flow in the opposite direction.
    pub(crate) fn reversed(&self) -> Self {
        Self {
            source: self.destination,
            destination: self.source,
            source_port: self.destination_port,
            destination_port: self.source_port,
            ..*self
        }
    }

    fn key(&self) -> (IpAddr, IpAddr, u8, u16, u16) {
        (self.source, self.destination, self.protocol, self.source_port, self.destination_port)
    }
}

impl PartialEq for Flow {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

impl Eq for Flow {}

impl Hash for Flow {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.key().hash(state);
    }
}

/// Returns the header length in bytes that an IPv4 header claims. The value is not validated.
pub(crate) fn header_length_v4(header: &[u8; HEADER_V4]) -> usize {
    usize::from(header[0] & 0x0f) * 4
}

#[cfg(test)]
pub(crate) mod build {
    //! Packets for tests.

    use super::*;

    /// Returns a minimal UDP-like packet between two addresses of one family.
    pub(crate) fn packet(source: IpAddr, destination: IpAddr, payload: &[u8]) -> Vec<u8> {
        match (source, destination) {
            (IpAddr::V4(source), IpAddr::V4(destination)) => {
                let mut bytes = vec![0u8; HEADER_V4];
                bytes[0] = 0x45;
                bytes[2..4].copy_from_slice(&((HEADER_V4 + payload.len()) as u16).to_be_bytes());
                bytes[8] = 64;
                bytes[9] = 17;
                bytes[12..16].copy_from_slice(&source.octets());
                bytes[16..20].copy_from_slice(&destination.octets());
                bytes.extend_from_slice(payload);
                bytes
            }
            (IpAddr::V6(source), IpAddr::V6(destination)) => {
                let mut bytes = vec![0u8; HEADER_V6];
                bytes[0] = 0x60;
                bytes[4..6].copy_from_slice(&(payload.len() as u16).to_be_bytes());
                bytes[6] = 17;
                bytes[7] = 64;
                bytes[8..24].copy_from_slice(&source.octets());
                bytes[24..40].copy_from_slice(&destination.octets());
                bytes.extend_from_slice(payload);
                bytes
            }
            (IpAddr::V4(_), IpAddr::V6(_)) | (IpAddr::V6(_), IpAddr::V4(_)) => unreachable!("one family"),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn rejects_short_and_non_ip_packets() {
        for bytes in [&[][..], &[0x45; 19], &[0x60; 39], &[0x00; 60], &[0xf0; 60]] {
            assert_eq!(parse(bytes), Err(Malformed));
        }
    }

    #[test]
    fn rejects_a_wrong_length_field() {
        let v4: [IpAddr; 2] = [[10, 64, 1, 2].into(), [10, 64, 2, 2].into()];
        let v6: [IpAddr; 2] = ["fd00::1".parse().unwrap(), "fd00::2".parse().unwrap()];
        for [source, destination] in [v4, v6] {
            let good = build::packet(source, destination, b"payload");
            assert_eq!(parse(&good), Ok(AddressPair { source, destination }));
            assert_eq!(parse(&good[..good.len() - 1]), Err(Malformed));
            assert_eq!(parse(&[&good[..], b"x"].concat()), Err(Malformed));
        }
    }

    proptest! {
        #[test]
        fn garbage_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = parse(&bytes);
        }

        #[test]
        fn garbage_behind_a_version_nibble_never_panics(
            version in prop_oneof![Just(0x40u8), Just(0x60u8)],
            low in 0u8..16,
            rest in proptest::collection::vec(any::<u8>(), 0..200),
        ) {
            let mut bytes = vec![version | low];
            bytes.extend(rest);
            if parse(&bytes).is_ok() {
                prop_assert!(bytes.len() >= HEADER_V4);
            }
        }
    }
}
