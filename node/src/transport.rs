//! The transport: messages and blobs between the nodes of one shoal, over libp2p and mutual TLS.
//!
//! Input: this node's identity, where to listen, the members' addresses, messages to send. Output: messages, and who
//! came and went. Strangers are refused inside TLS; joiners are handed to admission, on the same port. Delivery is
//! best effort: the core repairs what is lost. Membership is not decided here: a connection is only evidence.

pub(crate) mod blobs;
mod bounds;
mod counted;
pub(crate) mod duplicates;
mod event_loop;
mod failure;
mod handshake;
pub mod hello;
mod message;
mod peer_state;
mod removed_peers;
mod serve;
mod streams;
mod throttle;

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use libp2p::core::transport::timeout::TransportTimeout;
use libp2p::swarm::NetworkBehaviour;
use libp2p::{Stream, StreamProtocol, Swarm, Transport as _, connection_limits, tcp};
use parking_lot::Mutex;
use shoal_cluster::id::NodeId;
use tokio::sync::{mpsc, oneshot};

use crate::identity::admission::Joiner;
use crate::identity::pending_connections::ALL_MAX;
use crate::identity::{Identity, IdentityError};
use crate::transport::duplicates::DuplicateNodes;
use counted::Counters;
pub use counted::Traffic;
use event_loop::{CONNECTION_IDLE, EventLoop, TransportCommand};
use handshake::{Handshake, HandshakeError, multiaddress};
use message::SendQueue;
use removed_peers::RemovedPeers;
pub(crate) use serve::serve_streams;

/// Longest message, in bytes.
pub const PAYLOAD_BYTES_MAX: usize = 1 << 20;
/// Events that wait for the driver before peers are slowed down.
const EVENTS_WAITING_MAX: usize = 1024;
/// Time for a TCP connection to come up, TLS and hello included.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Incoming connections in their handshake, from all addresses. More than there are places, so that the oldest make
/// way before the newest is refused.
const PENDING_INCOMING_MAX: u32 = 2 * ALL_MAX as u32;
/// Connections at a time, in both directions.
const ESTABLISHED_MAX: u32 = 4096;

/// Why the transport cannot start.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    /// Somebody else listens there.
    #[error("{address} is in use; stop what listens there, or choose another address with --listen")]
    InUse {
        /// The address.
        address: SocketAddr,
    },
    /// The system does not let us listen there.
    #[error("cannot listen on {address}: {source}; choose another address with --listen")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// What the system said.
        source: io::Error,
    },
    /// TLS cannot be set up.
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

/// An event for the driver. `Connected` comes before the messages of a connection; messages that were
/// read already may come after `Lost` or `Closed`.
#[derive(Debug, PartialEq, Eq)]
pub enum TransportEvent {
    /// A member is connected: TLS and hellos went both ways. With the address where it listens, as far as is known.
    Connected(NodeId, SocketAddr),
    /// The last connection to a member broke: evidence that it may be gone. It is dialled again at once if its
    /// address is known, and [`TransportEvent::DialFailed`] tells more.
    Lost(NodeId),
    /// The last connection to a member was closed because it was idle, or on command. No evidence of its health.
    Closed(NodeId),
    /// A message.
    Message {
        /// The node whose certificate the connection has.
        from: NodeId,
        /// At most [`PAYLOAD_BYTES_MAX`] bytes, of whatever content.
        bytes: Vec<u8>,
    },
    /// A member could not be dialled. The messages that waited for it are dropped.
    DialFailed {
        /// The member.
        to: NodeId,
        /// Its machine answered that nothing listens there (or another node does): the process is gone. Otherwise
        /// silence or a broken handshake.
        refused: bool,
    },
    /// An address given to [`Transport::dial`] could not be dialled.
    SeedFailed {
        /// The address.
        address: SocketAddr,
        /// Why, in words.
        reason: String,
    },
    /// Somebody without a certificate of this shoal was refused, or refused us. At most one a minute per address.
    Refused {
        /// Where the other is.
        address: SocketAddr,
        /// Why, in words.
        reason: String,
    },
}

/// A handle to the transport. Cheap to clone; when the last one is gone, all connections close. No method blocks.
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

/// Receives the streams of one protocol that peers open.
type StreamAcceptor = Option<mpsc::Sender<(NodeId, Stream)>>;

