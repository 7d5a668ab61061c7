//! Finds the peers whose hosts have gone silent, by running a [`HostCheck`] whenever a tunnel does not answer.
//!
//! A tunnel is watched only while it is in use, and when a check is requested, so idle tunnels cost nothing.
//! See `docs/internals/membership.md#silent-hosts`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use shoal_cluster::id::NodeId;
use shoal_cluster::membership::host_check::{HostCheck, HostProbe, Silence, TICK};
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use super::paths::{PathHints, PeerPaths};
use super::{Peers, Tunnel};
use crate::tunnel::kernel_probes::KernelProbes;

/// The limit on hosts whose kernels are probed at the same time. Further hosts do not count as silent.
const PROBED_HOSTS_MAX: usize = 64;
/// A tunnel is stalled when it has not answered for this time plus [`STALL_ROUND_TRIPS`].
const STALL_TIME: Duration = Duration::from_secs(1);
const STALL_ROUND_TRIPS: u32 = 3;

/// The peers whose hosts are silent.
pub type SilentPeers = BTreeMap<NodeId, Silence>;

/// The requests and results of the checks, which the data thread shares with the overlay's handle.
#[derive(Debug, Default)]
pub(crate) struct HostMonitor {
    /// The TCP address at which each peer's kernel is probed. The default is the endpoint of its tunnel.
    pub(crate) addresses: Mutex<BTreeMap<NodeId, SocketAddr>>,
    pub(crate) silent: watch::Sender<SilentPeers>,
    pub(crate) hints: Mutex<BTreeMap<NodeId, PathHints>>,
    pub(crate) paths: watch::Sender<PeerPaths>,
    /// The peers that may hold packets for this node after a restart. They are dialled with the next routes.
    pub(crate) resumed: Mutex<BTreeSet<NodeId>>,
    /// The peers to which there is no path. They are avoided like silent hosts, but that is no evidence of a failure.
    unreachable: Mutex<BTreeSet<NodeId>>,
    requested: Mutex<BTreeSet<NodeId>>,
    has_requests: Notify,
}

impl HostMonitor {
    /// Watches a peer until it answers.
    pub(crate) fn request(&self, peer: NodeId) {
        self.requested.lock().insert(peer);
        self.has_requests.notify_one();
    }

    pub(super) fn set_unreachable(&self, peers: BTreeSet<NodeId>) {
        let mut unreachable = self.unreachable.lock();
        if *unreachable != peers {
            *unreachable = peers;
            self.has_requests.notify_one();
        }
    }

    fn publish(&self, mut silent: SilentPeers) {
        for peer in self.unreachable.lock().iter() {
            silent.entry(*peer).or_insert(Silence::Brief);
        }

        let before = self.silent.borrow().clone();
        if before == silent {
            return;
        }

        for peer in silent.keys().filter(|peer| !before.contains_key(peer)) {
            tracing::info!(%peer, "the host of a peer is silent; new connections go to other nodes where possible");
        }
        self.silent.send_replace(silent);
    }
}

/// A value that changes whenever anything authentic arrives from a peer: the connection's id and a counter.
pub(super) type Received = (usize, u64);

/// A peer from which an answer is expected.
struct WatchedPeer {
    received: Received,
    /// `None` while the peer answers between any two ticks.
    check: Option<HostCheck>,
    kernel: KernelProbes,
    /// Whether the peer is behind NAT or a relay. Its kernel cannot be probed, so its daemon may only be busy.
    is_hidden: bool,
    /// Whether either node is behind NAT. A router that reconnects silences the peer for all nodes behind it.
    crosses_nat: bool,
    /// Whether packets have recently used the tunnel. Otherwise, only a check was requested.
    has_traffic: bool,
    has_kernel_answered: bool,
    unanswered_ticks: u32,
}

impl WatchedPeer {
    fn new(tunnel: &Tunnel) -> Self {
        Self {
            received: tunnel.received(),
            check: None,
            kernel: KernelProbes::default(),
            is_hidden: false,
            crosses_nat: false,
            has_traffic: false,
            has_kernel_answered: false,
            unanswered_ticks: 0,
        }
    }

    fn silence(&self) -> Option<Silence> {
        let is_evidence = !self.is_hidden && !self.crosses_nat;
        self.check.as_ref()?.silence().map(|silence| if is_evidence { silence } else { Silence::Brief })
    }

    /// Returns `false` for a suspect whose daemon is only busy or stopped. No other path would reach it, and the
    /// searches of all other nodes would add to its load.
    fn needs_other_path(&self) -> bool {
        self.has_traffic || self.crosses_nat || !self.has_kernel_answered
    }

    fn kernel_answered(&mut self) {
        self.kernel = KernelProbes::default();
        if let Some(check) = &mut self.check {
            check.kernel_answered();
        }
    }
}

