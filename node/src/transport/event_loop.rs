//! The task that owns the libp2p swarm and tracks the connections to each peer.
//!
//! It handles commands from [`super::Transport`] handles and writer tasks, opens streams on request, and turns swarm
//! events into [`TransportEvent`]s. Messages do not pass through this task.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::StreamExt;
use libp2p::core::ConnectedPoint;
use libp2p::swarm::dial_opts::{DialOpts, PeerCondition};
use libp2p::swarm::{ConnectionError, ConnectionId, DialError, SwarmEvent};
use libp2p::{PeerId, StreamProtocol, Swarm};
use shoal_cluster::id::NodeId;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tracing::{debug, error, info};

use super::counted::Counters;
use super::failure::{is_refusal, reason_of};
use super::handshake::{Handshake, multiaddress};
use super::message::{SendQueue, read_messages, write_messages};
use super::peer_state::PeerState;
use super::removed_peers;
use super::streams::{BLOBS, InboundStream, MESSAGES, OpenReply, Streams, TASKS};
use super::{Behaviour, BehaviourEvent, Shared, TransportEvent};
use crate::identity::{node_id_of_peer, peer_id_of};

/// A connection without streams is closed after this time.
pub(super) const CONNECTION_IDLE: Duration = Duration::from_secs(120);
/// A connection that ends within this time of its last use is reported as lost. Otherwise it is treated as idle.
const IN_USE: Duration = Duration::from_secs(90);
/// Maximum number of incoming message streams from all peers.
const READERS_MAX: usize = 4096;
/// Maximum number of addresses that are dialled for one peer.
const ADDRESSES_MAX: usize = 8;

const _: () = assert!(IN_USE.as_secs() < CONNECTION_IDLE.as_secs());

/// A command for the event loop.
pub(super) enum TransportCommand {
    /// Replace the addresses of all members.
    SetAddresses(BTreeMap<NodeId, Vec<SocketAddr>>),
    /// Dial an address, whichever node listens there.
    Dial(SocketAddr),
    /// Listen on an additional address.
    Listen(SocketAddr),
    /// Close all connections to a peer.
    Close(NodeId),
    /// Connect to a peer because messages are queued for it.
    Connect(NodeId),
    /// Close all connections and stop the event loop.
    End,
    /// Open a stream. If `dial` is set, connect first if necessary.
    Open { to: NodeId, protocol: StreamProtocol, dial: bool, reply: OpenReply },
    /// A write to this peer timed out.
    WriteTimedOut(NodeId),
}

/// The event loop's state.
pub(super) struct EventLoop {
    pub(super) swarm: Swarm<Behaviour>,
    pub(super) handshake: Arc<Handshake>,
    pub(super) shared: Arc<Shared>,
    pub(super) events: mpsc::Sender<TransportEvent>,
    pub(super) commands: mpsc::UnboundedReceiver<TransportCommand>,
    /// Commands from the loop's own tasks. The separate channel lets `commands` close when the last handle is dropped.
    internal_sender: mpsc::UnboundedSender<TransportCommand>,
    internal_commands: mpsc::UnboundedReceiver<TransportCommand>,
    peers: BTreeMap<NodeId, PeerState>,
    addresses: BTreeMap<NodeId, Vec<SocketAddr>>,
    seeds: HashMap<ConnectionId, SocketAddr>,
    readers: Arc<Semaphore>,
    tasks: JoinSet<()>,
}

impl EventLoop {
    pub(super) fn new(
        swarm: Swarm<Behaviour>,
        handshake: Arc<Handshake>,
        shared: Arc<Shared>,
        events: mpsc::Sender<TransportEvent>,
        commands: mpsc::UnboundedReceiver<TransportCommand>,
    ) -> Self {
        let (internal_sender, internal_commands) = mpsc::unbounded_channel();
        Self {
            swarm,
            handshake,
            shared,
            events,
            commands,
            internal_sender,
            internal_commands,
            peers: BTreeMap::new(),
            addresses: BTreeMap::new(),
            seeds: HashMap::new(),
            readers: Arc::new(Semaphore::new(READERS_MAX)),
            tasks: JoinSet::new(),
        }
    }