/// State that the handles and the tasks of the transport share.
struct Shared {
    listen: SocketAddr,
    node: NodeId,
    queues: Mutex<BTreeMap<NodeId, Arc<SendQueue>>>,
    peers: Mutex<BTreeMap<NodeId, SocketAddr>>,
    blobs: Mutex<StreamAcceptor>,
    tasks: Mutex<StreamAcceptor>,
    counters: Arc<Counters>,
    bounds: bounds::Bounds,
    removed_peers: Arc<RemovedPeers>,
    copies: Arc<DuplicateNodes>,
    handshake: Arc<Handshake>,
}

impl Shared {
    /// Returns the send queue of a peer, made on first use.
    fn queue(&self, node: NodeId) -> Arc<SendQueue> {
        self.queues.lock().entry(node).or_insert_with(|| Arc::new(SendQueue::new())).clone()
    }
}

/// The behaviours of our swarm.
#[derive(NetworkBehaviour)]
#[behaviour(prelude = "libp2p::swarm::derive_prelude")]
struct Behaviour {
    streams: streams::Streams,
    limits: connection_limits::Behaviour,
}

/// Makes the kind of a TCP failure downcastable behind libp2p's boxed errors.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct TcpFailure(#[source] io::Error);

/// Makes the reason of a failed handshake downcastable behind libp2p's boxed errors.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct HandshakeFailure(#[source] HandshakeError);

