//! The handshake: everything between a TCP connection and a peer of this shoal.
//!
//! Input: a TCP stream. Output: the peer whose certificate of our CA TLS has verified, with a multiplexed connection;
//! or a joiner, handed to admission; or an error, before any behaviour sees the connection. The first bytes
//! inside TLS are a hello in both directions, because a TLS 1.3 client learns of its rejection only at its first read:
//! a peer counts as connected after that. See `docs/protocol.md#transport`.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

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
use super::hello::{Hello, ask};
use super::removed_peers::RemovedPeers;
use crate::identity::admission::Joiner;
use crate::identity::pending_connections::{PendingConnections, Permit};
use crate::identity::{
    ADMIT_ALPN, GOSSIP_ALPN, Identity, IdentityError, UNLOCK_ALPN, node_id_of, peer_id_of, server_name,
};
use crate::transport::duplicates::DuplicateNodes;

/// Time for TLS and hello, on both sides.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Written data that a peer does not acknowledge for this long ends the connection.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(8);
/// An idle connection is probed by TCP after this time.
const KEEPALIVE: Duration = Duration::from_secs(15);
/// Refusals of one address are reported at most once in this time.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// Addresses whose last report is remembered.
const REPORTED_MAX: usize = 1024;
/// The multiplexer's name, which the ALPN implies.
const YAMUX: &str = "/yamux/1.0.0";

/// A multiplexed connection to a peer.
pub(super) type Connection = yamux::Muxer<TlsStream<CountedStream<TcpStream>>>;

/// Why a TCP connection did not become a connection to a peer.
#[derive(Debug, thiserror::Error)]
pub(super) enum HandshakeError {
    #[error("a joiner, handed to admission")]
    Joiner,
    #[error("it said nothing while many others came")]
    MadeWay,
    #[error("no handshake within {} s", HANDSHAKE_TIMEOUT.as_secs())]
    Timeout,
    #[error("{0}")]
    Tls(String),
    #[error("{0}")]
    Clock(String),
    #[error("its certificate is not that of a node")]
    NotANode,
    #[error("it was removed from this shoal")]
    Removed,
    #[error("its identity is that of another machine")]
    Copy,
    #[error("its hello is too short")]
    Hello,
    #[error("the connection broke: {0}")]
    Io(io::Error),
}

/// What all handshakes share.
pub(super) struct Handshake {
    gossip_server: Arc<ServerConfig>,
    gossip_client: Arc<ClientConfig>,
    admit_server: Arc<ServerConfig>,
    joiners: mpsc::Sender<Joiner>,
    events: mpsc::Sender<TransportEvent>,
    counters: Arc<Counters>,
    removed_peers: Arc<RemovedPeers>,
    copies: Arc<DuplicateNodes>,
    node: NodeId,
    /// The port on which this node listens, sent to peers.
    port: u16,
    unfinished: PendingConnections,
    reported: Mutex<HashMap<IpAddr, Instant>>,
    /// The port that each peer said it listens on, until its connection is reported.
    ports: Mutex<HashMap<PeerId, u16>>,
}

impl Handshake {
    pub(super) fn new(
        identity: &Identity,
        port: u16,
        joiners: mpsc::Sender<Joiner>,
        events: mpsc::Sender<TransportEvent>,
        (counters, removed_peers, copies): (Arc<Counters>, Arc<RemovedPeers>, Arc<DuplicateNodes>),
    ) -> Result<Self, IdentityError> {
        Ok(Self {
            gossip_server: identity.gossip_server()?,
            gossip_client: identity.gossip_client()?,
            admit_server: identity.admit_server()?,
            joiners,
            events,
            counters,
            removed_peers,
            copies,
            node: identity.node_id(),
            port,
            unfinished: PendingConnections::default(),
            reported: Mutex::default(),
            ports: Mutex::default(),
        })
    }