    /// Runs until all transport handles are dropped or one sends `End`. Returning closes all connections.
    pub(super) async fn run(mut self) {
        loop {
            while self.tasks.try_join_next().is_some() {}
            tokio::select! {
                biased;
                command = self.commands.recv() => match command {
                    Some(TransportCommand::End) | None => return,
                    Some(command) => self.handle_command(command).await,
                },
                Some(command) = self.internal_commands.recv() => self.handle_command(command).await,
                event = self.swarm.select_next_some() => self.handle_event(event).await,
            }
        }
    }

    async fn handle_command(&mut self, command: TransportCommand) {
        match command {
            TransportCommand::SetAddresses(addresses) => self.set_addresses(addresses).await,
            TransportCommand::Dial(address) => self.dial_seed(address),
            TransportCommand::Listen(address) => super::listen_too(&mut self.swarm, address),
            TransportCommand::Close(node) => self.close(node, true).await,
            TransportCommand::WriteTimedOut(node) => self.close(node, false).await,
            TransportCommand::Connect(node) => self.connect(node).await,
            TransportCommand::End => {}
            TransportCommand::Open { to, protocol, dial, reply } => self.open(to, protocol, dial, reply).await,
        }
    }

    async fn set_addresses(&mut self, addresses: BTreeMap<NodeId, Vec<SocketAddr>>) {
        for (node, before) in std::mem::replace(&mut self.addresses, addresses) {
            if self.addresses.get(&node).is_some_and(|now| before.iter().all(|old| !now.contains(old))) {
                self.abandon(node, &before).await;
            }
        }

        let now = Instant::now();

        self.peers.retain(|node, state| {
            let keep = self.addresses.contains_key(node) || !state.is_idle(now);
            if !keep {
                self.shared.queues.lock().remove(node);
            }
            keep
        });
    }

    /// Closes connections to addresses that a peer no longer has, because they would take minutes to time out.
    async fn abandon(&mut self, node: NodeId, left: &[SocketAddr]) {
        let Some(state) = self.peers.get_mut(&node) else { return };
        if state.connections.iter().all(|(_, address)| left.contains(address)) {
            return self.close(node, true).await;
        }

        let dead: Vec<_> = state.connections.extract_if(.., |(_, address)| left.contains(address)).collect();
        for (connection, _) in dead {
            self.swarm.close_connection(connection);
            self.start_writer(node);
        }
    }

    /// Starts the task that writes a peer's messages to its newest connection, replacing any previous writer.
    fn start_writer(&mut self, node: NodeId) {
        let Some(state) = self.peers.get_mut(&node) else { return };
        let writing =
            write_messages(node, state.queue.clone(), self.internal_sender.clone(), self.shared.counters.clone());
        if let Some(previous) = state.writer.replace(self.tasks.spawn(writing)) {
            previous.abort();
        }
    }

    fn dial_seed(&mut self, address: SocketAddr) {
        let options = DialOpts::unknown_peer_id().address(multiaddress(address)).allocate_new_port().build();
        let connection = options.connection_id();
        match self.swarm.dial(options) {
            Ok(()) => {
                self.seeds.insert(connection, address);
            }
            Err(error) => debug!(%address, %error, "cannot dial a seed"),
        }
    }

    /// Closes all connections to a peer. Reports this immediately, because the peer may reconnect before they end.
    async fn close(&mut self, node: NodeId, planned: bool) {
        let Some(state) = self.peers.get_mut(&node).filter(|state| !state.connections.is_empty()) else { return };
        for (connection, _) in std::mem::take(&mut state.connections) {
            self.swarm.close_connection(connection);
        }
        self.handle_disconnected(node, planned).await;
    }

    async fn connect(&mut self, node: NodeId) {
        let state = self.peers.entry(node).or_insert_with(|| PeerState::new(self.shared.queue(node)));
        if !state.connections.is_empty() || state.dialling {
            return;
        }

        if state.may_dial(Instant::now()) {
            self.dial(node).await;
        } else {
            state.queue.connect_requested.store(false, Ordering::Release);
            Counters::add(&self.shared.counters.dropped_messages, state.queue.clear());
        }
    }

