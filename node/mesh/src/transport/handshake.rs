//! Upgrades a TCP connection to an authenticated, multiplexed connection with a cluster member.
//!
//! TLS verifies the peer before any libp2p behaviour sees the connection. Joining nodes are passed to admission
//! instead. Both sides then exchange a hello, and only then is the peer considered connected. The hello is needed
//! because a TLS 1.3 client only learns at its first read that it was rejected. See
//! `docs/internals/protocol.md#transport`.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::io::BufWriter;
use futures::{AsyncRead, AsyncWrite};
use futures_rustls::{LazyConfigAcceptor, TlsConnector, TlsStream};
use libp2p::PeerId;
use libp2p::core::upgrade::{InboundConnectionUpgrade, OutboundConnectionUpgrade};
use libp2p::core::{ConnectedPoint, Multiaddr};
use libp2p::multiaddr::Protocol;
use libp2p::tcp::tokio::TcpStream;
use libp2p::yamux;
use parking_lot::Mutex;
use rustls::server::Acceptor;
use rustls::{AlertDescription, CertificateError, ClientConfig, ServerConfig};
use shoal_cluster::NodeId;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tracing::{debug, warn};

use super::TransportEvent;
use super::counted::{CountedStream, Counters};
use super::guard::{Guard, Incompatible};
use super::hello::{ASK_TIMEOUT, Answer, Hello, ask};
use super::nat::{PublicAddress, PublicAddresses};
use super::removed_peers::RemovedPeers;
use crate::identity::admission::Joiner;
use crate::identity::pending_connections::{PendingConnections, Permit};
use crate::identity::{
    ADMIT_ALPN, GOSSIP_ALPN, Identity, IdentityError, UNLOCK_ALPN, node_id_of, peer_id_of, server_name,
};
use crate::transport::duplicates::DuplicateNodes;

/// Timeout for TLS and the hello, on both sides.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection is closed if sent data stays unacknowledged for this long (`TCP_USER_TIMEOUT`).
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(8);
/// The idle time before TCP sends a keepalive probe. With [`UNACKNOWLEDGED_MAX`], Linux closes the connection if a
/// single probe is lost, so this is longer than the usual time between two pings to a member.
const KEEPALIVE: Duration = Duration::from_secs(90);
/// Rejections are reported at most once in this interval for each address.
const REPORT_INTERVAL: Duration = Duration::from_mins(1);
/// Maximum number of addresses whose last report is remembered.
const REPORTED_MAX: usize = 1024;
/// The multiplexer's protocol name. It is implied by the ALPN name and not negotiated.
const YAMUX: &str = "/yamux/1.0.0";

/// A multiplexed connection to a peer.
///
/// Yamux writes the header and the body of a frame separately. The buffer joins them into one TLS record and packet.
pub(super) type Connection = yamux::Muxer<BufWriter<TlsStream<CountedStream<TcpStream>>>>;

/// The reason why a TCP connection did not become a peer connection.
#[derive(Debug, thiserror::Error)]
pub(super) enum HandshakeError {
    #[error("the connection was passed to admission")]
    Joiner,
    #[error("the peer stayed silent and was disconnected to make room for newer connections")]
    Evicted,
    #[error("no handshake within {} s", HANDSHAKE_TIMEOUT.as_secs())]
    Timeout,
    #[error("{0}")]
    Tls(String),
    #[error("{0}")]
    Clock(String),
    #[error("the peer's certificate is not a node certificate")]
    NotANode,
    #[error("another node has this address")]
    OtherNode,
    #[error("the peer was removed from this cluster")]
    Removed,
    #[error("the same node identity is running on another machine")]
    Duplicate,
    #[error(transparent)]
    Incompatible(#[from] Incompatible),
    #[error("the connection broke: {0}")]
    Io(io::Error),
}

/// The two ends of a TCP connection.
#[derive(Clone, Copy)]
struct Ends {
    local: SocketAddr,
    remote: SocketAddr,
    is_incoming: bool,
    /// The peer that was dialled, unless the connection is incoming or goes to a seed.
    expected: Option<PeerId>,
}

/// The configuration and state that all handshakes share.
pub(super) struct Handshake {
    gossip_server: Arc<ServerConfig>,
    gossip_client: Arc<ClientConfig>,
    admit_server: Arc<ServerConfig>,
    joiners: mpsc::Sender<Joiner>,
    events: mpsc::Sender<TransportEvent>,
    counters: Arc<Counters>,
    removed_peers: Arc<RemovedPeers>,
    duplicates: Arc<DuplicateNodes>,
    node: NodeId,
    /// The port on which this node listens, sent to peers.
    port: u16,
    pending: PendingConnections,
    reported: Mutex<HashMap<IpAddr, Instant>>,
    /// The listen port from each peer's hello, kept until the event loop reports the connection.
    ports: Mutex<HashMap<PeerId, u16>>,
    pub(super) guard: Guard,
    pub(super) public: PublicAddresses,
    /// This node's overlay address. A connection that has it as its local address goes through the tunnel.
    pub(super) overlay_ip: Mutex<Option<IpAddr>>,
}

impl Handshake {
    pub(super) fn new(
        identity: &Identity,
        port: u16,
        joiners: mpsc::Sender<Joiner>,
        events: mpsc::Sender<TransportEvent>,
        counters: Arc<Counters>,
        removed_peers: Arc<RemovedPeers>,
        duplicates: Arc<DuplicateNodes>,
    ) -> Result<Self, IdentityError> {
        Ok(Self {
            gossip_server: identity.gossip_server()?,
            gossip_client: identity.gossip_client()?,
            admit_server: identity.admit_server()?,
            joiners,
            events,
            counters,
            removed_peers,
            duplicates,
            node: identity.node_id(),
            port,
            pending: PendingConnections::default(),
            reported: Mutex::default(),
            ports: Mutex::default(),
            guard: Guard::default(),
            public: PublicAddresses::default(),
            overlay_ip: Mutex::default(),
        })
    }

