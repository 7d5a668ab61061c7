//! Searches for a path to one peer: at its other addresses, at the addresses that other nodes see, and through relays.
//!
//! The candidates race with their QUIC handshakes, and only the winner exchanges hellos. Both nodes search at the same
//! time from their tunnel ports, which punches holes into their routers. See `docs/internals/protocol.md#paths`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use quinn::Connection;
use shoal_cluster::hash;
use shoal_cluster::id::NodeId;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::paths::PathState;
use super::relay_handshakes::Permit;
use super::{Peer, Peers};
use crate::tunnel::lookup::Lookup;
use crate::tunnel::relay::is_relayed;

/// The timeout for the handshake with one candidate, and for the hellos.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// The head start of the advertised address, if there is no sign of NAT.
const ADVERTISED_HEAD_START: Duration = Duration::from_secs(1);
/// The head start grows with the cluster, because a node that starts must complete a handshake with every peer.
const HEAD_START_PER_PEER: Duration = Duration::from_millis(50);
const HEAD_START_MAX: Duration = Duration::from_secs(4);
/// The delays that let a LAN address win over a public address, that over a relay, and that over a failed relay.
const OBSERVED_DELAY: Duration = Duration::from_millis(50);
const RELAY_DELAY: Duration = Duration::from_millis(150);
const FAILED_RELAY_DELAY: Duration = Duration::from_millis(750);
/// A stalled tunnel has this long, plus a round trip, to answer a last probe.
const LAST_PROBE_TIMEOUT: Duration = Duration::from_millis(50);
/// The delay before a working path is challenged, if another path is unlikely to be better.
const SETTLE_TIME: Duration = Duration::from_secs(20);
/// Each round asks this many preferred peers, and as many of the other peers in rotation.
const ASKED: usize = 4;
/// The limit on concurrent handshakes through relays.
const RELAYS_MAX: usize = 4;
/// The limits on the dials to addresses that one member has named.
const DIALS_PER_SECOND: f64 = 1.0;
const DIALS_BURST: f64 = 32.0;

/// The reason for a search. A tunnel is identified by the time at which it was established.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    Missing,
    /// The tunnel has stopped answering.
    Stalled(Instant),
    /// The tunnel works through a relay.
    Relayed(Instant),
    /// The tunnel is direct, but not to the advertised address.
    Elsewhere(Instant),
}

impl Need {
    pub(super) fn is_outage(self) -> bool {
        matches!(self, Self::Missing | Self::Stalled(_))
    }

    /// Returns the pause after a round.
    fn pause(self, round: usize) -> Duration {
        match (self, round) {
            (Self::Missing | Self::Stalled(_), 0..12) => Duration::from_millis(250),
            (Self::Missing | Self::Stalled(_), 12..24) => Duration::from_secs(1),
            (Self::Missing | Self::Stalled(_), _) => Duration::from_secs(4),
            // The hole that one side has punched must still be open when the other side dials.
            (Self::Relayed(_), _) => Duration::from_secs(1 << round.min(4)),
            (Self::Elsewhere(_), _) => Duration::from_mins(1),
        }
    }
}

/// A peer's response to a lookup.
struct Response {
    from: NodeId,
    address: SocketAddr,
    can_relay: bool,
}

/// A running search, which stops when this handle is dropped.
pub(super) struct SearchHandle {
    pub(super) need: Need,
    responses: mpsc::Sender<Response>,
    task: AbortHandle,
}

impl SearchHandle {
    pub(super) fn start(peers: &Arc<Peers>, peer: NodeId, need: Need, path: &PathState, peer_count: usize) -> Self {
        let head_start = (ADVERTISED_HEAD_START + HEAD_START_PER_PEER * peer_count as u32).min(HEAD_START_MAX);
        let delay = match need {
            Need::Missing if path.relay.is_none() && !peers.hints(&peer).crosses_nat => head_start,
            Need::Relayed(_) if path.is_flapping => SETTLE_TIME,
            Need::Elsewhere(_) => SETTLE_TIME,
            Need::Missing | Need::Stalled(_) | Need::Relayed(_) => Duration::ZERO,
        };
        let search = Search {
            peers: Arc::clone(peers),
            peer,
            need,
            failed_relay: path.relay.filter(|_| matches!(need, Need::Stalled(_))),
            asked: BTreeSet::new(),
            dialling: BTreeSet::new(),
            attempts: JoinSet::new(),
        };

        let (responses, received) = mpsc::channel(2 * ASKED);
        Self { need, responses, task: tokio::spawn(search.run(delay, received)).abort_handle() }
    }
}

