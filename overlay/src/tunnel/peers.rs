//! Maintains at most one connection to each peer.
//!
//! The node with the lower ID dials immediately. The other node dials after a grace period, unless it has just
//! started. If two connections have the same peer epoch, the connection dialled by the lower ID wins. A connection
//! with a new epoch always replaces the old connection. See `docs/internals/protocol.md#tunnel`.

pub(crate) mod demand;
mod dial;
pub(crate) mod paths;
mod relay_handshakes;
mod roaming;
mod search;
mod shards;
pub(crate) mod silence;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quinn::{Connection, Endpoint};
use shoal_cluster::id::NodeId;
use shoal_cluster::plan::routes::Routes;
use shoal_sys::supervisor;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use self::demand::Demand;
use self::paths::PathState;
use self::relay_handshakes::RelayHandshakes;
use self::shards::ShardSizes;
use self::silence::{HostMonitor, Received};
use crate::packet::forward::{DropReason, Table};
use crate::tunnel::channel::{self, ChannelId, DataChannel};
use crate::tunnel::datagrams::DatagramSender;
use crate::tunnel::endpoint::{Close, Config, Configs};
use crate::tunnel::relay::{Relays, Token};
use crate::tunnel::socket::{Batch, Socket};
use crate::tunnel::stats::Counters;
use crate::{Framing, Identify, MeshConfig};

/// Two connections count as dialled at the same time if they are established within this time.
const SIMULTANEOUS: Duration = Duration::from_millis(900);
/// A replaced connection stays open for this time plus a round trip.
const RETIRE_AFTER: Duration = Duration::from_millis(250);
/// A direct path is flapping if it is replaced within this time after a search has found it.
const FLAPPING: Duration = Duration::from_secs(5);
/// The longest additional pause between two ticks while no tunnel needs them.
const IDLE_PAUSE: Duration = Duration::from_secs(2);

/// Passes each new connection to the loop that reads its packets.
type Connected = mpsc::UnboundedSender<(NodeId, Connection)>;

/// This node's identity, and the means to identify peers.
#[derive(Clone)]
pub(crate) struct Identity {
    pub(crate) node: NodeId,
    /// A random number that identifies this run of the node. It is only compared for equality.
    pub(crate) epoch: u64,
    pub(crate) mesh: MeshConfig,
    /// The DNS name in every leaf certificate.
    pub(crate) server_name: String,
    pub(crate) identify: Arc<Identify>,
    /// The inner MTU in bytes.
    pub(crate) mtu: u16,
    pub(crate) framing: Framing,
}

/// All connections of this node.
pub(crate) struct Peers {
    identity: Identity,
    /// One endpoint per shard.
    endpoints: Vec<Endpoint>,
    configs: Configs,
    counters: Arc<Counters>,
    monitor: Arc<HostMonitor>,
    relays: Arc<Relays>,
    relayed_dials: RelayHandshakes,
    relayed_accepts: RelayHandshakes,
    connected: Connected,
    /// Wakes the send loops when a tunnel is established.
    pub(crate) installed: watch::Sender<()>,
    /// Ends the pause of [`Self::maintain_channels`].
    needs_tick: Notify,
    probes: Mutex<Batch>,
    channels_created: AtomicU32,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    table: Option<Arc<Table>>,
    /// The channels of all tunnels. A closed tunnel's channel remains until the next tick, for packets in flight.
    channels: BTreeMap<ChannelId, Arc<DataChannel>>,
    peers: BTreeMap<NodeId, Peer>,
}

/// A node in the routes.
struct Peer {
    endpoint: SocketAddr,
    /// Wakes the dialler when the endpoint changes, or a connection is needed or established.
    changed: Arc<Notify>,
    dialler: JoinHandle<()>,
    up: Option<Arc<Tunnel>>,
    path: PathState,
    demand: Demand,
    assigned_shard: usize,
    /// Whether the latest tunnel has a data channel.
    uses_channel: bool,
}

