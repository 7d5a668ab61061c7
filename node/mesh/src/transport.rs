//! Carries messages and blobs between the nodes of a cluster, over libp2p with mutual TLS.
//!
//! Peers without a certificate from the cluster are rejected during the TLS handshake. Joining nodes connect to the
//! same port and are passed to admission. Delivery is best effort, because the core repairs any loss. The transport
//! does not decide membership: it reports connection events, which the core treats as evidence.

#![expect(unreachable_code, reason = "libp2p derives a handler for the events of `connection_limits`, which has none")]

pub mod blobs;
mod counted;
pub mod duplicates;
mod event_loop;
mod failure;
pub mod guard;
mod handshake;
pub mod hello;
mod limit_log;
mod message;
pub mod nat;
mod peer_state;
mod removed_peers;
mod serve;
mod streams;
mod throttle;

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use libp2p::core::transport::timeout::TransportTimeout;
use libp2p::swarm::NetworkBehaviour;
use libp2p::{Stream, StreamProtocol, Swarm, Transport as _, connection_limits, tcp};
use parking_lot::Mutex;
use shoal_cluster::id::NodeId;
use shoal_sys::supervisor;
use tokio::sync::{mpsc, oneshot};

use crate::identity::admission::Joiner;
use crate::identity::pending_connections::ALL_MAX;
use crate::identity::{Identity, IdentityError};
use crate::transport::duplicates::DuplicateNodes;
use counted::Counters;
pub use counted::Traffic;
use event_loop::{CONNECTION_IDLE, EventLoop, TransportCommand};
use guard::{Incompatible, KnownFormats};
use handshake::{Handshake, HandshakeError, multiaddress};
use message::SendQueue;
use nat::{Alternatives, PublicAddress};
use removed_peers::RemovedPeers;
pub use serve::serve_streams;

/// Maximum size of a message.
pub const PAYLOAD_BYTES_MAX: usize = 1 << 20;
/// Capacity of the event queue to the driver. When it is full, the transport stops reading from peers.
const EVENTS_WAITING_MAX: usize = 1024;
/// Timeout for an outgoing connection, including TLS and the hello.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// libp2p's limit on incoming handshakes. It is higher than [`ALL_MAX`], so that the oldest pending connection is
/// evicted before libp2p rejects the newest.
const PENDING_INCOMING_MAX: u32 = 2 * ALL_MAX as u32;
/// Maximum number of established connections, incoming and outgoing.
const ESTABLISHED_MAX: u32 = 4096;

/// The reason why the transport cannot start.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    #[error("{address} is in use; stop the program that listens there, or choose another address with --listen")]
    InUse { address: SocketAddr },
    #[error("cannot listen on {address}: {source}; choose another address with --listen")]
    Listen { address: SocketAddr, source: io::Error },
    /// The TLS configuration cannot be built.
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

/// An event for the driver. `Connected` precedes a connection's messages. Messages that were already read can still
/// arrive after `Lost` or `Closed`.
#[derive(Debug, PartialEq, Eq)]
pub enum TransportEvent {
    /// A member has completed TLS and the hello exchange. The address is the best guess of where it listens.
    Connected(NodeId, SocketAddr),
    /// The last connection to a member broke and could not be opened again, which suggests that the member has failed.
    /// This follows [`TransportEvent::Closed`].
    Lost(NodeId),
    /// The last connection to a member has ended. This alone does not indicate a failure.
    Closed(NodeId),
    Message {
        /// The sender, as authenticated by TLS.
        from: NodeId,
        /// At most [`PAYLOAD_BYTES_MAX`] bytes. The contents have not been validated.
        bytes: Vec<u8>,
    },
    /// Dialling a member failed. Its queued messages were dropped.
    DialFailed {
        to: NodeId,
        /// `true` if the host refused the connection or another node answered, which means that the process is gone.
        /// `false` after a timeout or a failed handshake.
        refused: bool,
    },
    /// Dialling an address that was passed to [`Transport::dial`] failed.
    SeedFailed { address: SocketAddr, reason: String },
    /// One side rejected the other in the handshake. Reported at most once a minute for each address.
    Refused { address: SocketAddr, reason: String },
}

/// A handle to the transport. It is cheap to clone and never blocks. Dropping the last handle closes all connections.
#[derive(Clone)]
pub struct Transport {
    commands: mpsc::UnboundedSender<TransportCommand>,
    shared: Arc<Shared>,
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transport").field("listen", &self.shared.listen).finish_non_exhaustive()
    }
}