impl Drop for SearchHandle {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Search {
    peers: Arc<Peers>,
    peer: NodeId,
    need: Need,
    failed_relay: Option<NodeId>,
    /// The peers from which a response is expected.
    asked: BTreeSet<NodeId>,
    dialling: BTreeSet<SocketAddr>,
    attempts: JoinSet<(SocketAddr, Option<Connection>)>,
}

impl Search {
    async fn run(mut self, delay: Duration, mut responses: mpsc::Receiver<Response>) {
        let mut round = 0;
        let mut next_round = Instant::now() + delay;

        loop {
            tokio::select! {
                () = sleep_until(next_round) => {
                    if self.is_needed() {
                        self.dial_known_addresses();
                        self.ask(round);
                    }
                    next_round = Instant::now() + self.need.pause(round);
                    round += 1;
                }
                Some(response) = responses.recv() => self.follow(&response),
                Some(Ok((address, connection))) = self.attempts.join_next() => {
                    self.dialling.remove(&address);
                    if let Some(connection) = connection {
                        self.adopt(connection).await;
                    }
                }
            }
        }
    }

    fn is_needed(&self) -> bool {
        self.peers.state().peers.get(&self.peer).and_then(Peer::need) == Some(self.need)
    }

    fn dial_known_addresses(&mut self) {
        let Some(endpoint) = self.peers.endpoint_of(&self.peer) else { return };
        let mut hints = self.peers.hints(&self.peer);

        if let Need::Elsewhere(_) = self.need {
            hints.observed.clear();
            if self.peers.tunnel(&self.peer).is_some_and(|tunnel| hints.interfaces.contains(&tunnel.address())) {
                hints.interfaces.clear();
            }
        }

        // A restarted peer cannot dial through NAT, and QUIC would repeat a lost handshake only after a second.
        if hints.crosses_nat && self.need.is_outage() {
            self.dialling.remove(hints.observed.first().unwrap_or(&endpoint));
        }
        for address in hints.observed {
            self.dial_direct(address, self.peer, OBSERVED_DELAY);
        }

        // Without NAT, the regular dialler restores a missing tunnel to the advertised address. It would leave a
        // stalled tunnel until the idle timeout, but only a new connection moves the accepting side to another port.
        if hints.crosses_nat || self.need != Need::Missing {
            self.dial_direct(endpoint, self.peer, Duration::ZERO);
        }
        for address in hints.interfaces {
            self.dial_direct(address, self.peer, Duration::ZERO);
        }
    }

    /// Sends lookups. Peers that are reached at their advertised address are preferred, because they are often public.
    fn ask(&mut self, round: usize) {
        if let Need::Elsewhere(_) = self.need {
            return;
        }

        let relays = if self.need.is_outage() { self.peers.require_relays(&self.peer) } else { BTreeSet::new() };
        let mut tunnels = Vec::new();
        for (id, peer) in self.peers.state().peers.iter().filter(|(id, _)| **id != self.peer) {
            if let Some(tunnel) = peer.up.as_ref().filter(|up| up.relay.is_none()) {
                let nodes = [&self.peers.identity.node, &self.peer, id];
                let rank = hash::quick(nodes.into_iter().flat_map(|node| &node.0[..4]).map(|byte| u64::from(*byte)));
                tunnels.push(((tunnel.address() != peer.endpoint, !relays.contains(id), rank), Arc::clone(tunnel)));
            }
        }
        tunnels.sort_unstable_by_key(|(order, _)| *order);

        if let Some(others) = tunnels.get_mut(ASKED..).filter(|others| !others.is_empty()) {
            others.rotate_left(round * ASKED % others.len());
        }
        for (_, tunnel) in tunnels.iter().take(2 * ASKED) {
            self.asked.insert(tunnel.peer);
            // The next round repeats a request that is lost.
            let _ = tunnel.connection.send_datagram(Lookup::Request { node: self.peer }.encode().into());
        }
    }

    fn follow(&mut self, response: &Response) {
        if !self.asked.remove(&response.from) {
            return;
        }
        if self.peers.endpoint_of(&self.peer) != Some(response.address) {
            self.dial_direct(response.address, response.from, OBSERVED_DELAY);
        }

        let relays = self.dialling.iter().filter(|address| is_relayed(**address)).count();
        if response.can_relay
            && self.need.is_outage()
            && relays < RELAYS_MAX
            && let Some(address) = self.peers.relays.address(&response.from, &self.peer)
            && let Some(permit) = self.peers.relayed_dials.admit(self.needs_relay())
        {
            let delay = if self.failed_relay == Some(response.from) { FAILED_RELAY_DELAY } else { RELAY_DELAY };
            self.dial(address, delay, Some(permit));
        }
    }

