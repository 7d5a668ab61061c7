//! Tracks the path to each peer, and starts a [search](super::search) when that path is missing, broken or indirect.
//!
//! A working tunnel to a peer's advertised address needs no search. See `docs/internals/protocol.md#paths`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use shoal_cluster::id::NodeId;

use super::search::{Need, SearchHandle};
use super::{Peer, Peers, Tunnel};
use crate::tunnel::budget::Budget;
use crate::tunnel::channel::{BUSY_TICKS, TICK};
use crate::tunnel::relay::Hop;
use crate::tunnel::socket::Target;

/// A peer counts as unreachable after this time without a working tunnel. A daemon restarts faster than that.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(5);
/// Busy tunnels are checked once in this many ticks. So are tunnels through NAT or a relay, even if they are idle.
const CHECK_TICKS: u32 = 4;

/// The daemon's knowledge of how a peer may be reached, in addition to its advertised address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PathHints {
    /// The addresses of the peer's interfaces.
    pub interfaces: Vec<SocketAddr>,
    /// The addresses at which this node has recently seen the peer.
    pub observed: Vec<SocketAddr>,
    /// Whether the peer is behind NAT, so that its kernel cannot be probed.
    pub is_behind_nat: bool,
    /// Whether the peer or this node is behind NAT.
    pub crosses_nat: bool,
    /// Whether the peer reports that this node is behind NAT.
    pub sees_us_translated: bool,
}

/// The route that a tunnel's datagrams take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Via {
    Direct(SocketAddr),
    Relay(NodeId),
}

/// The path of a working tunnel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerPath {
    pub via: Via,
    pub round_trip: Duration,
    /// The largest inner packet that is known to fit into one datagram.
    pub mtu: u16,
}

/// The paths of all working tunnels.
pub type PeerPaths = BTreeMap<NodeId, PeerPath>;

/// The state of one peer that outlives its tunnels.
#[derive(Default)]
pub(super) struct PathState {
    pub(super) search: Option<SearchHandle>,
    /// The relay of the latest tunnel.
    pub(super) relay: Option<NodeId>,
    /// Whether the latest tunnel replaced a direct path that had failed soon after a search found it.
    pub(super) is_flapping: bool,
    /// Limits the dials to this peer's own addresses.
    pub(super) own_dials: Budget,
    /// Limits the dials to the addresses that this peer reports for other nodes.
    pub(super) reported_dials: Budget,
    ticks_without_tunnel: u32,
}

impl Tunnel {
    /// Returns `true` if the tunnel is open and has not stopped answering.
    pub(super) fn is_working(&self) -> bool {
        self.connection.close_reason().is_none() && !self.is_stalled()
    }

    /// Returns `true` if a packet has recently arrived in a QUIC datagram.
    pub(super) fn is_busy(&self) -> bool {
        self.busy_ticks.load(Ordering::Relaxed) > 0
    }

    /// Returns the address from which the peer's datagrams arrive.
    pub(super) fn address(&self) -> SocketAddr {
        let address =
            self.channel.as_ref().map_or_else(|| self.connection.remote_address(), |channel| channel.address());
        SocketAddr::new(address.ip().to_canonical(), address.port())
    }

    pub(super) fn hop(&self) -> Option<Hop> {
        let target = match &self.channel {
            Some(channel) => channel.target(),
            None => Target::of(&self.connection),
        };
        Some(Hop { token: self.relay_token?, target })
    }

    fn path(&self, mtu: u16) -> PeerPath {
        let fits = match self.channel.as_ref().filter(|channel| channel.is_open()) {
            Some(channel) => channel.packet_bytes_max(),
            None => self.connection.max_datagram_size().unwrap_or(0),
        };
        PeerPath {
            via: self.relay.map_or_else(|| Via::Direct(self.address()), Via::Relay),
            round_trip: self.connection.rtt(),
            mtu: fits.min(mtu.into()) as u16,
        }
    }
}

impl Peer {
    /// Returns the reason to search for another path, if there is one.
    pub(super) fn need(&self) -> Option<Need> {
        let Some(tunnel) = self.up.as_ref().filter(|tunnel| tunnel.connection.close_reason().is_none()) else {
            return (!self.demand.is_idle()).then_some(Need::Missing);
        };

        if tunnel.is_stalled() {
            Some(Need::Stalled(tunnel.since))
        } else if tunnel.relay.is_some() {
            Some(Need::Relayed(tunnel.since))
        } else {
            tunnel.is_dialled_elsewhere(self.endpoint).then_some(Need::Elsewhere(tunnel.since))
        }
    }
}

impl Peers {
    /// Records that packets have arrived in QUIC datagrams, so that the tunnel is checked for a while.
    ///
    /// If a router gives this node another port, only this node can tell the peer. Tasks that only answer would send
    /// nothing, because their requests no longer arrive. A data channel has its own probes for this.
    pub(crate) fn record_arrival(&self, id: &NodeId) {
        if self.tunnel(id).is_some_and(|tunnel| tunnel.busy_ticks.swap(BUSY_TICKS, Ordering::Relaxed) == 0) {
            self.needs_tick.notify_one();
        }
    }

    /// Starts and stops searches, and publishes the paths. Call this once per [`TICK`], with the tick's number.
    ///
    /// Returns `true` if no path needs a search or a regular check, so that the next call may be later.
    pub(super) fn maintain_paths(self: &Arc<Self>, tick: u32) -> bool {
        let mut is_stable = true;
        let mut paths = PeerPaths::new();
        let mut unreachable = BTreeSet::new();

        let count = self.state().peers.values().filter(|peer| !peer.demand.is_idle()).count();
        for (id, peer) in &mut self.state().peers {
            let need = peer.need();
            is_stable &= need.is_none();
            if peer.path.search.as_ref().map(|search| search.need) != need {
                peer.path.search = need.map(|need| SearchHandle::start(self, *id, need, &peer.path, count));
            }
            self.relays.set_hop(id, peer.up.as_ref().and_then(|tunnel| tunnel.hop()));

            if peer.demand.is_idle() {
                peer.path.ticks_without_tunnel = 0;
                continue;
            }
            let Some(tunnel) = peer.up.as_ref().filter(|_| !need.is_some_and(Need::is_outage)) else {
                peer.path.ticks_without_tunnel = peer.path.ticks_without_tunnel.saturating_add(1);
                if TICK * peer.path.ticks_without_tunnel >= UNREACHABLE_AFTER {
                    unreachable.insert(*id);
                }
                continue;
            };

            peer.path.ticks_without_tunnel = 0;
            paths.insert(*id, tunnel.path(self.identity.mtu));
            let count_down = |ticks: u8| ticks.checked_sub(1);
            let is_busy = tunnel.busy_ticks.try_update(Ordering::Relaxed, Ordering::Relaxed, count_down).is_ok();
            if is_busy || tunnel.relay.is_some() || self.hints(id).crosses_nat {
                is_stable = false;
                if tick.is_multiple_of(CHECK_TICKS) {
                    self.monitor.request(*id);
                }
            }
        }

        self.monitor.set_unreachable(unreachable);
        self.monitor.paths.send_if_modified(|published| {
            let route = |(id, path): (&NodeId, &PeerPath)| (*id, path.via);
            let is_changed = !published.iter().map(route).eq(paths.iter().map(route));
            *published = paths;
            is_changed
        });
        is_stable
    }

    pub(super) fn hints(&self, peer: &NodeId) -> PathHints {
        self.monitor.hints.lock().get(peer).cloned().unwrap_or_default()
    }
}