/// A connection that has completed the hello exchange.
pub(crate) struct Tunnel {
    peer: NodeId,
    pub(crate) connection: Connection,
    pub(crate) datagrams: DatagramSender,
    /// `None` unless both nodes offered a data channel, and one of them prefers it.
    pub(crate) channel: Option<Arc<DataChannel>>,
    /// This host's address when the tunnel was established, if the tunnel depends on [`roaming`].
    source: Option<IpAddr>,
    origin: ConnectionOrigin,
    since: Instant,
    /// Whether an outgoing packet has already requested the next tick of [`silence`].
    is_watched: AtomicBool,
    /// The remaining ticks in which the tunnel is checked because a packet has arrived in a QUIC datagram.
    busy_ticks: AtomicU8,
    /// The receive counter at the time when the tunnel was last found to have stopped answering.
    stalled_at: Mutex<Option<Received>>,
    /// The node that relays this tunnel.
    relay: Option<NodeId>,
    /// `None` unless this tunnel can carry the relayed datagrams of other tunnels.
    relay_token: Option<Token>,
    /// Whether either side dialled this connection in a [`search`].
    is_from_search: bool,
}

impl Tunnel {
    /// Returns `true` if this new tunnel replaces a live tunnel to the same peer.
    fn supersedes(&self, old: &Self) -> bool {
        if self.is_from_search && old.since.elapsed() >= SIMULTANEOUS {
            return true;
        }
        if self.origin.epoch == old.origin.epoch && self.relay.is_some() != old.relay.is_some() {
            return self.relay.is_none();
        }
        replaces(self.origin, old.origin)
    }

    /// Closes a replaced tunnel once its QUIC datagrams have arrived, because a closed connection discards them.
    fn retire(&self) {
        if self.channel.is_some() {
            return Close::Replaced.close(&self.connection);
        }

        let connection = self.connection.clone();
        tokio::spawn(async move {
            sleep(RETIRE_AFTER + connection.rtt()).await;
            Close::Replaced.close(&connection);
        });
    }

    fn tick(&self, probes: &mut Batch) {
        if let Some(channel) = &self.channel {
            channel.tick(self.connection.remote_address(), probes);
        }
    }

    /// Returns the peer's new address if the channel has seen it move and QUIC will not follow.
    fn moved_to(&self) -> Option<SocketAddr> {
        Some(self.channel.as_ref()?.address()).filter(|address| self.is_dialled_elsewhere(*address))
    }

    /// Returns `true` if this node dialled the connection, and dialled an address other than `address`.
    fn is_dialled_elsewhere(&self, address: SocketAddr) -> bool {
        let plain = |address: SocketAddr| (address.ip().to_canonical(), address.port());
        self.connection.side().is_client() && plain(self.connection.remote_address()) != plain(address)
    }
}

/// The facts that decide between two connections to the same peer.
#[derive(Clone, Copy, Debug)]
struct ConnectionOrigin {
    /// The peer's epoch, from its hello.
    epoch: u64,
    dialled_by_lower: bool,
}

impl Peers {
    /// Creates an empty set of peers on the `endpoints` of all shards. `socket` belongs to the first shard.
    pub(crate) fn new(
        identity: Identity,
        endpoints: Vec<Endpoint>,
        configs: Configs,
        socket: &Arc<Socket>,
        counters: Arc<Counters>,
        monitor: Arc<HostMonitor>,
        connected: Connected,
    ) -> Arc<Self> {
        let probes = Mutex::new(Batch::new(socket, &counters));
        let channels_created = AtomicU32::new(identity.epoch as u32);
        Arc::new(Self {
            identity,
            endpoints,
            configs,
            counters,
            monitor,
            relays: Arc::clone(&socket.relays),
            relayed_dials: RelayHandshakes::default(),
            relayed_accepts: RelayHandshakes::default(),
            connected,
            installed: watch::Sender::new(()),
            needs_tick: Notify::new(),
            probes,
            channels_created,
            state: Mutex::default(),
        })
    }

    /// Returns the current forwarding table.
    pub(crate) fn table(&self) -> Result<Arc<Table>, DropReason> {
        self.state().table.clone().ok_or(DropReason::NotConnected)
    }

    /// Returns the node whose tunnel is at this address.
    pub(crate) fn at(&self, address: IpAddr) -> Option<NodeId> {
        let state = self.state();
        let mut peers = state.peers.iter().filter(|(_, peer)| peer.endpoint.ip().to_canonical() == address);
        peers.next().map(|(id, _)| *id)
    }

    /// Returns the tunnel to `peer`, if there is one.
    pub(crate) fn tunnel(&self, peer: &NodeId) -> Option<Arc<Tunnel>> {
        self.state().peers.get(peer)?.up.clone()
    }

    /// Returns the tunnel to `peer`, unless there is none or it was just closed.
    pub(crate) fn open_tunnel(&self, peer: &NodeId) -> Option<Arc<Tunnel>> {
        self.tunnel(peer).filter(|tunnel| tunnel.connection.close_reason().is_none())
    }