/// The channel that receives incoming streams of one protocol, once a server is registered.
type StreamAcceptor = Option<mpsc::Sender<(NodeId, Stream)>>;

/// State that is shared by the transport's handles and tasks.
struct Shared {
    listen: SocketAddr,
    node: NodeId,
    queues: Mutex<BTreeMap<NodeId, Arc<SendQueue>>>,
    peers: Mutex<BTreeMap<NodeId, SocketAddr>>,
    /// The peers that have a connection outside the tunnel.
    direct_peers: Mutex<BTreeMap<NodeId, SocketAddr>>,
    blobs: Mutex<StreamAcceptor>,
    tasks: Mutex<StreamAcceptor>,
    counters: Arc<Counters>,
    limit_log: limit_log::LimitLog,
    removed_peers: Arc<RemovedPeers>,
    duplicates: Arc<DuplicateNodes>,
    handshake: Arc<Handshake>,
}

impl Shared {
    /// Returns a peer's send queue, creating it on first use.
    fn queue(&self, node: NodeId) -> Arc<SendQueue> {
        self.queues.lock().entry(node).or_insert_with(|| Arc::new(SendQueue::new())).clone()
    }
}

/// The behaviours of the libp2p swarm.
#[derive(NetworkBehaviour)]
#[behaviour(prelude = "libp2p::swarm::derive_prelude")]
struct Behaviour {
    streams: streams::Streams,
    limits: connection_limits::Behaviour,
}

/// Keeps a TCP error in the source chain of libp2p's boxed errors, so that it can be downcast.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct TcpFailure(#[source] io::Error);

/// Keeps a handshake error in the source chain of libp2p's boxed errors, so that it can be downcast.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct HandshakeFailure(#[source] HandshakeError);

impl Transport {
    /// Starts the transport and listens on `listen`. Port 0 selects a free port. Must be called inside a tokio
    /// runtime.
    ///
    /// Connections from joining nodes are sent to `admissions`; see [`crate::identity::admission::serve`].
    pub fn start(
        identity: &Identity,
        listen: SocketAddr,
        admissions: mpsc::Sender<Joiner>,
        duplicates: Arc<DuplicateNodes>,
    ) -> Result<(Self, mpsc::Receiver<TransportEvent>), TransportError> {
        let listen = find_port(listen)?;
        let (events, receiver) = mpsc::channel(EVENTS_WAITING_MAX);
        let counters = Arc::new(Counters::default());
        let removed_peers = Arc::new(RemovedPeers::default());
        let handshake = Arc::new(Handshake::new(
            identity,
            listen.port(),
            admissions,
            events.clone(),
            counters.clone(),
            removed_peers.clone(),
            duplicates.clone(),
        )?);

        let mut swarm = new_swarm(identity, handshake.clone());
        swarm
            .listen_on(multiaddress(listen))
            .map_err(|error| TransportError::Listen { address: listen, source: io::Error::other(error) })?;
        if listen.ip() == Ipv6Addr::UNSPECIFIED {
            listen_too(&mut swarm, (Ipv4Addr::UNSPECIFIED, listen.port()).into());
        }

        let shared = Arc::new(Shared {
            listen,
            node: identity.node_id(),
            queues: Mutex::default(),
            peers: Mutex::default(),
            direct_peers: Mutex::default(),
            blobs: Mutex::default(),
            tasks: Mutex::default(),
            counters,
            limit_log: limit_log::LimitLog::default(),
            removed_peers,
            duplicates,
            handshake: handshake.clone(),
        });

        let (commands, requests) = mpsc::unbounded_channel();
        supervisor::spawn("transport", EventLoop::new(swarm, handshake, shared.clone(), events, requests).run());
        Ok((Self { commands, shared }, receiver))
    }

    pub fn listen_address(&self) -> SocketAddr {
        self.shared.listen
    }

    /// Listens on an additional address. Logs a warning if that address is not available.
    pub fn listen(&self, address: SocketAddr) {
        if address.port() != self.shared.listen.port() {
            self.command(TransportCommand::Listen(address));
        }
    }