    async fn dial(&mut self, node: NodeId) {
        let mut addresses = self.addresses.get(&node).cloned().unwrap_or_default();
        addresses.truncate(ADDRESSES_MAX);
        let options = DialOpts::peer_id(peer_id_of(&node))
            .condition(PeerCondition::NotDialing)
            .addresses(addresses.into_iter().map(multiaddress).collect())
            .allocate_new_port()
            .build();

        if let Some(state) = self.peers.get_mut(&node) {
            state.dialling = true;
        }
        if let Err(error) = self.swarm.dial(options) {
            // The swarm emits no event for a dial that fails immediately, for example because there is no address.
            self.handle_unreachable(node, &error).await;
        }
    }

    async fn open(&mut self, to: NodeId, protocol: StreamProtocol, dial: bool, reply: OpenReply) {
        let state = self.peers.entry(to).or_insert_with(|| PeerState::new(self.shared.queue(to)));
        if let Some((connection, _)) = state.connections.last() {
            self.swarm.behaviour_mut().streams.open(peer_id_of(&to), *connection, protocol, reply);
        } else if dial && (state.dialling || state.may_dial(Instant::now())) {
            state.wait(protocol, reply);
            if !state.dialling {
                self.dial(to).await;
            }
        } else {
            let _ = reply.send(Err(io::ErrorKind::NotConnected.into()));
        }
    }

    async fn handle_event(&mut self, event: SwarmEvent<BehaviourEvent>) {
        match event {
            SwarmEvent::Behaviour(BehaviourEvent::Streams(arrived)) => self.take_stream(arrived),
            SwarmEvent::ConnectionEstablished { peer_id, connection_id, endpoint, .. } => {
                self.handle_connected(peer_id, connection_id, &endpoint).await;
            }
            SwarmEvent::ConnectionClosed { peer_id, connection_id, cause, .. } => {
                self.handle_closed(peer_id, connection_id, cause).await;
            }
            SwarmEvent::OutgoingConnectionError { connection_id, peer_id, error } => {
                self.handle_dial_failed(connection_id, peer_id, error).await;
            }
            SwarmEvent::IncomingConnectionError { send_back_addr, error, .. } => {
                debug!(address = %send_back_addr, %error, "an incoming connection failed");
            }
            SwarmEvent::NewListenAddr { address, .. } => info!(%address, "listening for gossip and admission"),
            SwarmEvent::ListenerError { error, .. } => error!(%error, "cannot accept connections"),
            SwarmEvent::ListenerClosed { reason, .. } => error!(?reason, "no longer listening"),
            // The remaining libp2p events are not needed.
            _ => {}
        }
    }

    async fn handle_connected(&mut self, peer: PeerId, connection: ConnectionId, point: &ConnectedPoint) {
        self.seeds.remove(&connection);
        let (Some(node), Some(address)) = (node_id_of_peer(&peer), self.handshake.listen_address(&peer, point)) else {
            self.swarm.close_connection(connection);
            return;
        };

        let state = self.peers.entry(node).or_insert_with(|| PeerState::new(self.shared.queue(node)));
        let first = state.connections.is_empty();
        if let Some(oldest) = state.connected(connection, address) {
            self.swarm.close_connection(oldest);
        }

        state.queue.record_connection();
        state.queue.connected.store(true, Ordering::Release);
        state.queue.connect_requested.store(false, Ordering::Release);
        for (protocol, reply) in state.take_waiting() {
            self.swarm.behaviour_mut().streams.open(peer, connection, protocol, reply);
        }

        self.shared.peers.lock().insert(node, address);
        if self.shared.removed_peers.is_removed(&node) {
            removed_peers::dismiss(node, self.internal_sender.clone());
        }

        if first {
            self.start_writer(node);
            debug!(%node, %address, dialled = point.is_dialer(), "connected");
            self.emit(TransportEvent::Connected(node, address)).await;
        }
    }