    /// Returns the longest round-trip time of all tunnels.
    pub(crate) fn longest_round_trip(&self) -> Duration {
        let state = self.state();
        let tunnels = state.peers.values().filter_map(|peer| peer.up.as_ref());
        tunnels.map(|tunnel| tunnel.connection.rtt()).max().unwrap_or_default()
    }

    pub(crate) fn channel(&self, id: ChannelId) -> Option<Arc<DataChannel>> {
        self.state().channels.get(&id).cloned()
    }

    /// Probes the paths and rotates the keys of all channels. Never returns.
    pub(crate) async fn maintain_channels(self: Arc<Self>) {
        let mut keyed = Instant::now();
        let mut is_idle = false;
        for tick in (0..=u32::MAX).cycle() {
            sleep(channel::TICK).await;
            if is_idle {
                // A timeout is the normal outcome.
                let _ = timeout(IDLE_PAUSE, self.needs_tick.notified()).await;
            }

            let tunnels: Vec<_> = self.state().peers.values().filter_map(|peer| peer.up.clone()).collect();
            let channels: Vec<_> = tunnels.iter().filter_map(|tunnel| tunnel.channel.clone()).collect();

            for tunnel in &tunnels {
                tunnel.tick(&mut self.probes.lock());
            }
            if keyed.elapsed() + channel::TICK >= channel::EPOCH {
                keyed = Instant::now();
                for channel in &channels {
                    channel.end_epoch();
                }
            }
            let open = channels.iter().filter(|channel| channel.is_open());
            self.counters.set_channels(open.map(|channel| channel.peer).collect());
            self.update_demand(&mut self.state());
            let has_stable_paths = self.maintain_paths(tick);
            is_idle = has_stable_paths && channels.iter().all(|channel| channel.is_idle());

            let mut state = self.state();
            state.channels = channels.into_iter().map(|channel| (channel.id, channel)).collect();
            let has_moved = |peer: &&Peer| peer.up.as_ref().is_some_and(|up| up.moved_to().is_some());
            for peer in state.peers.values().filter(has_moved) {
                peer.changed.notify_one();
            }
        }
    }

    /// Opens and closes connections to match `routes`. This is idempotent.
    pub(crate) fn set_routes(self: &Arc<Self>, routes: &Routes) {
        self.needs_tick.notify_one();
        let mut state = self.state();
        let is_starting = state.table.replace(Arc::new(Table::new(routes))).is_none();

        let gone: Vec<NodeId> = state.peers.keys().filter(|peer| !routes.peers.contains_key(peer)).copied().collect();
        for id in gone {
            if let Some(peer) = state.peers.remove(&id) {
                peer.dialler.abort();
                if let Some(up) = peer.up {
                    Close::NoRoute.close(&up.connection);
                }
                self.relays.remove_peer(&id);
                self.counters.forget(&id);
            }
        }

        let mut shards = ShardSizes::new(self.endpoints.len(), state.peers.values().map(|peer| peer.assigned_shard));
        for (&id, route) in routes.peers.iter().filter(|(id, _)| **id != self.identity.node) {
            match state.peers.get_mut(&id) {
                Some(peer) if peer.endpoint == route.endpoint => {}
                Some(peer) => {
                    peer.endpoint = route.endpoint;
                    peer.changed.notify_one();
                }
                None => {
                    let changed = Arc::new(Notify::new());
                    let dialler = supervisor::spawn(
                        "tunnel-dial",
                        Arc::clone(self).keep_connected(id, Arc::clone(&changed), is_starting),
                    );
                    let peer = Peer {
                        endpoint: route.endpoint,
                        changed,
                        dialler,
                        up: None,
                        path: PathState::default(),
                        demand: Demand::default(),
                        assigned_shard: shards.assign(),
                        uses_channel: false,
                    };
                    state.peers.insert(id, peer);
                    self.relays.add_peer(id);
                    self.counters.set_idle(id);
                }
            }
        }

        let resumed = std::mem::take(&mut *self.monitor.resumed.lock());
        for (id, peer) in state.peers.iter_mut().filter(|(id, _)| resumed.contains(id)) {
            self.require(*id, peer);
        }
        self.update_demand(&mut state);
    }

    /// Stops dialling permanently.
    pub(crate) fn stop(&self) {
        for peer in self.state().peers.values() {
            peer.dialler.abort();
        }
    }