impl Transport {
    /// Starts to listen on `listen` (port 0 takes a free one). Joiners go to `admissions`, see
    /// [`crate::identity::admission::serve`]. Must be called inside a tokio runtime.
    pub fn start(
        identity: &Identity,
        listen: SocketAddr,
        admissions: mpsc::Sender<Joiner>,
        copies: Arc<DuplicateNodes>,
    ) -> Result<(Self, mpsc::Receiver<TransportEvent>), TransportError> {
        let listen = find_port(listen)?;
        let (events, receiver) = mpsc::channel(EVENTS_WAITING_MAX);
        let (counters, removed_peers) = (Arc::new(Counters::default()), Arc::new(RemovedPeers::default()));
        let shared_parts = (counters.clone(), removed_peers.clone(), copies.clone());
        let handshake = Arc::new(Handshake::new(identity, listen.port(), admissions, events.clone(), shared_parts)?);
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
            blobs: Mutex::default(),
            tasks: Mutex::default(),
            counters,
            bounds: bounds::Bounds::default(),
            removed_peers,
            copies,
            handshake: handshake.clone(),
        });
        let (commands, requests) = mpsc::unbounded_channel();
        tokio::spawn(EventLoop::new(swarm, handshake, shared.clone(), events, requests).run());
        Ok((Self { commands, shared }, receiver))
    }

    /// Returns where this node listens.
    pub fn listen_address(&self) -> SocketAddr {
        self.shared.listen
    }

    /// Listens at a further address, if it is free.
    pub fn listen(&self, address: SocketAddr) {
        if address.port() != self.shared.listen.port() {
            // Fails only if the transport has ended.
            let _ = self.commands.send(TransportCommand::Listen(address));
        }
    }

    /// Sends a message, connecting first where necessary. Dropped and counted if it is longer than
    /// [`PAYLOAD_BYTES_MAX`], if the peer cannot be reached, or, oldest first, if too much waits for it.
    pub fn send(&self, to: NodeId, bytes: Vec<u8>) {
        if to == self.shared.node || bytes.len() > PAYLOAD_BYTES_MAX {
            debug_assert!(bytes.len() <= PAYLOAD_BYTES_MAX, "the core makes messages that fit");
            Counters::add(&self.shared.counters.dropped_messages, 1);
            return;
        }
        let queue = self.shared.queue(to);
        Counters::add(&self.shared.counters.dropped_messages, queue.push(bytes));
        if !queue.connected.load(Ordering::Acquire) && !queue.connect_requested.swap(true, Ordering::AcqRel) {
            self.command(TransportCommand::Connect(to));
        }
    }

    /// Sets where all members listen, complete. Other peers are forgotten once they are not connected.
    pub fn set_addresses(&self, addresses: BTreeMap<NodeId, Vec<SocketAddr>>) {
        self.command(TransportCommand::SetAddresses(addresses));
    }

    /// Connects to the member that listens at an address: for seeds whose id is not known.
    pub fn dial(&self, address: SocketAddr) {
        self.command(TransportCommand::Dial(address));
    }

    /// Sets which nodes are out of the shoal, complete, with their names. Their connections close within a second, and
    /// new ones carry nothing but what the core has to tell them.
    pub fn set_removed(&self, names: BTreeMap<NodeId, String>) {
        for node in self.shared.removed_peers.set_removed(names) {
            removed_peers::dismiss(node, self.commands.clone());
        }
    }

    /// Sets where all members listen, this node included.
    pub fn set_listed(&self, listed: BTreeMap<NodeId, SocketAddr>) {
        self.shared.copies.set_listed(listed);
    }

    /// Returns `true` if this node's identity runs at this address since before this process began.
    pub async fn runs_elsewhere(&self, address: SocketAddr) -> bool {
        self.shared.handshake.runs_elsewhere(Some(address)).await
    }

    /// Makes all connections anew: they are from an address that this host has no more.
    pub fn moved(&self) {
        self.shared.copies.leave(&self.shared.node);
        for node in self.peers().into_keys() {
            self.command(TransportCommand::Close(node));
            self.command(TransportCommand::Connect(node));
        }
    }

    /// Closes all connections, and takes no others.
    pub fn end(&self) {
        self.command(TransportCommand::End);
    }

    /// Closes all connections to a member. It may come back.
    pub fn close(&self, node: NodeId) {
        self.command(TransportCommand::Close(node));
    }

    /// Returns who is connected, and where they listen.
    pub fn peers(&self) -> BTreeMap<NodeId, SocketAddr> {
        self.shared.peers.lock().clone()
    }

    /// Returns who was read slowly in the last minute.
    pub fn throttled(&self) -> Vec<NodeId> {
        let (queues, now) = (self.shared.queues.lock(), std::time::Instant::now());
        queues.iter().filter(|(_, queue)| queue.throttle.lock().is_held(now)).map(|(node, _)| *node).collect()
    }

    /// Returns what has been carried since the start.
    pub fn traffic(&self) -> Traffic {
        self.shared.counters.read()
    }

    /// Opens a stream for one blob, connecting first where necessary.
    pub(crate) async fn open_blob_stream(&self, to: NodeId) -> io::Result<Stream> {
        self.open_stream(to, streams::BLOBS).await
    }

    /// Opens a stream for one request about a task, connecting first where necessary.
    pub(crate) async fn open_task_stream(&self, to: NodeId) -> io::Result<Stream> {
        self.open_stream(to, streams::TASKS).await
    }

    async fn open_stream(&self, to: NodeId, protocol: StreamProtocol) -> io::Result<Stream> {
        let (reply, opened) = oneshot::channel();
        self.command(TransportCommand::Open { to, protocol, dial: true, reply });
        opened.await.unwrap_or_else(|_| Err(io::ErrorKind::NotConnected.into()))
    }

    /// Returns the streams for blobs that peers open from now on; `waiting_max` may wait, more are closed.
    pub(crate) fn accept_blob_streams(&self, waiting_max: usize) -> mpsc::Receiver<(NodeId, Stream)> {
        accept(&self.shared.blobs, waiting_max)
    }

    /// Returns the streams about tasks that peers open from now on; `waiting_max` may wait, more are closed.
    pub(crate) fn accept_task_streams(&self, waiting_max: usize) -> mpsc::Receiver<(NodeId, Stream)> {
        accept(&self.shared.tasks, waiting_max)
    }

    fn command(&self, command: TransportCommand) {
        // Fails only if the event loop is gone, which happens when the runtime ends.
        let _ = self.commands.send(command);
    }
}

fn accept(acceptor: &Mutex<StreamAcceptor>, waiting_max: usize) -> mpsc::Receiver<(NodeId, Stream)> {
    let (sender, receiver) = mpsc::channel(waiting_max);
    *acceptor.lock() = Some(sender);
    receiver
}

/// Finds out whether the address is free, because libp2p shares ports and would not notice. Chooses a port for port 0.
fn find_port(address: SocketAddr) -> Result<SocketAddr, TransportError> {
    match TcpListener::bind(address).and_then(|listener| listener.local_addr()) {
        Ok(address) => Ok(address),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Err(TransportError::InUse { address }),
        Err(source) => Err(TransportError::Listen { address, source }),
    }
}

fn listen_too(swarm: &mut Swarm<Behaviour>, address: SocketAddr) {
    if !find_port(address).is_ok_and(|address| swarm.listen_on(multiaddress(address)).is_ok()) {
        tracing::warn!(%address, "cannot listen there: nodes join at the address that `shoal join-token` prints");
    }
}

/// Builds a swarm from TCP, handshake and behaviours.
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

#[cfg(test)]
pub(crate) mod tests;