    /// Sends a message, connecting first if necessary.
    ///
    /// The message is dropped and counted if it exceeds [`PAYLOAD_BYTES_MAX`] or the peer is unreachable. If the
    /// peer's queue is full, the oldest messages are dropped.
    pub fn send(&self, to: NodeId, bytes: Vec<u8>) {
        if to == self.shared.node || bytes.len() > PAYLOAD_BYTES_MAX {
            debug_assert!(bytes.len() <= PAYLOAD_BYTES_MAX, "the core never produces oversized messages");
            Counters::add(&self.shared.counters.dropped_messages, 1);
            return;
        }

        let queue = self.shared.queue(to);
        Counters::add(&self.shared.counters.dropped_messages, queue.push(bytes));
        if !queue.connected.load(Ordering::Acquire) && !queue.connect_requested.swap(true, Ordering::AcqRel) {
            self.command(TransportCommand::Connect(to));
        }
    }

    /// Replaces the addresses at which members are dialled. Other peers are forgotten once they are disconnected.
    pub fn set_addresses(&self, addresses: BTreeMap<NodeId, Vec<SocketAddr>>) {
        self.command(TransportCommand::SetAddresses(addresses));
    }

    /// Sets this node's overlay address. Call this before the overlay has it, so that every connection through the
    /// tunnel is recognised.
    pub fn set_overlay_ip(&self, ip: Option<IpAddr>) {
        *self.shared.handshake.overlay_ip.lock() = ip;
    }

    /// Replaces the other ways to dial members. Call this regularly, because it also repeats the dials that move
    /// connections into or out of the tunnel.
    pub fn set_alternatives(&self, alternatives: BTreeMap<NodeId, Alternatives>) {
        self.command(TransportCommand::SetAlternatives(alternatives));
    }

    /// Listens on this node's overlay address too.
    pub fn listen_in_overlay(&self, address: SocketAddr) {
        self.command(TransportCommand::Listen(address));
    }

    /// Returns the translated addresses at which peers see this node.
    pub fn public_addresses(&self) -> BTreeMap<NodeId, PublicAddress> {
        self.shared.handshake.public.all()
    }

    /// Returns the peers that have a connection outside the tunnel, and their listen addresses.
    pub fn direct_peers(&self) -> BTreeMap<NodeId, SocketAddr> {
        self.shared.direct_peers.lock().clone()
    }

    /// Connects to whichever member listens at `address`. This is used for seeds, whose node id is unknown.
    pub fn dial(&self, address: SocketAddr) {
        self.command(TransportCommand::Dial(address));
    }

    /// Replaces the set of removed nodes, given with their names. Their connections close within a second. New
    /// connections last only long enough for the core to notify the node of its removal.
    pub fn set_removed(&self, names: BTreeMap<NodeId, String>) {
        for node in self.shared.removed_peers.set_removed(names) {
            removed_peers::dismiss(node, self.commands.clone());
        }
    }

    /// Replaces the formats that decide whether a member with an earlier release may connect. Such members wait for
    /// the first call.
    ///
    /// Disconnects and returns the members that may no longer connect.
    pub fn set_formats(&self, formats: KnownFormats) -> Vec<(NodeId, Incompatible)> {
        let rejected = self.shared.handshake.guard.set(formats);
        for (node, _) in &rejected {
            self.close(*node);
        }
        rejected
    }

    /// Replaces the advertised addresses of all members, including this node. They are used to detect duplicates.
    pub fn set_listed(&self, listed: BTreeMap<NodeId, SocketAddr>) {
        self.shared.duplicates.set_listed(listed);
    }

    /// Returns `true` if an older process with this node's identity is running at `address`.
    pub async fn runs_elsewhere(&self, address: SocketAddr) -> bool {
        self.shared.handshake.runs_elsewhere(Some(address)).await
    }

    /// Reconnects to all peers after the host's address has changed.
    pub fn moved(&self) {
        self.shared.duplicates.leave(&self.shared.node);
        for node in self.peers().into_keys() {
            self.command(TransportCommand::Close(node));
            self.command(TransportCommand::Connect(node));
        }
    }

    /// Closes all connections and stops listening.
    pub fn end(&self) {
        self.command(TransportCommand::End);
    }

    /// Closes all connections to a member. The member may reconnect.
    pub fn close(&self, node: NodeId) {
        self.command(TransportCommand::Close(node));
    }

    /// Returns the connected peers and their listen addresses.
    pub fn peers(&self) -> BTreeMap<NodeId, SocketAddr> {
        self.shared.peers.lock().clone()
    }

