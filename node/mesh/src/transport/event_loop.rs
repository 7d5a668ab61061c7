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
use tracing::{Instrument, Span, debug, error, info};

use super::counted::Counters;
use super::failure::{is_refusal, reason_of};
use super::handshake::{Handshake, multiaddress, socket_address};
use super::message::{SendQueue, read_messages, write_messages};
use super::nat::Alternatives;
use super::peer_state::{PeerConnection, PeerState};
use super::removed_peers;
use super::streams::{BLOBS, InboundStream, MESSAGES, OpenReply, Streams, TASKS};
use super::{Behaviour, BehaviourEvent, Shared, TransportEvent, peer_span};
use crate::identity::{node_id_of_peer, peer_id_of};

/// A connection without streams is closed after this time.
pub(super) const CONNECTION_IDLE: Duration = Duration::from_mins(2);
/// A connection that ends within this time of its last use is opened again. Otherwise it is treated as idle.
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
    /// Replace the other ways to dial members.
    SetAlternatives(BTreeMap<NodeId, Alternatives>),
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

impl TransportCommand {
    fn span(&self) -> Span {
        match self {
            Self::Close(node) | Self::Connect(node) | Self::WriteTimedOut(node) | Self::Open { to: node, .. } => {
                peer_span(*node)
            }
            Self::SetAddresses(_) | Self::SetAlternatives(_) | Self::Dial(_) | Self::Listen(_) | Self::End => {
                Span::none()
            }
        }
    }
}

