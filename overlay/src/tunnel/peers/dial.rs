//! Dials peers, redials them when they move, and accepts their connections.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::time::Duration;

use futures::future::select_all;
use parking_lot::Mutex;
use quinn::{Connection, ConnectionError};
use rustls::pki_types::CertificateDer;
use shoal_cluster::id::NodeId;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};

use super::{ConnectionOrigin, Peers, Tunnel, roaming};
use crate::Framing;
use crate::tunnel::channel::{DataChannel, Offer};
use crate::tunnel::datagrams::DatagramSender;
use crate::tunnel::endpoint::{Close, HANDSHAKES_MAX};
use crate::tunnel::hello::{self, Hello, HelloError};
use crate::tunnel::relay::{Token, is_relayed};

/// The delay after the first failed dial. It doubles with each failure, up to [`REDIAL_MAX`].
const REDIAL_MIN: Duration = Duration::from_millis(200);
const REDIAL_MAX: Duration = Duration::from_secs(5);
/// A failed dial is logged as a warning once the delay has grown to this value.
const WARN_AFTER: Duration = Duration::from_secs(1);
/// How long the node with the higher id waits for the other to dial.
const GRACE: Duration = Duration::from_millis(500);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for the hellos. It is long because the peer has just answered, and may already be using the connection.
const HELLO_TIMEOUT: Duration = Duration::from_secs(15);
/// The redial delay is reset when a connection that lasted this long is lost.
const STABLE_AFTER: Duration = Duration::from_secs(5);
/// Both peers derive the relay token from this label, so it must never change.
const RELAY_LABEL: &[u8] = b"EXPORTER-shoal-relay";

const _: () = assert!(REDIAL_MIN.as_millis() < REDIAL_MAX.as_millis());
const _: () = assert!(GRACE.as_millis() < HANDSHAKE_TIMEOUT.as_millis());

