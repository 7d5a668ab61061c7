//! Decides which peers need a tunnel. In a small cluster, all of them do.
//!
//! An *idle* peer has no tunnel and is not dialled until a packet needs it. A tunnel is closed only if neither side
//! needs it, so nodes do not have to agree on anything else. See `docs/internals/protocol.md#tunnels-on-demand`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::{Duration, Instant};

use bytes::Bytes;
use shoal_cluster::id::NodeId;
use shoal_cluster::membership::host_check::CHECKERS;

use super::search::Need;
use super::{Peer, Peers, State};
use crate::tunnel::budget::Budget;
use crate::tunnel::endpoint::Close;

/// The QUIC datagram which says that its sender does not need the tunnel. Lookups start with 1 and 2.
pub(crate) const IDLE_NOTICE: &[u8] = &[3];
/// The notice is sent in this many consecutive ticks, and then once per idle timeout. If the peer's close was lost,
/// QUIC answers the next notice with a reset.
const NOTICES_BURST: f64 = 3.0;
/// A search asks this many ring neighbours on each side of its peer to relay.
const RELAYS_PER_SIDE: usize = 2;

/// This node's need for a tunnel to one peer.
#[derive(Default)]
pub(super) struct Demand {
    /// The last time at which the tunnel was needed, or `None` while the peer is idle.
    needed_at: Option<Instant>,
    /// Whether the tunnel is needed even without traffic.
    is_kept: bool,
    /// Whether there was a packet for the peer since it was last idle.
    has_traffic: bool,
    /// The nodes that the search for a missing or broken path asks to relay.
    relays: BTreeSet<NodeId>,
    notices: Budget,
}

impl Demand {
    pub(super) fn is_idle(&self) -> bool {
        self.needed_at.is_none()
    }

    pub(super) fn has_expired(&self, idle_timeout: Duration) -> bool {
        !self.is_kept && self.needed_at.is_none_or(|at| at.elapsed() >= idle_timeout)
    }
}

impl Peers {
    /// Records that there is a packet for a peer, and dials the peer if it is idle.
    pub(crate) fn record_traffic(&self, id: NodeId) {
        if let Some(peer) = self.state().peers.get_mut(&id) {
            peer.demand.has_traffic = true;
            self.require(id, peer);
        }
    }

    /// Restarts a peer's idle timeout. An idle peer is then dialled until it answers, so that a broken path stays
    /// known although load balancers send it no more packets.
    pub(super) fn require(&self, id: NodeId, peer: &mut Peer) {
        if peer.demand.needed_at.replace(Instant::now()).is_none() {
            self.counters.set_connected(id, false);
            peer.changed.notify_one();
            self.needs_tick.notify_one();
        }
    }

    pub(super) fn is_idle(&self, id: &NodeId) -> bool {
        self.state().peers.get(id).is_some_and(|peer| peer.demand.is_idle())
    }

    /// Opens the tunnels that are needed without traffic, and offers to close the tunnels that are not needed.
    pub(super) fn update_demand(&self, state: &mut State) {
        let mesh = self.identity.mesh;
        let mut kept = neighbours(&state.peers, &self.identity.node, CHECKERS.min(mesh.full_mesh_limit / 2));
        for peer in state.peers.values_mut() {
            if !peer.need().is_some_and(Need::is_outage) {
                peer.demand.relays.clear();
            }
            kept.extend(&peer.demand.relays);
            kept.extend(peer.path.relay);
        }

        let mut keeps_all = self.is_small_cluster(state);
        for (id, hints) in self.monitor.hints.lock().iter() {
            // Other nodes cannot dial a node behind NAT when they need it.
            keeps_all |= hints.sees_us_translated;
            if hints.crosses_nat {
                kept.insert(*id);
            }
        }

        for (id, peer) in &mut state.peers {
            let is_stalled = peer.up.as_ref().is_some_and(|tunnel| tunnel.is_stalled());
            peer.demand.is_kept = keeps_all || kept.contains(id) || peer.path.relay.is_some() || is_stalled;

            if peer.demand.is_kept {
                self.require(*id, peer);
            } else if let Some(tunnel) = &peer.up
                && peer.demand.has_expired(mesh.idle_timeout)
                && peer.demand.notices.spend(
                    1.0,
                    mesh.idle_timeout.as_secs_f64().recip(),
                    NOTICES_BURST,
                    Instant::now(),
                )
            {
                // Sending fails only if the connection has just been closed.
                let _ = tunnel.connection.send_datagram(Bytes::from_static(IDLE_NOTICE));
            }
        }
    }

    /// Closes the tunnel to a peer that does not need it, unless this node needs it.
    pub(crate) fn handle_idle_notice(&self, from: NodeId) {
        if let Some(peer) = self.state().peers.get(&from)
            && let Some(tunnel) = &peer.up
            && peer.demand.has_expired(self.identity.mesh.idle_timeout)
        {
            Close::Idle.close(&tunnel.connection);
        }
    }

    /// Requests tunnels to some ring neighbours of an unreachable peer, and returns them. In a large cluster, they
    /// may be the only nodes that have a tunnel to it.
    pub(super) fn require_relays(&self, id: &NodeId) -> BTreeSet<NodeId> {
        let mut state = self.state();
        // If relays got relays too, a node without UDP would dial its way around the whole ring.
        let has_traffic = state.peers.get(id).is_some_and(|peer| peer.demand.has_traffic);
        if self.is_small_cluster(&state) || !has_traffic {
            return BTreeSet::new();
        }

        let relays = neighbours(&state.peers, id, RELAYS_PER_SIDE);
        if let Some(peer) = state.peers.get_mut(id) {
            peer.demand.relays.clone_from(&relays);
        }
        relays
    }

    fn is_small_cluster(&self, state: &State) -> bool {
        state.peers.len() < self.identity.mesh.full_mesh_limit
    }
}

/// Returns the nearest nodes on both sides of `node` on the ring of ids.
fn neighbours<T>(nodes: &BTreeMap<NodeId, T>, node: &NodeId, per_side: usize) -> BTreeSet<NodeId> {
    let ring = nodes.range((Excluded(*node), Unbounded)).chain(nodes.range(..*node)).map(|(id, _)| *id);
    ring.clone().take(per_side).chain(ring.rev().take(per_side)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbours_wrap_around_and_exclude_the_node() {
        let node = |number| NodeId([number; 32]);
        let nodes: BTreeMap<_, _> = (0..10).map(|number| (node(number), ())).collect();

        assert_eq!(neighbours(&nodes, &node(1), 2), [9, 0, 2, 3].map(node).into());
        assert_eq!(neighbours(&nodes, &node(20), 1), [9, 0].map(node).into());
        assert_eq!(neighbours(&nodes, &node(1), 20).len(), 9);
    }
}
