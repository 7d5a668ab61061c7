//! The QUIC endpoints of the tunnel, tuned for datagrams instead of streams.
//!
//! See `docs/internals/protocol.md#tunnel`.

use std::any::Any;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory};
use quinn::crypto::rustls::{NoInitialCipherSuite, QuicClientConfig, QuicServerConfig};
use quinn::{AckFrequencyConfig, Connection, EndpointConfig, IdleTimeout, MtuDiscoveryConfig, TransportConfig, VarInt};
use tokio::runtime::Handle;

use crate::tunnel::socket::steering::ShardIds;
use crate::tunnel::socket::{QuicSocket, Socket};

/// The maximum bytes that QUIC adds to an inner packet: flags 1, connection ID 8, packet number 4, tag 16 and
/// datagram frame header 9 (RFC 9000 §17.3, RFC 9221 §4).
pub(crate) const OVERHEAD: u16 = 38;
/// The UDP payload size that every path must support (RFC 9000 §14).
pub(crate) const DATAGRAM_BYTES_MIN: u16 = 1200;
/// The smallest inner MTU, which IPv6 requires of every link (RFC 8200 §5).
pub const MTU_MIN: u16 = 1280;
/// The largest inner MTU. A batch of ten datagrams must fit into 64 KiB.
pub const MTU_MAX: u16 = 6000;

/// A node with more peers than this uses [`MANY_PEERS`] for its new connections.
const FEW_PEERS_MAX: usize = 16;
const FEW_PEERS: Probing = Probing { keep_alive: Duration::from_secs(5), mtu_step: 1 };
/// Keep-alives to all peers are the largest cost of an idle node in a large cluster, and MTU probes are half of the
/// packets of a new tunnel. The interval stays below the 30 s after which firewalls forget a UDP flow.
const MANY_PEERS: Probing = Probing { keep_alive: Duration::from_secs(15), mtu_step: 32 };
/// How long MTU discovery pauses after large datagrams were lost.
const BLACK_HOLE_COOLDOWN: Duration = Duration::from_millis(2500);
/// The datagram send buffer per connection, about 5 ms at 1.6 Gbit/s.
const SEND_BUFFER_BYTES: usize = 1 << 20;
/// The datagram receive buffer per connection.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;
/// The bytes in flight per connection. It is fixed because the inner connections do their own congestion control.
/// It allows 3 Gbit/s at a round trip of 80 ms. QUIC keeps no copy of a datagram that it has sent.
const WINDOW_BYTES: u64 = 32 << 20;
/// The peer may receive this many packets before it sends an acknowledgement. It still sends one after 25 ms.
const UNACKNOWLEDGED_MAX: u32 = 256;
/// The limit on concurrent handshakes. Beyond it, the oldest handshake is aborted.
pub(crate) const HANDSHAKES_MAX: usize = 256;

/// The tunnel's socket could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum TunnelError {
    #[error("udp port {} on {} is in use: stop the process that has it, or choose another tunnel port", address.port(), address.ip())]
    PortInUse { address: SocketAddr },
    #[error("{} is not an address of this host: choose one that is, or 0.0.0.0", address.ip())]
    NotOurAddress { address: SocketAddr },
    #[error("cannot listen on udp {address}")]
    Io {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    /// The TLS configuration cannot be used for QUIC.
    #[error("the tls configuration lacks tls 1.3 with aes-128-gcm, which quic needs: use a provider that has it")]
    Tls(#[from] NoInitialCipherSuite),
}

/// The reason for closing a connection. The numbers are part of the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Close {
    /// The node is shutting down.
    Shutdown = 0,
    /// The certificate identifies no node, or not the node that was dialled.
    Identity = 1,
    /// The node is not in our routes, perhaps not yet.
    NoRoute = 2,
    /// An existing connection between the two nodes takes precedence.
    Duplicate = 3,
    /// A newer connection to the same peer replaced this connection.
    Replaced = 4,
    /// The hello was missing or invalid.
    Hello = 5,
    /// Neither node needs the connection.
    Idle = 6,
}

impl Close {
    /// Closes `connection` with this code and its text.
    pub(crate) fn close(self, connection: &Connection) {
        connection.close(VarInt::from_u32(self as u32), self.text().as_bytes());
    }

    pub(crate) fn code(self) -> VarInt {
        VarInt::from_u32(self as u32)
    }

    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::Shutdown => "the node is stopping",
            Self::Identity => "the certificate does not name the node expected",
            Self::NoRoute => "the node is not in this node's routes",
            Self::Duplicate => "another connection between these nodes stays",
            Self::Replaced => "a newer connection replaced it",
            Self::Hello => "no hello that this node understands",
            Self::Idle => "neither node needs the tunnel",
        }
    }
}

/// Opens the sockets of the tunnel, in the network namespace of the calling thread.
pub(crate) fn bind(address: SocketAddr, shards: usize) -> Result<Vec<Socket>, TunnelError> {
    Socket::bind(address, shards).map_err(|source| match source.kind() {
        io::ErrorKind::AddrInUse => TunnelError::PortInUse { address },
        io::ErrorKind::AddrNotAvailable => TunnelError::NotOurAddress { address },
        _ => TunnelError::Io { address, source },
    })
}