#[derive(Debug, thiserror::Error)]
pub(super) enum DialError {
    #[error("cannot dial: {0}")]
    Connect(#[from] quinn::ConnectError),
    #[error("handshake failed: {0}")]
    Handshake(#[from] quinn::ConnectionError),
    #[error("no answer within {HANDSHAKE_TIMEOUT:?}")]
    Timeout,
    #[error("no hello within {HELLO_TIMEOUT:?}")]
    NoHello,
    #[error("too many handshakes through relays are in progress")]
    Busy,
    #[error("the certificate there is another node's: {found:?}")]
    WrongNode { found: Option<NodeId> },
    #[error(transparent)]
    Hello(#[from] HelloError),
}

impl Peers {
    /// Accepts connections until the endpoints are closed.
    pub(crate) async fn accept(self: Arc<Self>) {
        // A real peer finishes within milliseconds, so under overload the oldest handshakes are the safest to abort.
        let mut handshakes: VecDeque<AbortHandle> = VecDeque::new();
        while let Some(incoming) = self.next_incoming().await {
            handshakes.retain(|handshake| !handshake.is_finished());
            if handshakes.len() >= HANDSHAKES_MAX
                && let Some(oldest) = handshakes.pop_front()
            {
                oldest.abort();
            }

            let peers = Arc::clone(&self);
            let handshake = tokio::spawn(async move {
                let from = incoming.remote_address();
                if let Err(error) = peers.accept_incoming(incoming).await {
                    tracing::debug!(%from, %error, "refused a tunnel connection");
                }
            });
            handshakes.push_back(handshake.abort_handle());
        }
    }

    async fn next_incoming(&self) -> Option<quinn::Incoming> {
        select_all(self.endpoints.iter().map(|endpoint| Box::pin(endpoint.accept()))).await.0
    }

    /// Completes the handshake, the identity checks and the hello for an incoming connection.
    async fn accept_incoming(self: &Arc<Self>, incoming: quinn::Incoming) -> Result<(), DialError> {
        let relayed_peer = self.relays.nodes_of(incoming.remote_address()).map(|(_, peer)| peer);
        let permit = relayed_peer.map(|peer| self.relayed_accepts.admit(self.hints(&peer).crosses_nat));
        if let Some(None) = permit {
            // The peer repeats its first packet after a second.
            incoming.ignore();
            return Err(DialError::Busy);
        }

        let handshake = incoming.accept_with(Arc::clone(&self.config().server))?;
        let connection = timeout(HANDSHAKE_TIMEOUT, handshake).await.map_err(|_| DialError::Timeout)??;
        drop(permit);

        let Some(peer) = self.node_of(&connection) else {
            Close::Identity.close(&connection);
            return Err(DialError::WrongNode { found: None });
        };

        if !self.state().peers.contains_key(&peer) {
            tracing::debug!(%peer, "refused a tunnel connection: the node is not in the routes");
            Close::NoRoute.close(&connection);
            return Ok(());
        }
        self.establish(peer, connection, false).await
    }

    /// Dials `peer` whenever a needed connection is missing. Runs until the peer is removed from the routes.
    ///
    /// A node that `is_starting` dials without a grace period, because the peer cannot know when it is back.
    #[tracing::instrument(level = "debug", name = "peer", skip_all, fields(node = %peer))]
    pub(super) async fn keep_connected(self: Arc<Self>, peer: NodeId, changed: Arc<Notify>, is_starting: bool) {
        let mut pause = REDIAL_MIN;
        let mut skips_grace = is_starting;
        let mut warned = false;
        let grace = if self.identity.node > peer { GRACE } else { Duration::ZERO };

        while let Some(endpoint) = self.endpoint_of(&peer) {
            if self.is_idle(&peer) {
                changed.notified().await;
                // The peer cannot know when this node needs a tunnel.
                skips_grace = true;
                pause = REDIAL_MIN;
                continue;
            }

            if let Some(tunnel) = self.tunnel(&peer) {
                let reason = tokio::select! {
                    reason = tunnel.connection.closed() => reason,
                    () = changed.notified() => {
                        self.follow(peer, &tunnel, endpoint).await;
                        continue;
                    }
                };
                warned = false;
                if self.remove_connection(&peer, &tunnel.connection) {
                    if self.is_idle(&peer) || is_idle_close(&reason) {
                        tracing::debug!(%peer, %reason, "an idle tunnel has ended");
                        skips_grace = true;
                        continue;
                    }
                    tracing::info!(%peer, %reason, "lost the tunnel to a peer");
                }
                skips_grace = false;
                pause = if tunnel.since.elapsed() >= STABLE_AFTER { REDIAL_MIN } else { (pause * 2).min(REDIAL_MAX) };
                self.wait(&peer, endpoint, pause + grace, &changed).await;
                continue;
            }

            if !skips_grace {
                self.wait(&peer, endpoint, grace, &changed).await;
            }
            if self.tunnel(&peer).is_some() || self.endpoint_of(&peer) != Some(endpoint) {
                continue;
            }

            if let Err(error) = self.dial(peer, endpoint).await {
                // Early failures are normal, because a node that just joined is not yet in every peer's routes.
                if warned || pause < WARN_AFTER || self.tunnel(&peer).is_some() {
                    tracing::debug!(%peer, %endpoint, %error, "no tunnel to a peer yet");
                } else {
                    tracing::warn!(%peer, %endpoint, %error, "no tunnel to a peer; retrying");
                    warned = true;
                }
                skips_grace = true;
                self.wait(&peer, endpoint, pause, &changed).await;
                pause = (pause * 2).min(REDIAL_MAX);
            }
        }
    }

    /// Redials a peer that has moved away from `was`, because QUIC supports migration only for the side that dialled.
    /// The old tunnel stays in use until the new tunnel replaces it.
    async fn follow(self: &Arc<Self>, peer: NodeId, tunnel: &Tunnel, was: SocketAddr) {
        let announced = self.endpoint_of(&peer).filter(|now| *now != was && tunnel.is_dialled_elsewhere(*now));
        if let Some(endpoint) = announced.or_else(|| tunnel.moved_to())
            && let Err(error) = self.dial(peer, endpoint).await
        {
            tracing::debug!(%peer, %endpoint, %error, "no tunnel to where a peer has moved");
        }
    }

    /// Waits for `pause`, or until the peer has a connection or another endpoint.
    async fn wait(&self, peer: &NodeId, endpoint: SocketAddr, pause: Duration, changed: &Notify) {
        let is_changed = async {
            while self.tunnel(peer).is_none() && self.endpoint_of(peer) == Some(endpoint) {
                changed.notified().await;
            }
        };
        // A timeout is the normal outcome.
        let _ = timeout(pause, is_changed).await;
    }

    async fn dial(self: &Arc<Self>, peer: NodeId, endpoint: SocketAddr) -> Result<(), DialError> {
        let handshake = timeout(HANDSHAKE_TIMEOUT, self.connect(peer, endpoint));
        let connection = handshake.await.map_err(|_| DialError::Timeout)??;
        self.establish(peer, connection, false).await
    }

    /// Completes a handshake with `peer`. The connection has no effect on either side until it is established.
    pub(super) async fn connect(&self, peer: NodeId, address: SocketAddr) -> Result<Connection, DialError> {
        let config = self.config().client.clone();
        let endpoint = &self.endpoints[self.shard_of(&peer)];
        let connection = endpoint.connect_with(config, address, &self.identity.server_name)?.await?;
        let found = self.node_of(&connection);
        if found != Some(peer) {
            Close::Identity.close(&connection);
            return Err(DialError::WrongNode { found });
        }
        Ok(connection)
    }

    /// Exchanges hellos, and installs the connection as the tunnel to `peer`.
    pub(super) async fn establish(
        self: &Arc<Self>,
        peer: NodeId,
        connection: Connection,
        is_from_search: bool,
    ) -> Result<(), DialError> {
        let address = connection.remote_address();
        let relay = self.relays.nodes_of(address).filter(|(_, named)| *named == peer).map(|(relay, _)| relay);
        if is_relayed(address) && relay.is_none() {
            Close::Identity.close(&connection);
            return Err(DialError::WrongNode { found: Some(peer) });
        }

        let dialled_by_lower = connection.side().is_client() == (self.identity.node < peer);
        let offer = (self.identity.framing != Framing::QuicOnly)
            .then(|| Offer::new(self.channels_created.fetch_add(1, Ordering::Relaxed)));
        let own = Hello {
            epoch: self.identity.epoch,
            is_from_search,
            prefers_quic: self.identity.framing == Framing::Quic,
            channel: offer,
        };
        let hellos = timeout(HELLO_TIMEOUT, hello::exchange(&connection, own));
        let other = hellos.await.map_err(|_| DialError::NoHello)?.inspect_err(|_| Close::Hello.close(&connection))?;

        let offers = own.channel.zip(other.channel);
        let channel = match offers {
            Some((ours, theirs)) if !(own.prefers_quic && other.prefers_quic) => {
                DataChannel::new(peer, &connection, ours, theirs, self.identity.mtu)
            }
            Some(_) | None => None,
        };
        let can_relay = offers.is_some() && relay.is_none();
        let tunnel = Tunnel {
            peer,
            datagrams: DatagramSender::new(connection.clone()),
            relay_token: if can_relay { relay_token(&connection) } else { None },
            source: if channel.is_none() && relay.is_none() { roaming::source_for(address) } else { None },
            connection,
            channel: channel.map(Arc::new),
            origin: ConnectionOrigin { epoch: other.epoch, dialled_by_lower },
            since: Instant::now(),
            is_watched: AtomicBool::new(false),
            busy_ticks: AtomicU8::new(0),
            stalled_at: Mutex::default(),
            relay,
            is_from_search: is_from_search || other.is_from_search,
        };
        self.install(peer, tunnel);
        Ok(())
    }

    /// Returns the node that the peer's verified certificate chain identifies.
    fn node_of(&self, connection: &Connection) -> Option<NodeId> {
        let chain = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
        (self.identity.identify)(&chain)
    }
}

/// Returns `true` if the peer closed a connection for being idle.
fn is_idle_close(reason: &ConnectionError) -> bool {
    matches!(reason, ConnectionError::ApplicationClosed(close) if close.error_code == Close::Idle.code())
}

fn relay_token(connection: &Connection) -> Option<Token> {
    let mut token = Token::default();
    connection.export_keying_material(&mut token, RELAY_LABEL, b"").ok()?;
    Some(token)
}