    /// Upgrades a fresh TCP connection, whoever dialled, to a multiplexed one with a verified peer.
    pub(super) async fn upgrade(
        self: Arc<Self>,
        socket: TcpStream,
        point: ConnectedPoint,
    ) -> Result<(PeerId, Connection), HandshakeError> {
        let address = socket.0.peer_addr().map_err(HandshakeError::Io)?;
        set_socket_options(&socket);
        let socket = CountedStream::new(socket, self.counters.clone());
        let upgraded = match point {
            ConnectedPoint::Dialer { .. } => timeout(HANDSHAKE_TIMEOUT, self.connect(socket, address)).await,
            ConnectedPoint::Listener { .. } => {
                let place = self.unfinished.enter(address.ip());
                let lost = place.lost();
                tokio::select! {
                    accepted = timeout(HANDSHAKE_TIMEOUT, self.accept(socket, address, place)) => accepted,
                    () = lost => Ok(Err(HandshakeError::MadeWay)),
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
        address: SocketAddr,
        place: Permit,
    ) -> Result<(PeerId, Connection), HandshakeError> {
        let start = LazyConfigAcceptor::new(Acceptor::default(), socket).await.map_err(tls_error)?;
        let wants = |alpn| start.client_hello().alpn().is_some_and(|mut names| names.any(|name| name == alpn));
        let is_locked = wants(UNLOCK_ALPN);
        if is_locked || wants(ADMIT_ALPN) {
            let stream = start.into_stream(self.admit_server.clone()).await.map_err(tls_error)?;
            if self.joiners.try_send(Joiner { stream: Box::new(stream), address, is_locked, place }).is_err() {
                warn!(%address, "too many joiners at once; one was turned away");
            }
            return Err(HandshakeError::Joiner);
        }
        let stream = start.into_stream(self.gossip_server.clone()).await.map_err(tls_error)?;
        let (peer, stream) = self.exchange_hellos(stream.into(), address, true).await?;
        let connection = yamux::Config::default().upgrade_inbound(stream, YAMUX).await.map_err(HandshakeError::Io)?;
        Ok((peer, connection))
    }

    async fn connect(
        &self,
        socket: CountedStream<TcpStream>,
        address: SocketAddr,
    ) -> Result<(PeerId, Connection), HandshakeError> {
        let connecting = TlsConnector::from(self.gossip_client.clone()).connect(server_name(), socket);
        let stream = connecting.await.map_err(tls_error)?;
        let (peer, stream) = self.exchange_hellos(stream.into(), address, false).await?;
        let connection = yamux::Config::default().upgrade_outbound(stream, YAMUX).await.map_err(HandshakeError::Io)?;
        Ok((peer, connection))
    }

    /// Exchanges hellos with a peer at this address that TLS has verified, and reads from its certificate who it is.
    /// `comes` says that the peer has dialled.
    async fn exchange_hellos<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        mut stream: TlsStream<S>,
        address: SocketAddr,
        comes: bool,
    ) -> Result<(PeerId, TlsStream<S>), HandshakeError> {
        let (_, session) = stream.get_ref();
        if session.alpn_protocol() != Some(GOSSIP_ALPN) {
            return Err(HandshakeError::Tls("it did not ask for gossip".to_owned()));
        }
        let node = session.peer_certificates().and_then(node_id_of).ok_or(HandshakeError::NotANode)?;
        if comes && !self.removed_peers.opens(&node, address, Instant::now()) {
            return Err(HandshakeError::Removed);
        }
        let peer = peer_id_of(&node);
        let hello = self.hello(self.copies.listed(&node));
        hello.write(&mut stream).await.map_err(tls_error)?;
        let theirs = Hello::read(&mut stream).await.map_err(tls_error)?.ok_or(HandshakeError::Hello)?;
        let there = SocketAddr::new(address.ip(), theirs.port);
        if node == self.node && theirs.born_us != hello.born_us {
            self.copies.meet_own(node, there, theirs.born_us);
            return Err(HandshakeError::Copy);
        }
        if theirs.stands_aside {
            self.copies.meet(node, there);
            return Err(HandshakeError::Copy);
        }
        if self.runs_elsewhere(theirs.listed).await {
            return Err(HandshakeError::Copy);
        }
        let mut ports = self.ports.lock();
        if ports.len() >= REPORTED_MAX {
            ports.clear();
        }
        ports.insert(peer, theirs.port);
        drop(ports);
        Ok((peer, stream))
    }

    fn hello(&self, listed: Option<SocketAddr>) -> Hello {
        Hello { port: self.port, born_us: self.copies.born_us(), stands_aside: false, listed }
    }

    /// Returns `true` if this node's identity runs since before this process began at this address, where a peer says
    /// that this node listens. Mostly it has moved, and nobody is there.
    pub(super) async fn runs_elsewhere(&self, listed: Option<SocketAddr>) -> bool {
        let Some(there) = listed.filter(|there| !self.copies.is_own(&self.node, *there)) else { return false };
        let hello = self.hello(None);
        let found = ask(self.gossip_client.clone(), there, hello).await;
        // Behind a translated address this node may meet itself.
        let other = found.filter(|(node, other)| *node == self.node && other.born_us != hello.born_us);
        other.is_some_and(|(_, other)| self.copies.meet_own(self.node, there, other.born_us))
    }

    /// Returns where a peer listens, as far as its hello and the source address of its connection tell.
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

    /// Logs and reports a refusal, once a minute for each address.
    fn report_refusal(&self, address: SocketAddr, point: &ConnectedPoint, error: &HandshakeError) {
        match error {
            // These were logged where they were found.
            HandshakeError::Joiner | HandshakeError::Removed | HandshakeError::Copy => return,
            HandshakeError::Io(_) | HandshakeError::Timeout => {
                debug!(%address, %error, "a connection came to nothing");
                return;
            }
            HandshakeError::Tls(_)
            | HandshakeError::Clock(_)
            | HandshakeError::NotANode
            | HandshakeError::Hello
            | HandshakeError::MadeWay => {}
        }
        if !self.may_report(address.ip()) {
            debug!(%address, %error, "refused again");
            return;
        }
        if matches!(error, HandshakeError::Clock(_)) {
            warn!(%address, reason = %error, "a node's clock is wrong, or this one's: set it, and they connect");
        } else if point.is_dialer() {
            warn!(%address, reason = %error, "this address does not lead to a node of this shoal");
        } else {
            warn!(%address, reason = %error, "refused a stranger on the gossip port");
        }
        // The event is for counting; when the driver is behind, the log line has to do.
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

/// Returns an error that tells an operator what TLS found wrong.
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
        ) => return HandshakeError::Clock(format!("by this node's clock its certificate is not valid now ({tls})")),
        rustls::Error::AlertReceived(AlertDescription::CertificateExpired) => {
            return HandshakeError::Clock(format!("by its clock this node's certificate is not valid now ({tls})"));
        }
        rustls::Error::InvalidCertificate(_) => format!("its certificate is not of this shoal ({tls})"),
        rustls::Error::NoCertificatesPresented => "it shows no certificate".to_owned(),
        rustls::Error::AlertReceived(
            AlertDescription::UnknownCA
            | AlertDescription::BadCertificate
            | AlertDescription::DecryptError
            | AlertDescription::CertificateUnknown
            | AlertDescription::CertificateRequired,
        ) => format!("it refuses our certificate, so it belongs to another shoal ({tls})"),
        rustls::Error::NoApplicationProtocol
        | rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol) => {
            "it does not speak our gossip".to_owned()
        }
        _ => format!("it does not speak our TLS ({tls})"),
    })
}

/// Makes TCP notice a silent death in seconds; the defaults of the system are minutes to hours.
fn set_socket_options(socket: &TcpStream) {
    let socket = socket2::SockRef::from(&socket.0);
    let keepalive = socket2::TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE / 3);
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
    use super::*;

    #[test]
    fn a_member_whose_clock_is_wrong_is_no_stranger() {
        for tls in [
            rustls::Error::InvalidCertificate(CertificateError::NotValidYet),
            rustls::Error::InvalidCertificate(CertificateError::Expired),
            rustls::Error::AlertReceived(AlertDescription::CertificateExpired),
        ] {
            let error = tls_error(io::Error::other(tls));
            assert!(matches!(error, HandshakeError::Clock(_)), "{error}");
        }
        let stranger = rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer);
        assert!(matches!(tls_error(io::Error::other(stranger)), HandshakeError::Tls(_)));
    }
}