/// How many packets a connection spends on checking its path.
#[derive(Clone, Copy)]
struct Probing {
    /// The idle timeout is twice as long. That is enough, because QUIC retransmits a lost keep-alive.
    keep_alive: Duration,
    /// The precision of MTU discovery in bytes. A path that carries the full MTU is always recognised.
    mtu_step: u16,
}

/// The QUIC configurations for outgoing and incoming connections.
pub(crate) struct Config {
    pub(crate) client: quinn::ClientConfig,
    pub(crate) server: Arc<quinn::ServerConfig>,
}

/// The configurations for small and large clusters. Two nodes need not choose the same.
pub(crate) struct Configs {
    few_peers: Config,
    many_peers: Config,
}

impl Configs {
    /// Wraps the TLS configurations for QUIC, with inner packets of up to `mtu` bytes.
    pub(crate) fn new(
        client: Arc<rustls::ClientConfig>,
        server: Arc<rustls::ServerConfig>,
        mtu: u16,
    ) -> Result<Self, TunnelError> {
        let client = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(client)?));
        let server = quinn::ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(server)?));

        let config = |probing| {
            let transport = Arc::new(transport(mtu, probing));
            let mut client = client.clone();
            client.transport_config(Arc::clone(&transport));

            let mut server = server.clone();
            server.transport_config(transport).max_incoming(HANDSHAKES_MAX);
            Config { client, server: Arc::new(server) }
        };
        Ok(Self { few_peers: config(FEW_PEERS), many_peers: config(MANY_PEERS) })
    }

    /// Returns the configuration for a new connection of a node that has this many peers.
    pub(crate) fn for_peers(&self, peers: usize) -> &Config {
        if peers > FEW_PEERS_MAX { &self.many_peers } else { &self.few_peers }
    }
}

/// Creates the endpoint of one shard on `socket`. The endpoint and all its connections run in the current runtime.
pub(crate) fn endpoint(
    configs: &Configs,
    socket: QuicSocket,
    shard: usize,
    shards: usize,
) -> io::Result<quinn::Endpoint> {
    let mut config = EndpointConfig::default();
    config.cid_generator(move || Box::new(ShardIds::new(shard, shards)));
    // This fails only for sizes below 1200.
    let _ = config.max_udp_payload_size(MTU_MAX + OVERHEAD);
    // The fixed bit distinguishes QUIC from data channel datagrams.
    config.grease_quic_bit(false);

    let socket = Arc::new(socket);
    let runtime = Arc::new(ShardRuntime(Handle::current()));
    let server = quinn::ServerConfig::clone(&configs.few_peers.server);
    quinn::Endpoint::new_with_abstract_socket(config, Some(server), socket, runtime)
}

/// Runs a connection on its shard's thread. quinn's own runtime would use the thread that dials or accepts it.
#[derive(Debug)]
struct ShardRuntime(Handle);

impl quinn::Runtime for ShardRuntime {
    fn new_timer(&self, deadline: Instant) -> Pin<Box<dyn quinn::AsyncTimer>> {
        quinn::TokioRuntime.new_timer(deadline)
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.0.spawn(future);
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> io::Result<Arc<dyn quinn::AsyncUdpSocket>> {
        quinn::TokioRuntime.wrap_udp_socket(socket)
    }
}

fn transport(mtu: u16, probing: Probing) -> TransportConfig {
    let mut discovery = MtuDiscoveryConfig::default();
    discovery.upper_bound(mtu + OVERHEAD).minimum_change(probing.mtu_step).black_hole_cooldown(BLACK_HOLE_COOLDOWN);
    let idle = IdleTimeout::from(VarInt::from_u32(2 * probing.keep_alive.as_millis() as u32));

    let mut acknowledgements = AckFrequencyConfig::default();
    acknowledgements.ack_eliciting_threshold(VarInt::from_u32(UNACKNOWLEDGED_MAX));

    let mut config = TransportConfig::default();
    config
        .initial_mtu(DATAGRAM_BYTES_MIN)
        .min_mtu(DATAGRAM_BYTES_MIN)
        .mtu_discovery_config(Some(discovery))
        .ack_frequency_config(Some(acknowledgements))
        .max_idle_timeout(Some(idle))
        .keep_alive_interval(Some(probing.keep_alive))
        .max_concurrent_bidi_streams(VarInt::from_u32(0))
        .max_concurrent_uni_streams(VarInt::from_u32(1))
        .stream_receive_window(VarInt::from_u32(1024))
        .receive_window(VarInt::from_u32(4096))
        .datagram_send_buffer_size(SEND_BUFFER_BYTES)
        .datagram_receive_buffer_size(Some(RECEIVE_BUFFER_BYTES))
        .congestion_controller_factory(Arc::new(FixedWindow));
    config
}

/// Disables congestion control by keeping the window at [`WINDOW_BYTES`].
#[derive(Clone, Copy, Debug)]
struct FixedWindow;

impl ControllerFactory for FixedWindow {
    fn build(self: Arc<Self>, _now: Instant, _current_mtu: u16) -> Box<dyn Controller> {
        Box::new(*self)
    }
}

impl Controller for FixedWindow {
    fn on_congestion_event(&mut self, _now: Instant, _sent: Instant, _persistent: bool, _lost_bytes: u64) {}

    fn on_mtu_update(&mut self, _new_mtu: u16) {}

    fn window(&self) -> u64 {
        WINDOW_BYTES
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(*self)
    }

    fn initial_window(&self) -> u64 {
        WINDOW_BYTES
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