    /// Upgrades a new incoming or outgoing TCP connection to a multiplexed connection with a verified peer.
    pub(super) async fn upgrade(
        self: Arc<Self>,
        socket: TcpStream,
        point: ConnectedPoint,
    ) -> Result<(PeerId, Connection), HandshakeError> {
        let address = socket.0.peer_addr().map_err(HandshakeError::Io)?;
        let local = socket.0.local_addr().map_err(HandshakeError::Io)?;
        let expected = match point.get_remote_address().iter().last() {
            Some(Protocol::P2p(peer)) => Some(peer),
            _ => None,
        };
        let ends = Ends { local, remote: address, is_incoming: point.is_listener(), expected };

        set_socket_options(&socket);
        let socket = CountedStream::new(socket, self.counters.clone());

        let upgraded = match point {
            ConnectedPoint::Dialer { .. } => timeout(HANDSHAKE_TIMEOUT, self.connect(socket, ends)).await,
            ConnectedPoint::Listener { .. } => {
                let permit = self.pending.enter(address.ip());
                let lost = permit.lost();
                tokio::select! {
                    accepted = timeout(HANDSHAKE_TIMEOUT, self.accept(socket, ends, permit)) => accepted,
                    () = lost => Ok(Err(HandshakeError::Evicted)),
                }
            }
        };

        let upgraded = upgraded.unwrap_or(Err(HandshakeError::Timeout));
        if let Err(error) = &upgraded {
            self.report_refusal(address, &point, error);
        }
        upgraded
    }

    async fn accept(
        &self,
        socket: CountedStream<TcpStream>,
        ends: Ends,
        permit: Permit,
    ) -> Result<(PeerId, Connection), HandshakeError> {
        let address = ends.remote;
        let start = LazyConfigAcceptor::new(Acceptor::default(), socket).await.map_err(tls_error)?;
        let wants = |alpn| start.client_hello().alpn().is_some_and(|mut names| names.any(|name| name == alpn));
        let is_locked = wants(UNLOCK_ALPN);
        if is_locked || wants(ADMIT_ALPN) {
            let stream = start.into_stream(self.admit_server.clone()).await.map_err(tls_error)?;
            if self.joiners.try_send(Joiner { stream: Box::new(stream), address, is_locked, permit }).is_err() {
                warn!(%address, "too many nodes are joining at once; closed a connection");
            }
            return Err(HandshakeError::Joiner);
        }

        let stream = start.into_stream(self.gossip_server.clone()).await.map_err(tls_error)?;
        let (peer, stream) = self.exchange_hellos(stream.into(), ends).await?;
        let connection = yamux::Config::default()
            .upgrade_inbound(BufWriter::new(stream), YAMUX)
            .await
            .map_err(HandshakeError::Io)?;
        Ok((peer, connection))
    }

    async fn connect(
        &self,
        socket: CountedStream<TcpStream>,
        ends: Ends,
    ) -> Result<(PeerId, Connection), HandshakeError> {
        let connecting = TlsConnector::from(self.gossip_client.clone()).connect(server_name(), socket);
        let stream = connecting.await.map_err(tls_error)?;
        let (peer, stream) = self.exchange_hellos(stream.into(), ends).await?;
        let connection = yamux::Config::default()
            .upgrade_outbound(BufWriter::new(stream), YAMUX)
            .await
            .map_err(HandshakeError::Io)?;
        Ok((peer, connection))
    }

