//! Decides which shard receives a datagram.
//!
//! Each shard has its own QUIC endpoint, which issues connection IDs whose first byte selects that shard. Peers only
//! echo these IDs, so they need not know about shards.

use std::net::UdpSocket;

use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::AttachReusePortCbpf;
use quinn_proto::{ConnectionId, ConnectionIdGenerator, HashedConnectionIdGenerator, InvalidCid};

/// The bits of the first byte that mark a QUIC packet (RFC 9000 §17). The data channel and relays set neither.
const LONG_HEADER: u8 = 0x80;
const FIXED_BIT: u8 = 0x40;
/// The position of the destination connection ID. In a long header, the byte before it is its length.
const SHORT_HEADER_ID: usize = 1;
const LONG_HEADER_ID: usize = 6;
/// The length of the IDs that an endpoint issues. A dialling node makes up an ID of 20 bytes for its first packets.
const ID_BYTES: u8 = 8;

/// Generates the connection IDs of one shard.
pub(crate) struct ShardIds {
    ids: HashedConnectionIdGenerator,
    shard: usize,
    shards: usize,
}

impl ShardIds {
    pub(crate) fn new(shard: usize, shards: usize) -> Self {
        assert!(shard < shards);
        Self { ids: HashedConnectionIdGenerator::new(), shard, shards }
    }
}

impl ConnectionIdGenerator for ShardIds {
    fn generate_cid(&mut self) -> ConnectionId {
        // Overwriting the first byte would invalidate the hash, which keeps quinn from answering stray datagrams.
        loop {
            let id = self.ids.generate_cid();
            if usize::from(id[0]) % self.shards == self.shard {
                return id;
            }
        }
    }

    fn validate(&self, id: &ConnectionId) -> Result<(), InvalidCid> {
        self.ids.validate(id)
    }

    fn cid_len(&self) -> usize {
        self.ids.cid_len()
    }

    fn cid_lifetime(&self) -> Option<std::time::Duration> {
        self.ids.cid_lifetime()
    }
}

/// Returns the shard that issued the connection ID of a QUIC datagram, or `None` if it starts a connection.
pub(crate) fn issuing_shard(datagram: &[u8], shards: usize) -> Option<usize> {
    let position = if datagram.first()? & LONG_HEADER == 0 {
        SHORT_HEADER_ID
    } else if *datagram.get(LONG_HEADER_ID - 1)? == ID_BYTES {
        LONG_HEADER_ID
    } else {
        return None;
    };
    Some(usize::from(*datagram.get(position)?) % shards)
}

/// Attaches a BPF filter that steers each datagram to its shard's socket.
///
/// For QUIC, this only saves a handoff between threads. The reader still checks each datagram, because the filter
/// cannot place new connections and relayed datagrams, and sees only the first of several coalesced datagrams.
pub(super) fn attach(socket: &UdpSocket, shards: usize) -> nix::Result<()> {
    use libc::{BPF_A, BPF_ABS, BPF_ALU, BPF_B, BPF_JA, BPF_JMP, BPF_JSET, BPF_LD, BPF_MOD, BPF_RET, BPF_RSH};
    const LOAD_BYTE: u32 = BPF_LD | BPF_B | BPF_ABS;

    // Each instruction has a code, the number of instructions that a successful test skips, and an operand.
    let mut filter = [
        (LOAD_BYTE, 0, 0),
        (BPF_JMP | BPF_JSET, 5, LONG_HEADER.into()),
        (BPF_JMP | BPF_JSET, 2, FIXED_BIT.into()),
        // The data channel and relays have the shard in the upper half of the first byte.
        (BPF_ALU | BPF_RSH, 0, 4),
        (BPF_JMP | BPF_JA, 0, 3),
        (LOAD_BYTE, 0, SHORT_HEADER_ID as u32),
        (BPF_JMP | BPF_JA, 0, 1),
        (LOAD_BYTE, 0, LONG_HEADER_ID as u32),
        (BPF_ALU | BPF_MOD, 0, shards as u32),
        (BPF_RET | BPF_A, 0, 0),
    ]
    .map(|(code, jt, k)| libc::sock_filter { code: code as u16, jt, jf: 0, k });
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    setsockopt(socket, AttachReusePortCbpf, &program)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::tunnel::socket::Socket;

    const SHARDS: usize = 3;

    /// Returns the start of a packet with a short header, and of a packet with a long header.
    fn packets(id: &[u8]) -> [Vec<u8>; 2] {
        [[&[0x41], id].concat(), [&[0xe1, 0, 0, 0, 1, id.len() as u8], id].concat()]
    }

    #[test]
    fn ids_are_valid_and_name_their_shard() {
        for shard in 0..SHARDS {
            let mut ids = ShardIds::new(shard, SHARDS);
            for _ in 0..100 {
                let id = ids.generate_cid();
                assert!(ids.validate(&id).is_ok());
                assert_eq!(packets(&id).map(|packet| issuing_shard(&packet, SHARDS)), [Some(shard); 2]);
            }
            assert!(ids.validate(&ConnectionId::new(&[shard as u8; 8])).is_err());
        }
    }

    #[test]
    fn first_and_truncated_packets_have_no_shard() {
        let [_, first] = packets(&[1; 20]);
        for datagram in [&first[..], &[], &[0x41], &[0xe1, 0, 0, 0, 1], &[0xe1, 0, 0, 0, 1, 8]] {
            assert_eq!(issuing_shard(datagram, SHARDS), None, "{datagram:?}");
        }
    }

    #[test]
    fn kernel_steers_datagrams_to_their_shard() {
        let sockets = Socket::bind(([127, 0, 0, 1], 0).into(), SHARDS).unwrap();
        let sender = UdpSocket::bind("127.0.0.1:0").unwrap();

        for (shard, socket) in sockets.iter().enumerate() {
            socket.udp.set_nonblocking(false).unwrap();
            socket.udp.set_read_timeout(Some(Duration::from_mins(1))).unwrap();

            let [short, long] = packets(&ShardIds::new(shard, SHARDS).generate_cid());
            let channel = vec![(shard as u8) << 4 | 1; 32];
            for datagram in [short, long, channel] {
                sender.send_to(&datagram, socket.udp.local_addr().unwrap()).unwrap();
                let mut buffer = [0; 64];
                let length = socket.udp.recv(&mut buffer).unwrap();
                assert_eq!(buffer[..length], datagram);
            }
        }
    }
}