fn span_of(event: &SwarmEvent<BehaviourEvent>) -> Span {
    match event {
        SwarmEvent::Behaviour(BehaviourEvent::Streams(InboundStream { peer: peer_id, .. }))
        | SwarmEvent::ConnectionEstablished { peer_id, .. }
        | SwarmEvent::ConnectionClosed { peer_id, .. }
        | SwarmEvent::OutgoingConnectionError { peer_id: Some(peer_id), .. } => {
            node_id_of_peer(peer_id).map_or_else(Span::none, peer_span)
        }
        _ => Span::none(),
    }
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
    alternatives: BTreeMap<NodeId, Alternatives>,
    /// The overlay address at which each peer was last dialled.
    dialled_in_tunnel: BTreeMap<NodeId, SocketAddr>,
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
            alternatives: BTreeMap::new(),
            dialled_in_tunnel: BTreeMap::new(),
            seeds: HashMap::new(),
            readers: Arc::new(Semaphore::new(READERS_MAX)),
            tasks: JoinSet::new(),
        }
    }

    /// Runs until all transport handles are dropped or one sends `End`. Returning closes all connections.
    pub(super) async fn run(mut self) {
        loop {
            while self.tasks.try_join_next().is_some() {}
            let command = tokio::select! {
                biased;
                command = self.commands.recv() => match command {
                    Some(TransportCommand::End) | None => return,
                    Some(command) => command,
                },
                Some(command) = self.internal_commands.recv() => command,
                event = self.swarm.select_next_some() => {
                    let span = span_of(&event);
                    self.handle_event(event).instrument(span).await;
                    continue;
                }
            };
            let span = command.span();
            self.handle_command(command).instrument(span).await;
        }
    }

    async fn handle_command(&mut self, command: TransportCommand) {
        match command {
            TransportCommand::SetAddresses(addresses) => self.set_addresses(addresses).await,
            TransportCommand::SetAlternatives(alternatives) => self.set_alternatives(alternatives).await,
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
                self.dialled_in_tunnel.remove(node);
            }
            keep
        });
    }

    /// Moves new streams into or out of the tunnel. Open streams stay on their connection until they end.
    async fn set_alternatives(&mut self, alternatives: BTreeMap<NodeId, Alternatives>) {
        self.alternatives = alternatives;
        let mut moved = Vec::new();
        let mut dials = Vec::new();

        for (node, state) in &mut self.peers {
            let before = state.best();
            let prefers_tunnel = self.alternatives.get(node).is_some_and(|known| known.tunnel.is_some());
            let has_changed = std::mem::replace(&mut state.prefers_tunnel, prefers_tunnel) != prefers_tunnel;
            if state.best() != before {
                moved.push(*node);
            }

            // After a change, a pending dial probably goes to an address that does not answer.
            let is_due = has_changed || before.is_some() && !state.dialling;
            if is_due && state.newest(prefers_tunnel).is_none() {
                dials.push(*node);
            }
        }

        for node in moved {
            self.start_writer(node);
        }
        for node in dials {
            self.dial_if(node, PeerCondition::Always).await;
        }
    }

    /// Closes connections to addresses that a peer no longer has, because they would take minutes to time out.
    async fn abandon(&mut self, node: NodeId, left: &[SocketAddr]) {
        let Some(state) = self.peers.get_mut(&node) else { return };
        if state.connections.iter().all(|connection| left.contains(&connection.address)) {
            return self.close(node, true).await;
        }

        let dead: Vec<_> = state.connections.extract_if(.., |connection| left.contains(&connection.address)).collect();
        for connection in dead {
            self.swarm.close_connection(connection.id);
            self.start_writer(node);
        }
        self.publish_direct_address(node);
    }

    fn publish_direct_address(&mut self, node: NodeId) {
        let mut direct = self.shared.direct_peers.lock();
        match self.peers.get(&node).and_then(|state| state.newest(false)) {
            Some(connection) => direct.insert(node, connection.address),
            None => direct.remove(&node),
        };
    }

    /// Starts the task that writes a peer's messages to its newest connection, replacing any previous writer.
    fn start_writer(&mut self, node: NodeId) {
        let Some(state) = self.peers.get_mut(&node) else { return };
        let writing =
            write_messages(node, state.queue.clone(), self.internal_sender.clone(), self.shared.counters.clone());
        if let Some(previous) = state.writer.replace(self.tasks.spawn(writing.instrument(peer_span(node)))) {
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
        debug!(%node, planned, "closing all connections");
        for connection in std::mem::take(&mut state.connections) {
            self.swarm.close_connection(connection.id);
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
        self.dial_if(node, PeerCondition::NotDialing).await;
    }

    async fn dial_if(&mut self, node: NodeId, condition: PeerCondition) {
        let Alternatives { observed, tunnel, .. } = self.alternatives.get(&node).cloned().unwrap_or_default();
        if let Some(address) = tunnel {
            self.dialled_in_tunnel.insert(node, address);
        }

        let mut addresses = Vec::from_iter(tunnel);
        if tunnel.is_none() || self.peers.get(&node).is_none_or(|state| state.connections.is_empty()) {
            addresses.extend(self.addresses.get(&node).into_iter().flatten());
            addresses.extend(observed);
        }
        addresses.truncate(ADDRESSES_MAX);
        debug!(%node, ?addresses, "dialling");
        let options = DialOpts::peer_id(peer_id_of(&node))
            .condition(condition)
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
        if let Some(connection) = state.best() {
            debug!(%protocol, "opening a stream");
            self.swarm.behaviour_mut().streams.open(peer_id_of(&to), connection, protocol, reply);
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

        let is_in_tunnel = match point {
            ConnectedPoint::Dialer { .. } => self.dialled_in_tunnel.get(&node) == Some(&address),
            ConnectedPoint::Listener { local_addr, .. } => {
                socket_address(local_addr).is_some_and(|local| Some(local.ip()) == *self.handshake.overlay_ip.lock())
            }
        };

        let state = self.peers.entry(node).or_insert_with(|| PeerState::new(self.shared.queue(node)));
        let first = state.connections.is_empty();
        // The writer may be waiting on a connection of the other kind that no longer works.
        let changes_kind = !first && is_in_tunnel == state.prefers_tunnel && state.newest(is_in_tunnel).is_none();
        state.was_at_advertised |= self.addresses.get(&node).is_some_and(|advertised| advertised.contains(&address));
        if let Some(oldest) = state.connected(PeerConnection { id: connection, address, is_in_tunnel }) {
            self.swarm.close_connection(oldest);
        }

        state.queue.record_connection();
        state.queue.connected.store(true, Ordering::Release);
        state.queue.connect_requested.store(false, Ordering::Release);
        for (protocol, reply) in state.take_waiting() {
            self.swarm.behaviour_mut().streams.open(peer, connection, protocol, reply);
        }

        self.shared.peers.lock().insert(node, address);
        self.publish_direct_address(node);
        if self.shared.removed_peers.is_removed(&node) {
            removed_peers::dismiss(node, self.internal_sender.clone());
        }

        if first || changes_kind {
            self.start_writer(node);
        }
        if first {
            debug!(%node, %address, dialled = point.is_dialer(), "connected");
            self.emit(TransportEvent::Connected(node, address)).await;
        }
    }

    async fn handle_closed(&mut self, peer: PeerId, connection: ConnectionId, cause: Option<ConnectionError>) {
        let Some(node) = node_id_of_peer(&peer) else { return };
        let Some(state) = self.peers.get_mut(&node) else { return };
        let idle = matches!(cause, Some(ConnectionError::KeepAliveTimeout)) || state.queue.idle_for() > IN_USE;
        let had_direct = state.newest(false).is_some();
        if !state.disconnected(connection) {
            // A killed daemon cannot reset connections through the tunnel. A dial shows whether it has died.
            let is_in_doubt = had_direct && state.newest(false).is_none() && !state.prefers_tunnel && !idle;
            self.publish_direct_address(node);
            if is_in_doubt {
                self.dial(node).await;
            }
            return;
        }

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
        self.shared.direct_peers.lock().remove(&node);

        let dial = !state.dialling && state.may_dial(Instant::now()) && self.addresses.contains_key(&node);
        // A router or a relay can break the connection between two healthy nodes, and also fail the next dial.
        let is_indirect = self.alternatives.get(&node).is_some_and(Alternatives::is_indirect);
        state.broke_at = (!planned && !is_indirect).then(Instant::now);

        self.emit(TransportEvent::Closed(node)).await;
        if dial && !planned {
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

        // With NAT, the refusal may come from a router, or from another machine that has the same private address.
        let is_indirect = self.alternatives.get(&node).is_some_and(Alternatives::is_indirect);
        let has_nat = is_indirect || !self.handshake.public.is_empty();
        let refused = is_refusal(error) && (state.was_at_advertised || !has_nat);
        if !state.connections.is_empty() {
            state.dialling = false;
            if refused && state.newest(false).is_none() && !is_indirect {
                self.emit(TransportEvent::DialFailed { to: node, refused }).await;
            }
            return;
        }

        let is_lost = state.confirms_loss(Instant::now());
        state.dial_failed(Instant::now());
        state.queue.connect_requested.store(false, Ordering::Release);
        Counters::add(&self.shared.counters.dropped_messages, state.queue.clear());

        debug!(%node, refused, reason = reason_of(error), "cannot connect");
        if is_lost {
            self.emit(TransportEvent::Lost(node)).await;
        }
        self.emit(TransportEvent::DialFailed { to: node, refused }).await;
    }

    fn take_stream(&mut self, InboundStream { peer, protocol, stream }: InboundStream) {
        let Some(node) = node_id_of_peer(&peer) else { return };
        debug!(%protocol, "the peer opened a stream");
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
            read_messages(node, stream, queue, events, counters).instrument(peer_span(node)).await;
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