    /// Identifies a TLS-verified peer by its certificate, exchanges hellos with it, and checks its release and for
    /// duplicate identities.
    async fn exchange_hellos<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        mut stream: TlsStream<S>,
        ends: Ends,
    ) -> Result<(PeerId, TlsStream<S>), HandshakeError> {
        let address = ends.remote;
        let (_, session) = stream.get_ref();
        if session.alpn_protocol() != Some(GOSSIP_ALPN) {
            return Err(HandshakeError::Tls("the peer did not request the gossip protocol".to_owned()));
        }
        let node = session.peer_certificates().and_then(node_id_of).ok_or(HandshakeError::NotANode)?;
        if ends.is_incoming && !self.removed_peers.may_connect(&node, address, Instant::now()) {
            return Err(HandshakeError::Removed);
        }

        let peer = peer_id_of(&node);
        // Private addresses repeat in different networks. Failing here lets the dials to other addresses continue.
        if ends.expected.is_some_and(|expected| expected != peer) {
            return Err(HandshakeError::OtherNode);
        }

        let hello = Hello { seen: Some(address), ..self.hello(self.duplicates.listed(&node)) };
        if !ends.is_incoming {
            hello.write(&mut stream).await.map_err(tls_error)?;
        }
        let theirs = Hello::read(&mut stream).await.map_err(tls_error)?.ok_or(Incompatible::Release)?;
        self.guard.check(node, theirs.format).await?;
        // A rejected peer gets no hello. Otherwise it would see a connection that broke, and dial again at once.
        if ends.is_incoming {
            hello.write(&mut stream).await.map_err(tls_error)?;
        }

        let there = SocketAddr::new(address.ip(), theirs.port);
        if node == self.node && theirs.started_us != hello.started_us {
            self.duplicates.record_own_duplicate(node, there, theirs.started_us);
            return Err(HandshakeError::Duplicate);
        }
        if theirs.is_inactive {
            self.duplicates.record_duplicate(node, there);
            return Err(HandshakeError::Duplicate);
        }
        if self.runs_elsewhere(theirs.listed).await {
            return Err(HandshakeError::Duplicate);
        }

        self.record_public_address(node, ends, theirs.seen);

        let mut ports = self.ports.lock();
        if ports.len() >= REPORTED_MAX {
            ports.clear();
        }
        ports.insert(peer, theirs.port);
        drop(ports);
        Ok((peer, stream))
    }

    /// Records whether `peer` sees this node at a translated address.
    fn record_public_address(&self, peer: NodeId, ends: Ends, seen: Option<SocketAddr>) {
        let local = ends.local.ip().to_canonical();
        if *self.overlay_ip.lock() == Some(local) {
            return;
        }

        let advertised = self.duplicates.listed(&self.node).map(|address| address.ip());
        let translated = seen.filter(|seen| seen.ip() != local && Some(seen.ip()) != advertised);
        self.public.record(peer, translated.map(|address| PublicAddress { address, is_reachable: ends.is_incoming }));
    }

    fn hello(&self, listed: Option<SocketAddr>) -> Hello {
        Hello { listed, ..Hello::new(self.port, self.duplicates.started_us()) }
    }

    /// Returns `true` if an older process with this node's identity answers at `listed`, the address that a peer has
    /// for this node. Usually this node has only changed its address, and nothing answers there.
    pub(super) async fn runs_elsewhere(&self, listed: Option<SocketAddr>) -> bool {
        let Some(there) = listed.filter(|there| !self.duplicates.is_own(&self.node, *there)) else { return false };
        let hello = self.hello(None);
        let found = ask(self.gossip_client.clone(), there, hello, ASK_TIMEOUT).await;
        let Some(Answer { node, hello: Some(other) }) = found else { return false };

        // Behind NAT this node may reach itself.
        let is_other = node == self.node && other.started_us != hello.started_us;
        is_other && self.duplicates.record_own_duplicate(self.node, there, other.started_us)
    }

    /// Derives a peer's listen address from the connection's remote address and the port in the peer's hello.
    pub(super) fn listen_address(&self, peer: &PeerId, point: &ConnectedPoint) -> Option<SocketAddr> {
        let port = self.ports.lock().remove(peer);
        match point {
            ConnectedPoint::Dialer { address, .. } => socket_address(address),
            ConnectedPoint::Listener { send_back_addr, .. } => {
                let source = socket_address(send_back_addr)?;
                Some(SocketAddr::new(source.ip(), port.unwrap_or(source.port())))
            }
        }
    }

