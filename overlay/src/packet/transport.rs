//! Reads the TCP or UDP header of a packet.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::ip_fragments::{Fragment, Layout};
use super::{AddressPair, TCP, UDP};

pub(crate) const FIN: u8 = 0x01;
pub(crate) const SYN: u8 = 0x02;
pub(crate) const RST: u8 = 0x04;
pub(crate) const ACK: u8 = 0x10;

/// One direction of a TCP connection or a UDP flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Flow {
    pub(crate) source: IpAddr,
    pub(crate) destination: IpAddr,
    /// The IP protocol number.
    pub(crate) protocol: u8,
    pub(crate) source_port: u16,
    pub(crate) destination_port: u16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TcpFields {
    pub(crate) sequence: u32,
    pub(crate) acknowledged: u32,
    pub(crate) flags: u8,
}

/// The headers of a TCP or UDP packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    /// Both ports are 0 in a fragment other than the first.
    pub(crate) flow: Flow,
    pub(crate) tcp: Option<TcpFields>,
    pub(crate) fragment: Option<Fragment>,
}

impl Header {
    /// Returns `None` for other protocols, and for IPv6 extension headers other than the fragment header.
    pub(crate) fn read(packet: &[u8], addresses: &AddressPair) -> Option<Self> {
        let Layout { protocol, payload, fragment } = Layout::read(packet)?;
        if protocol != TCP && protocol != UDP {
            return None;
        }

        let AddressPair { source, destination } = *addresses;
        let flow = Flow { source, destination, protocol, source_port: 0, destination_port: 0 };
        let mut header = Self { flow, tcp: None, fragment };
        if header.is_later_fragment() {
            return Some(header);
        }

        let segment = packet.get(payload..)?;
        header.flow.source_port = u16::from_be_bytes(*segment.first_chunk()?);
        header.flow.destination_port = u16::from_be_bytes(*segment.get(2..)?.first_chunk()?);
        if protocol == TCP {
            header.tcp = Some(TcpFields {
                sequence: u32::from_be_bytes(*segment.get(4..)?.first_chunk()?),
                acknowledged: u32::from_be_bytes(*segment.get(8..)?.first_chunk()?),
                flags: *segment.get(13)?,
            });
        }
        Some(header)
    }

    pub(crate) fn is_later_fragment(&self) -> bool {
        self.fragment.is_some_and(|fragment| fragment.offset > 0)
    }
}

impl TcpFields {
    /// Returns `true` for the first segment of a connection.
    pub(crate) fn is_initial(&self) -> bool {
        self.flags & (SYN | ACK) == SYN
    }
}

impl Flow {
    pub(crate) fn read(packet: &[u8], addresses: &AddressPair) -> Option<Self> {
        Header::read(packet, addresses).map(|header| header.flow)
    }

    /// Returns the protocol and the destination port.
    pub(crate) fn port(&self) -> (u8, u16) {
        (self.protocol, self.destination_port)
    }

    pub(crate) fn is_tcp(&self) -> bool {
        self.protocol == TCP
    }

    pub(crate) fn sender(&self) -> SocketAddr {
        SocketAddr::new(self.source, self.source_port)
    }

    /// Returns the flow in the opposite direction.
    pub(crate) fn reversed(&self) -> Self {
        Self {
            source: self.destination,
            destination: self.source,
            protocol: self.protocol,
            source_port: self.destination_port,
            destination_port: self.source_port,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::packet::{self, segment};

    #[test]
    fn reads_a_built_segment() {
        for [from, to] in [["192.0.2.1:1", "192.0.2.2:2"], ["[2001:db8::1]:1", "[2001:db8::2]:2"]] {
            let [from, to]: [SocketAddr; 2] = [from, to].map(|address| address.parse().unwrap());
            let fields = TcpFields { sequence: 7, acknowledged: 9, flags: ACK | FIN };
            let packet = segment::build(from, to, fields);

            let header = Header::read(&packet, &packet::parse(&packet).unwrap()).unwrap();
            assert_eq!([header.flow.sender(), header.flow.reversed().sender()], [from, to]);
            assert_eq!(header.tcp, Some(fields));
        }
    }

    proptest! {
        #[test]
        fn garbage_never_panics(
            first in prop_oneof![Just(0x45u8), Just(0x4f), Just(0x60)],
            protocol in prop_oneof![Just(TCP), Just(UDP), Just(44)],
            mut bytes in proptest::collection::vec(any::<u8>(), 10..100),
        ) {
            bytes[0] = first;
            bytes[if first == 0x60 { 6 } else { 9 }] = protocol;
            let address = IpAddr::from([192, 0, 2, 1]);
            let _ = Header::read(&bytes, &AddressPair { source: address, destination: address });
        }
    }
}