    /// Returns `false` for a missing tunnel without NAT, which usually means that one of the two nodes is slow.
    ///
    /// After a link has broken, many relays offer paths that no longer work, and a limit would delay the others.
    fn needs_relay(&self) -> bool {
        self.need != Need::Missing || self.peers.hints(&self.peer).crosses_nat
    }

    /// Dials an address that may belong to anyone, within the budget of the member that named it.
    fn dial_direct(&mut self, address: SocketAddr, named_by: NodeId, delay: Duration) {
        if self.dialling.contains(&address) || !is_dialable(address) || self.peers.is_in_overlay(address.ip()) {
            return;
        }

        let is_allowed = self.peers.state().peers.get_mut(&named_by).is_some_and(|Peer { path, .. }| {
            let budget = if named_by == self.peer { &mut path.own_dials } else { &mut path.reported_dials };
            budget.spend(1.0, DIALS_PER_SECOND, DIALS_BURST, Instant::now().into_std())
        });
        if is_allowed {
            self.dial(address, delay, None);
        }
    }

    fn dial(&mut self, address: SocketAddr, delay: Duration, permit: Option<Permit>) {
        if !self.dialling.insert(address) {
            return;
        }

        let peers = Arc::clone(&self.peers);
        let peer = self.peer;
        self.attempts.spawn(async move {
            sleep(delay).await;
            let connection = timeout(ATTEMPT_TIMEOUT, peers.connect(peer, address)).await.ok().and_then(Result::ok);
            drop(permit);
            tracing::debug!(%peer, %address, works = connection.is_some(), "tried a path to a peer");
            (address, connection)
        });
    }

    /// Turns a connection into the peer's tunnel, unless the reason for this search has gone.
    async fn adopt(&mut self, connection: Connection) {
        // A peer that was only busy now answers on its old path too.
        if let Need::Stalled(_) = self.need
            && let Some(tunnel) = self.peers.open_tunnel(&self.peer).filter(|tunnel| tunnel.is_stalled())
        {
            self.peers.probe_tunnel(&tunnel);
            sleep(LAST_PROBE_TIMEOUT + tunnel.connection.rtt()).await;
        }
        if !self.is_needed() {
            return;
        }

        let peers = Arc::clone(&self.peers);
        let peer = self.peer;
        // The peer switches when it gets the hello, so the exchange must finish even if this search is stopped.
        let hellos =
            tokio::spawn(async move { timeout(ATTEMPT_TIMEOUT, peers.establish(peer, connection, true)).await });
        let result = hellos.await;
        tracing::debug!(%peer, need = ?self.need, ?result, "found a path to a peer");
    }
}

impl Peers {
    /// Handles a lookup message from the tunnel to `from`.
    pub(crate) fn handle_lookup(&self, from: NodeId, lookup: Lookup) {
        match lookup {
            Lookup::Request { node } => {
                let found = self.tunnel(&node).filter(|tunnel| tunnel.relay.is_none() && tunnel.is_working());
                let Some((found, asker)) = found.zip(self.tunnel(&from)) else { return };

                let can_relay = self.relays.can_relay([&from, &node]);
                let response = Lookup::Response { node, address: found.address(), can_relay };
                // The peer asks again if the response is lost.
                let _ = asker.connection.send_datagram(response.encode().into());
            }
            Lookup::Response { node, address, can_relay } => {
                if let Some(search) = self.state().peers.get(&node).and_then(|peer| peer.path.search.as_ref()) {
                    // A full queue already holds enough candidates.
                    let _ = search.responses.try_send(Response { from, address, can_relay });
                }
            }
        }
    }

    /// Returns `true` if `address` is inside the overlay, where a tunnel would have to carry itself.
    fn is_in_overlay(&self, address: IpAddr) -> bool {
        self.table().is_ok_and(|table| table.contains(address))
    }
}

/// Returns `true` if another machine can have this address.
fn is_dialable(address: SocketAddr) -> bool {
    let ip = address.ip().to_canonical();
    let is_special = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(is_special || ip.is_loopback() || ip.is_multicast() || ip.is_unspecified() || address.port() == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn special_addresses_are_not_candidates() {
        for address in ["127.0.0.1:1", "[::ffff:127.0.0.1]:1", "239.0.0.1:1", "[fe80::1]:1", "0.0.0.0:1", "192.0.2.1:0"]
        {
            assert!(!is_dialable(address.parse().unwrap()), "{address}");
        }
        assert!(is_dialable("192.0.2.1:7946".parse().unwrap()));
    }
}
