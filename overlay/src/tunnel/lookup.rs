//! The messages with which a node asks its peers how they reach another node. They travel in QUIC datagrams.
//!
//! See `docs/internals/protocol.md#paths`.

use std::net::{IpAddr, SocketAddr};

use shoal_cluster::id::NodeId;

// The first byte. It is 0 for a fragment, and at least 0x40 for an IP packet.
const REQUEST: u8 = 1;
const RESPONSE: u8 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lookup {
    /// Asks whether the receiver has a direct tunnel to `node`.
    Request { node: NodeId },
    /// The sender has a direct tunnel to `node`, and sees it at `address`.
    Response { node: NodeId, address: SocketAddr, can_relay: bool },
}

impl Lookup {
    pub(crate) fn encode(self) -> Vec<u8> {
        match self {
            Self::Request { node } => [&[REQUEST][..], &node.0].concat(),
            Self::Response { node, address, can_relay } => {
                let ip = match address.ip() {
                    IpAddr::V4(ip) => ip.to_ipv6_mapped(),
                    IpAddr::V6(ip) => ip,
                };
                [&[RESPONSE][..], &node.0, &ip.octets(), &address.port().to_be_bytes(), &[can_relay.into()]].concat()
            }
        }
    }

    /// Returns `None` for any other datagram. Trailing bytes are reserved for later releases.
    pub(crate) fn decode(datagram: &[u8]) -> Option<Self> {
        let (kind, rest) = datagram.split_first().filter(|(kind, _)| matches!(**kind, REQUEST | RESPONSE))?;
        let (node, rest) = rest.split_first_chunk()?;
        let node = NodeId(*node);
        if *kind == REQUEST {
            return Some(Self::Request { node });
        }

        let (ip, rest) = rest.split_first_chunk::<16>()?;
        let (port, rest) = rest.split_first_chunk()?;
        let address = SocketAddr::new(IpAddr::from(*ip).to_canonical(), u16::from_be_bytes(*port));
        Some(Self::Response { node, address, can_relay: rest.first()? & 1 != 0 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_messages_are_decoded() {
        let node = NodeId([7; 32]);
        let response = |address: &str| Lookup::Response { node, address: address.parse().unwrap(), can_relay: true };

        for message in [Lookup::Request { node }, response("192.0.2.1:7946"), response("[2001:db8::1]:1")] {
            let bytes = message.encode();
            assert_eq!(Lookup::decode(&[&bytes[..], &[9]].concat()), Some(message));
            assert!((0..bytes.len()).all(|length| Lookup::decode(&bytes[..length]).is_none()));
        }
        assert_eq!(Lookup::decode(&[0x45; 60]), None);
    }
}