    /// Makes the peers hold their packets. The packets that they have already sent can still be received.
    pub(crate) fn announce_restart(&self) {
        for tunnel in self.state().peers.values().filter_map(|peer| peer.up.as_ref()) {
            match tunnel.channel {
                Some(_) => Close::Shutdown.close(&tunnel.connection),
                None => tunnel.datagrams.request_close(),
            }
        }
    }

    /// Starts using a new connection, or closes it if the existing connection takes precedence.
    fn install(&self, id: NodeId, new: Tunnel) {
        let mut state = self.state();
        let Some(peer) = state.peers.get_mut(&id) else {
            Close::NoRoute.close(&new.connection);
            return;
        };
        if let Some(old) = &peer.up {
            if old.connection.close_reason().is_none() && !new.supersedes(old) {
                Close::Duplicate.close(&new.connection);
                return;
            }
            old.retire();
        }

        let connection = new.connection.clone();
        let channel = new.channel.clone();
        match new.relay {
            Some(relay) => tracing::info!(peer = %id, %relay, "the tunnel to a peer is up"),
            None => tracing::info!(peer = %id, from = %connection.remote_address(), "the tunnel to a peer is up"),
        }

        if let Some(old) = peer.up.as_ref().filter(|old| old.relay.is_none()) {
            peer.path.is_flapping = old.is_from_search && old.since.elapsed() < FLAPPING;
        }
        self.require(id, peer);
        peer.path.relay = new.relay;
        peer.uses_channel = channel.is_some();
        self.relays.set_hop(&id, new.hop());
        peer.up = Some(Arc::new(new));
        peer.changed.notify_one();
        self.installed.send_replace(());
        self.needs_tick.notify_one();
        self.counters.set_connected(id, true);

        if let Some(channel) = channel {
            channel.tick(connection.remote_address(), &mut self.probes.lock());
            state.channels.insert(channel.id, channel);
        }
        // The receiver is gone if the node is stopping.
        let _ = self.connected.send((id, connection));
    }

    /// Removes `connection` if it is the current one. Returns `true` if it was.
    fn remove_connection(&self, id: &NodeId, connection: &Connection) -> bool {
        let mut state = self.state();
        let Some(peer) = state.peers.get_mut(id) else { return false };
        let current = peer.up.as_ref().is_some_and(|up| up.connection.stable_id() == connection.stable_id());
        if current {
            peer.up = None;
            self.needs_tick.notify_one();
            if peer.demand.has_expired(self.identity.mesh.idle_timeout) {
                peer.demand = Demand::default();
                self.counters.set_idle(*id);
            } else {
                self.counters.set_connected(*id, false);
            }
        }
        current
    }

    fn endpoint_of(&self, peer: &NodeId) -> Option<SocketAddr> {
        self.state().peers.get(peer).map(|peer| peer.endpoint)
    }

    /// Returns the configuration for a new connection.
    fn config(&self) -> &Config {
        self.configs.for_peers(self.state().peers.len())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// Returns `true` if a new connection replaces a live connection to the same peer. Both sides agree on the result.
fn replaces(new: ConnectionOrigin, old: ConnectionOrigin) -> bool {
    // A new epoch means that the peer restarted and lost the old connection. If the same side dialled again, that side
    // has also lost the old connection.
    new.epoch != old.epoch || new.dialled_by_lower == old.dialled_by_lower || new.dialled_by_lower
}

#[cfg(test)]
mod tests {
    use super::*;

    const BY_LOWER: ConnectionOrigin = ConnectionOrigin { epoch: 1, dialled_by_lower: true };
    const BY_HIGHER: ConnectionOrigin = ConnectionOrigin { epoch: 1, dialled_by_lower: false };

    #[test]
    fn lower_id_wins_a_simultaneous_dial() {
        assert!(replaces(BY_LOWER, BY_HIGHER));
        assert!(!replaces(BY_HIGHER, BY_LOWER));
    }

    #[test]
    fn redial_replaces_the_old_connection() {
        assert!(replaces(BY_LOWER, BY_LOWER));
        assert!(replaces(BY_HIGHER, BY_HIGHER));
    }

    #[test]
    fn restart_replaces_the_old_connection() {
        for old in [BY_LOWER, BY_HIGHER] {
            for dialled_by_lower in [true, false] {
                assert!(replaces(ConnectionOrigin { epoch: 2, dialled_by_lower }, old));
            }
        }
    }
}