    /// Returns the peers that were throttled during the last minute.
    pub fn throttled(&self) -> Vec<NodeId> {
        let queues = self.shared.queues.lock();
        let now = std::time::Instant::now();
        queues.iter().filter(|(_, queue)| queue.throttle.lock().is_held(now)).map(|(node, _)| *node).collect()
    }

    /// Returns the traffic totals since the transport started.
    pub fn traffic(&self) -> Traffic {
        self.shared.counters.read()
    }

    /// Opens a stream for one blob, connecting first if necessary.
    pub(crate) async fn open_blob_stream(&self, to: NodeId) -> io::Result<Stream> {
        self.open_stream(to, streams::BLOBS).await
    }

    /// Opens a stream for one request about a task, connecting first if necessary.
    pub async fn open_task_stream(&self, to: NodeId) -> io::Result<Stream> {
        self.open_stream(to, streams::TASKS).await
    }

    async fn open_stream(&self, to: NodeId, protocol: StreamProtocol) -> io::Result<Stream> {
        let (reply, opened) = oneshot::channel();
        self.command(TransportCommand::Open { to, protocol, dial: true, reply });
        opened.await.unwrap_or_else(|_| Err(io::ErrorKind::NotConnected.into()))
    }

    /// Returns a queue of incoming blob streams. Streams beyond `waiting_max` are closed.
    pub(crate) fn accept_blob_streams(&self, waiting_max: usize) -> mpsc::Receiver<(NodeId, Stream)> {
        accept(&self.shared.blobs, waiting_max)
    }

    /// Returns a queue of incoming task streams. Streams beyond `waiting_max` are closed.
    pub fn accept_task_streams(&self, waiting_max: usize) -> mpsc::Receiver<(NodeId, Stream)> {
        accept(&self.shared.tasks, waiting_max)
    }

    fn command(&self, command: TransportCommand) {
        // This fails only if the event loop has stopped.
        let _ = self.commands.send(command);
    }
}

fn accept(acceptor: &Mutex<StreamAcceptor>, waiting_max: usize) -> mpsc::Receiver<(NodeId, Stream)> {
    let (sender, receiver) = mpsc::channel(waiting_max);
    *acceptor.lock() = Some(sender);
    receiver
}

/// Checks that `address` is free and resolves port 0. libp2p enables port reuse, so it would not notice a conflict.
fn find_port(address: SocketAddr) -> Result<SocketAddr, TransportError> {
    match TcpListener::bind(address).and_then(|listener| listener.local_addr()) {
        Ok(address) => Ok(address),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Err(TransportError::InUse { address }),
        Err(source) => Err(TransportError::Listen { address, source }),
    }
}

fn listen_too(swarm: &mut Swarm<Behaviour>, address: SocketAddr) {
    if !find_port(address).is_ok_and(|address| swarm.listen_on(multiaddress(address)).is_ok()) {
        tracing::warn!(%address, "cannot listen on this additional address; nodes can still join at the address that `shoal join-token` prints");
    }
}

/// Builds the libp2p swarm from the TCP transport, the handshake and the behaviours.
fn new_swarm(identity: &Identity, handshake: Arc<Handshake>) -> Swarm<Behaviour> {
    let tcp = tcp::tokio::Transport::new(tcp::Config::new().nodelay(true)).map_err(TcpFailure);
    let upgraded = tcp.and_then(move |socket, point| {
        let upgrading = handshake.upgrade(socket, point);
        Box::pin(async move { upgrading.await.map_err(HandshakeFailure) })
    });
    let boxed = TransportTimeout::with_outgoing_timeout(upgraded, DIAL_TIMEOUT)
        .map(|(peer, connection), _| (peer, libp2p::core::muxing::StreamMuxerBox::new(connection)))
        .boxed();

    let limits = connection_limits::ConnectionLimits::default()
        .with_max_pending_incoming(Some(PENDING_INCOMING_MAX))
        .with_max_established(Some(ESTABLISHED_MAX));
    let config = libp2p::swarm::Config::with_tokio_executor().with_idle_connection_timeout(CONNECTION_IDLE);
    let peer = identity.key().libp2p().public().to_peer_id();
    Swarm::new(boxed, Behaviour::new(connection_limits::Behaviour::new(limits)), peer, config)
}

pub mod testing;
#[cfg(test)]
mod tests;

/// Returns the span for everything that concerns one peer.
fn peer_span(node: NodeId) -> tracing::Span {
    tracing::debug_span!(parent: None, "peer", %node)
}