    /// Logs and reports a rejected handshake, at most once a minute for each address.
    fn report_refusal(&self, address: SocketAddr, point: &ConnectedPoint, error: &HandshakeError) {
        match error {
            // These cases were already logged where they were detected.
            HandshakeError::Joiner | HandshakeError::Removed | HandshakeError::Duplicate => return,
            HandshakeError::Io(_) | HandshakeError::Timeout | HandshakeError::OtherNode => {
                debug!(%address, %error, "a connection failed during the handshake");
                return;
            }
            HandshakeError::Tls(_)
            | HandshakeError::Clock(_)
            | HandshakeError::NotANode
            | HandshakeError::Incompatible(_)
            | HandshakeError::Evicted => {}
        }

        if !self.may_report(address.ip()) {
            debug!(%address, %error, "refused again");
            return;
        }

        if matches!(error, HandshakeError::Clock(_)) {
            warn!(%address, reason = %error, "cannot connect because this node's or the peer's clock is wrong; set the correct time on both");
        } else if matches!(error, HandshakeError::Incompatible(_)) {
            warn!(%address, reason = %error, "rejected a member; install this release on it");
        } else if point.is_dialer() {
            warn!(%address, reason = %error, "this address does not belong to a node of this cluster");
        } else {
            warn!(%address, reason = %error, "rejected an unknown peer on the gossip port");
        }
        // The event may be dropped if the driver is busy, because the rejection is already logged.
        let _ = self.events.try_send(TransportEvent::Refused { address, reason: error.to_string() });
    }

    fn may_report(&self, address: IpAddr) -> bool {
        let now = Instant::now();
        let mut reported = self.reported.lock();
        reported.retain(|_, at| now.duration_since(*at) < REPORT_INTERVAL);
        if reported.contains_key(&address) || reported.len() >= REPORTED_MAX {
            return false;
        }
        reported.insert(address, now);
        true
    }
}

/// Translates a TLS failure into a message for the operator.
fn tls_error(error: io::Error) -> HandshakeError {
    let Some(tls) = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) else {
        return HandshakeError::Io(error);
    };

    HandshakeError::Tls(match tls {
        rustls::Error::InvalidCertificate(
            CertificateError::Expired
            | CertificateError::ExpiredContext { .. }
            | CertificateError::NotValidYet
            | CertificateError::NotValidYetContext { .. },
        ) => {
            return HandshakeError::Clock(format!(
                "the peer's certificate is not valid according to this node's clock ({tls})"
            ));
        }
        rustls::Error::AlertReceived(AlertDescription::CertificateExpired) => {
            return HandshakeError::Clock(format!(
                "this node's certificate is not valid according to the peer's clock ({tls})"
            ));
        }
        rustls::Error::InvalidCertificate(_) => format!("the peer's certificate is not from this cluster ({tls})"),
        rustls::Error::NoCertificatesPresented => "the peer presented no certificate".to_owned(),
        rustls::Error::AlertReceived(
            AlertDescription::UnknownCA
            | AlertDescription::BadCertificate
            | AlertDescription::DecryptError
            | AlertDescription::CertificateUnknown
            | AlertDescription::CertificateRequired,
        ) => format!("the peer rejected this node's certificate, so it belongs to another cluster ({tls})"),
        rustls::Error::NoApplicationProtocol
        | rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol) => {
            "the peer does not support shoal's gossip protocol".to_owned()
        }
        _ => format!("the TLS handshake failed ({tls})"),
    })
}

/// Configures TCP to detect a dead peer within seconds. The system defaults take minutes to hours.
fn set_socket_options(socket: &TcpStream) {
    let socket = socket2::SockRef::from(&socket.0);
    let keepalive = socket2::TcpKeepalive::new().with_time(KEEPALIVE).with_interval(UNACKNOWLEDGED_MAX);
    let set = socket.set_tcp_user_timeout(Some(UNACKNOWLEDGED_MAX)).and_then(|()| socket.set_tcp_keepalive(&keepalive));
    if let Err(error) = set {
        debug!(%error, "cannot set the timeouts of a connection");
    }
}

/// Returns the socket address in a multiaddress of the form `/ip…/tcp/…`.
pub(super) fn socket_address(address: &Multiaddr) -> Option<SocketAddr> {
    let mut parts = address.iter();
    let ip = match parts.next()? {
        Protocol::Ip4(ip) => IpAddr::V4(ip),
        Protocol::Ip6(ip) => IpAddr::V6(ip),
        _ => return None,
    };
    match parts.next()? {
        Protocol::Tcp(port) => Some(SocketAddr::new(ip, port)),
        _ => None,
    }
}

/// Returns the multiaddress of a socket address.
pub(super) fn multiaddress(address: SocketAddr) -> Multiaddr {
    Multiaddr::from(address.ip()).with(Protocol::Tcp(address.port()))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn clock_errors_are_distinguished() {
        for tls in [
            rustls::Error::InvalidCertificate(CertificateError::NotValidYet),
            rustls::Error::InvalidCertificate(CertificateError::Expired),
            rustls::Error::AlertReceived(AlertDescription::CertificateExpired),
        ] {
            let error = tls_error(io::Error::other(tls));
            assert_matches!(error, HandshakeError::Clock(_));
        }

        let stranger = rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer);
        assert_matches!(tls_error(io::Error::other(stranger)), HandshakeError::Tls(_));
    }
}