impl Tunnel {
    /// Returns `true` if the peer has stopped answering on this tunnel.
    pub(super) fn is_stalled(&self) -> bool {
        self.stalled_at.lock().is_some_and(|received| received == self.received())
    }

    fn received(&self) -> Received {
        let frames = self.connection.stats().frame_rx;
        let in_channel = self.channel.as_ref().map_or(0, |channel| channel.received());
        (self.connection.stable_id(), frames.acks + frames.ping + frames.datagram + in_channel)
    }
}

impl Peers {
    /// Records that a packet was sent, so that the peer is watched. This takes locks only once per tick.
    pub(crate) fn expect_answer(&self, tunnel: &Tunnel) {
        if !tunnel.is_watched.load(Ordering::Relaxed) {
            tunnel.is_watched.store(true, Ordering::Relaxed);
            self.record_traffic(tunnel.peer);
            self.monitor.request(tunnel.peer);
        }
    }

    /// Runs the checks and publishes their results. Never returns.
    pub(crate) async fn watch_hosts(self: Arc<Self>) {
        let mut watched: BTreeMap<NodeId, WatchedPeer> = BTreeMap::new();
        loop {
            if watched.is_empty() {
                self.monitor.has_requests.notified().await;
            }
            self.needs_tick.notify_one();

            let requested = std::mem::take(&mut *self.monitor.requested.lock());
            for id in &requested {
                if let Some(tunnel) = self.open_tunnel(id) {
                    let peer = watched.entry(*id).or_insert_with(|| WatchedPeer::new(&tunnel));
                    peer.has_traffic |= tunnel.is_watched.swap(false, Ordering::Relaxed) || tunnel.is_busy();
                }
            }

            let mut probed_hosts = watched.values().filter(|peer| !peer.kernel.is_empty()).count();
            watched.retain(|id, peer| self.follow_host(id, peer, requested.contains(id), &mut probed_hosts));
            self.monitor.publish(watched.iter().filter_map(|(id, peer)| Some((*id, peer.silence()?))).collect());

            sleep(TICK).await;
        }
    }

    /// Runs one tick for one peer. Returns `false` if the peer no longer needs to be watched.
    fn follow_host(&self, id: &NodeId, peer: &mut WatchedPeer, is_requested: bool, probed_hosts: &mut usize) -> bool {
        let Some(endpoint) = self.endpoint_of(id) else { return false };
        if peer.kernel.is_answered() {
            peer.has_kernel_answered = true;
            peer.kernel_answered();
        }

        let tunnel = self.open_tunnel(id);
        match &tunnel {
            Some(tunnel) if tunnel.received() != peer.received => {
                // The last outgoing packet may be newer than the answer.
                *peer = WatchedPeer { has_traffic: peer.has_traffic, ..WatchedPeer::new(tunnel) };
                return is_requested;
            }
            Some(tunnel) if peer.check.is_none() => {
                peer.check = Some(HostCheck::new(tunnel.connection.rtt()));
                let hints = self.hints(id);
                peer.is_hidden = tunnel.relay.is_some() || hints.is_behind_nat;
                peer.crosses_nat = hints.crosses_nat;
            }
            // A restarting daemon closes its tunnels. A silent host stays silent after its tunnel has timed out.
            None if peer.silence().is_none() || self.is_idle(id) => return false,
            Some(_) | None => {}
        }

        if let Some(tunnel) = &tunnel
            && peer.needs_other_path()
            && TICK * peer.unanswered_ticks >= STALL_TIME + tunnel.connection.rtt() * STALL_ROUND_TRIPS
        {
            *tunnel.stalled_at.lock() = Some(peer.received);
        }
        peer.unanswered_ticks = peer.unanswered_ticks.saturating_add(1);

        let Some(probe) = peer.check.as_mut().and_then(HostCheck::tick) else { return true };
        if let Some(tunnel) = &tunnel {
            self.probe_tunnel(tunnel);
        }

        if probe == HostProbe::TunnelAndKernel && !peer.is_hidden {
            let address = self.monitor.addresses.lock().get(id).copied().unwrap_or(endpoint);
            let is_new = peer.kernel.is_empty();
            *probed_hosts += usize::from(is_new);

            // A host that this node cannot probe gets the benefit of the doubt.
            if (is_new && *probed_hosts > PROBED_HOSTS_MAX) || peer.kernel.send(address).is_err() {
                peer.kernel_answered();
            }
        }
        true
    }

    /// Sends a datagram that the peer answers.
    pub(super) fn probe_tunnel(&self, tunnel: &Tunnel) {
        match tunnel.channel.as_ref().filter(|channel| channel.is_open()) {
            Some(channel) => channel.probe(&mut self.probes.lock()),
            // QUIC acknowledges the empty datagram. Sending fails only if the connection has just been closed.
            None => drop(tunnel.connection.send_datagram(Bytes::new())),
        }
    }
}
