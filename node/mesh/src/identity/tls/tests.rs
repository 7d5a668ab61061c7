//! Tests which cipher two nodes agree on, in complete handshakes for QUIC and for TCP.

use rustls::CipherSuite::{self, TLS13_AES_128_GCM_SHA256 as AES_GCM, TLS13_CHACHA20_POLY1305_SHA256 as CHACHA20};
use rustls::{ClientConnection, Connection, ServerConnection, quic};

use super::AesInstructions::{Complete, Missing, RoundsOnly};
use super::*;

/// More rounds than any handshake needs.
const ROUNDS: usize = 8;

/// Returns the cipher that both ends use after a QUIC handshake.
fn over_quic(client: Arc<ClientConfig>, server: Arc<ServerConfig>) -> CipherSuite {
    let client = quic::ClientConnection::new(client, quic::Version::V1, server_name(), vec![0]).unwrap();
    let server = quic::ServerConnection::new(server, quic::Version::V1, vec![0]).unwrap();
    let mut ends = [quic::Connection::Client(client), quic::Connection::Server(server)];
    let mut spaces = [quic::Space::Initial; 2];

    for _ in 0..ROUNDS {
        let mut bytes = Vec::new();
        let change = ends[0].write_hs(&mut bytes);
        if !bytes.is_empty() {
            ends[1].read_hs_in_space(&bytes, spaces[0]).unwrap();
        }
        match change {
            Some(quic::KeyChange::Handshake { .. }) => spaces[0] = quic::Space::Handshake,
            Some(quic::KeyChange::OneRtt { .. }) => spaces[0] = quic::Space::ApplicationData,
            None => {}
        }
        ends.reverse();
        spaces.reverse();
    }
    agreed(&ends[0], &ends[1])
}

/// Returns the cipher that both ends use after a handshake in TLS records.
fn over_tcp(client: Arc<ClientConfig>, server: Arc<ServerConfig>) -> CipherSuite {
    let client = ClientConnection::new(client, server_name()).unwrap();
    let server = ServerConnection::new(server).unwrap();
    let mut ends = [Connection::Client(client), Connection::Server(server)];

    for _ in 0..ROUNDS {
        let mut bytes = Vec::new();
        ends[0].write_tls(&mut bytes).unwrap();
        let mut unread = &bytes[..];
        while !unread.is_empty() {
            ends[1].read_tls(&mut unread).unwrap();
            ends[1].process_new_packets().unwrap();
        }
        ends.reverse();
    }
    agreed(&ends[0], &ends[1])
}

fn agreed(one: &rustls::CommonState, other: &rustls::CommonState) -> CipherSuite {
    assert!(!one.is_handshaking() && !other.is_handshaking());
    assert_eq!(one.negotiated_cipher_suite(), other.negotiated_cipher_suite());
    one.negotiated_cipher_suite().unwrap().suite()
}

fn new_identity() -> (tempfile::TempDir, Identity) {
    let data = tempfile::tempdir().unwrap();
    let identity = Identity::create_cluster(data.path(), "one", Default::default()).unwrap();
    (data, identity)
}

#[test]
fn chacha20_is_used_if_either_side_lacks_aes_instructions() {
    let (_data, identity) = new_identity();
    let all = [Complete, RoundsOnly, Missing];

    for (dialling, accepting) in all.into_iter().flat_map(|first| all.map(|second| (first, second))) {
        let expected = if dialling == Complete && accepting == Complete { AES_GCM } else { CHACHA20 };
        let client = |alpn| identity.mutual_client(alpn, dialling).unwrap();
        let server = |alpn| identity.mutual_server(alpn, accepting).unwrap();

        assert_eq!(over_quic(client(TUNNEL_ALPN), server(TUNNEL_ALPN)), expected, "{dialling:?} to {accepting:?}");
        assert_eq!(over_tcp(client(GOSSIP_ALPN), server(GOSSIP_ALPN)), expected, "{dialling:?} to {accepting:?}");
    }
}

/// The kernel's list of flags is an independent source for what this machine's processor has.
#[test]
fn tunnel_and_gossip_follow_this_processor() {
    let info = std::fs::read_to_string("/proc/cpuinfo").unwrap();
    let has = |flag| info.split_whitespace().any(|word| word == flag);
    let expected = if has("aes") && (has("pclmulqdq") || has("pmull")) { AES_GCM } else { CHACHA20 };

    let (_data, identity) = new_identity();
    assert_eq!(over_quic(identity.tunnel_client().unwrap(), identity.tunnel_server().unwrap()), expected);
    assert_eq!(over_tcp(identity.gossip_client().unwrap(), identity.gossip_server().unwrap()), expected);
}
