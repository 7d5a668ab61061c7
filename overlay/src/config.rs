//! Configuration of the overlay, and its defaults.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use shoal_cluster::address::Pool;
use shoal_cluster::id::NodeId;

/// Maps a verified certificate chain, leaf first, to the node that owns it.
pub type Identify = dyn Fn(&[CertificateDer<'_>]) -> Option<NodeId> + Send + Sync;

/// The default UDP port of the tunnel.
pub const PORT: u16 = 7946;
/// The default name of the TUN interface.
pub const INTERFACE: &str = "shoal0";
/// The default inner MTU in bytes. With the QUIC, UDP and IPv6 headers added, a packet fits a path MTU of
/// 1436 bytes, which clouds and PPPoE provide. On paths with a smaller MTU, packets are fragmented.
pub const MTU: u16 = 1350;

/// Decides which tunnels stay open without traffic. Nodes do not need the same values.
#[derive(Clone, Copy, Debug)]
pub struct MeshConfig {
    /// With up to this many nodes, including this node, all tunnels stay open. Otherwise they are opened on demand.
    pub full_mesh_limit: usize,
    /// The time without traffic after which a tunnel on demand is closed.
    pub idle_timeout: Duration,
}

impl Default for MeshConfig {
    fn default() -> Self {
        // The timeout is not a common polling interval, so that tunnels do not close just as the next packet is sent.
        Self { full_mesh_limit: 64, idle_timeout: Duration::from_secs(140) }
    }
}

/// How this node wants packets to travel. A tunnel has a data channel if one node asks for it and the other allows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Framing {
    /// QUIC datagrams, unless the peer asks for the data channel.
    Quic,
    /// QUIC datagrams with every peer. Relays are not used either, because their header is not part of QUIC.
    QuicOnly,
    /// The data channel, with every peer that allows it.
    DataChannel,
}

pub struct OverlayConfig {
    pub node: NodeId,
    /// The tunnel's listen address. Port 0 selects a free port. The default is 0.0.0.0, port [`PORT`].
    pub listen: SocketAddr,
    /// The cluster's IPv4 address pool.
    pub pool: Pool,
    /// The name of the TUN: 1 to 15 characters, unique in the network namespace. The default is [`INTERFACE`].
    pub interface: String,
    /// The previous daemon's open TUN, with the packets that are queued in it. It is ignored if it has another name.
    pub inherited_interface: Option<OwnedFd>,
    pub framing: Framing,
    /// The inner MTU, from [`crate::MTU_MIN`] to [`crate::MTU_MAX`]. The default is [`MTU`]. Nodes may differ if
    /// none has less than the default.
    pub mtu: u16,
    /// The number of forwarding threads per direction, clamped to between one and four.
    pub threads: usize,
    pub mesh: MeshConfig,
    /// TLS for incoming connections. It must require a certificate from the cluster's CA. The caller sets ALPN.
    pub server: Arc<rustls::ServerConfig>,
    /// TLS for outgoing connections. It must present this node's certificate and require a certificate from the
    /// cluster's CA. ALPN must match `server`.
    pub client: Arc<rustls::ClientConfig>,
    /// The DNS name in every leaf certificate.
    pub server_name: String,
    pub identify: Arc<Identify>,
}