    async fn handle_closed(&mut self, peer: PeerId, connection: ConnectionId, cause: Option<ConnectionError>) {
        let Some(node) = node_id_of_peer(&peer) else { return };
        let Some(state) = self.peers.get_mut(&node) else { return };
        if !state.disconnected(connection) {
            return;
        }

        let idle = matches!(cause, Some(ConnectionError::KeepAliveTimeout)) || state.queue.idle_for() > IN_USE;
        match cause {
            Some(cause) => debug!(%node, %cause, idle, "disconnected"),
            None => debug!(%node, idle, "disconnected"),
        }
        self.handle_disconnected(node, idle).await;
    }

    /// Handles the end of the last connection to a peer. `planned` means that it was idle or closed on request.
    async fn handle_disconnected(&mut self, node: NodeId, planned: bool) {
        let Some(state) = self.peers.get_mut(&node) else { return };
        if let Some(writer) = state.writer.take() {
            writer.abort();
        }
        state.queue.connected.store(false, Ordering::Release);
        self.shared.peers.lock().remove(&node);

        let dial = !state.dialling && state.may_dial(Instant::now()) && self.addresses.contains_key(&node);
        if planned {
            self.emit(TransportEvent::Closed(node)).await;
            return;
        }
        self.emit(TransportEvent::Lost(node)).await;
        if dial {
            // An immediate dial shows whether the process has died or only the connection broke.
            self.dial(node).await;
        }
    }

    async fn handle_dial_failed(&mut self, connection: ConnectionId, peer: Option<PeerId>, error: DialError) {
        if let Some(address) = self.seeds.remove(&connection) {
            if !matches!(error, DialError::LocalPeerId { .. }) {
                self.emit(TransportEvent::SeedFailed { address, reason: reason_of(&error) }).await;
            }
            return;
        }

        let Some(node) = peer.and_then(|peer| node_id_of_peer(&peer)) else { return };
        self.handle_unreachable(node, &error).await;
    }

    async fn handle_unreachable(&mut self, node: NodeId, error: &DialError) {
        let Some(state) = self.peers.get_mut(&node) else { return };
        if matches!(error, DialError::DialPeerConditionFalse(_)) {
            // Another dial to this peer is in progress and will report its own result.
            return;
        }
        if !state.connections.is_empty() {
            state.dialling = false;
            return;
        }

        state.dial_failed(Instant::now());
        state.queue.connect_requested.store(false, Ordering::Release);
        Counters::add(&self.shared.counters.dropped_messages, state.queue.clear());

        let refused = is_refusal(error);
        debug!(%node, refused, reason = reason_of(error), "cannot connect");
        self.emit(TransportEvent::DialFailed { to: node, refused }).await;
    }

    fn take_stream(&mut self, InboundStream { peer, protocol, stream }: InboundStream) {
        let Some(node) = node_id_of_peer(&peer) else { return };
        if protocol == BLOBS || protocol == TASKS {
            let server = if protocol == BLOBS { &self.shared.blobs } else { &self.shared.tasks };
            // Dropping the stream closes it if there is no server, the queue is full, or the node was removed.
            if let Some(server) = server.lock().as_ref().filter(|_| !self.shared.removed_peers.is_removed(&node)) {
                let _ = server.try_send((node, stream));
            }
            return;
        }

        debug_assert_eq!(protocol, MESSAGES);
        let queue: Arc<SendQueue> = self.shared.queue(node);
        let slot = [&self.readers, &queue.readers].map(|readers| Arc::clone(readers).try_acquire_owned());
        if slot.iter().any(Result::is_err) {
            return self.shared.limit_log.reached(node, "message streams");
        }

        let events = self.events.clone();
        let counters = self.shared.counters.clone();
        self.tasks.spawn(async move {
            read_messages(node, stream, queue, events, counters).await;
            drop(slot);
        });
    }

    /// Sends an event to the driver, unless the driver has stopped.
    async fn emit(&mut self, event: TransportEvent) {
        let _ = self.events.send(event).await;
    }
}

impl Behaviour {
    pub(super) fn new(limits: libp2p::connection_limits::Behaviour) -> Self {
        Self { streams: Streams::default(), limits }
    }
}
