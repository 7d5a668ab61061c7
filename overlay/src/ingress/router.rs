//! Decides where each packet of an external client goes, and remembers the choice. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use shoal_cluster::address::Block;
use shoal_cluster::id::NodeId;

use super::Next;
use super::hashing::choose;
use super::recent::Recent;
use crate::firewall::load_balancer::{ForwardedPort, PublishedPort, VirtualServices};
use crate::packet::Flow;
use crate::packet::transport::{FIN, Header, RST, TcpFields};

/// The limit on tracked connections, about 40 MB. The oldest are evicted first.
const FLOWS_MAX: usize = 1 << 18;
/// The limit on remembered return paths, and on datagrams whose fragments are in transit.
const PATHS_MAX: usize = 1 << 12;

/// The published ports and the nodes behind them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Published {
    ports: BTreeMap<PublishedPort, Targets>,
    down: BTreeSet<NodeId>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Targets {
    /// The node of each task that accepts IPv4 clients, and of each task that accepts IPv6 clients.
    v4: Vec<NodeId>,
    v6: Vec<NodeId>,
    has_sessions: bool,
    /// The first and last address of each network from which clients may connect. `None` allows all clients.
    allowed: Option<Vec<(IpAddr, IpAddr)>>,
}

/// The backend of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Choice {
    node: NodeId,
    /// The client's last TCP segment, from which a reset can be built.
    last: Option<TcpFields>,
    /// Whether the client has learned that the TCP connection is over.
    is_closed: bool,
}

/// The reason why a packet from this host is not forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    /// The packet does not belong to a published port, or must wait for a task.
    NoRoute,
    NotAllowed,
    /// The node of the connection's task is down.
    Down,
}

/// The state that one daemon passes to the next, so that open connections stay with their tasks.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct IngressState {
    published: Published,
    chosen: Vec<(Flow, Choice)>,
    return_paths: Vec<(IpAddr, NodeId)>,
}

/// The connection state for external clients.
#[derive(Debug)]
pub(super) struct Router {
    own: NodeId,
    published: Published,
    chosen: Recent<Flow, Choice>,
    /// The next hop of each fragmented datagram, by its source, destination and id. Only its first fragment has ports.
    fragments: Recent<(IpAddr, IpAddr, u32), Next>,
    /// For each destination address, the peer that most recently forwarded a packet for it.
    return_paths: Recent<IpAddr, NodeId>,
}

impl Published {
    pub(super) fn new(virtual_services: &VirtualServices, own: &Block) -> Self {
        let targets = |port: &ForwardedPort| {
            let nodes = |is_ipv4| port.candidates(own, is_ipv4).iter().map(|backend| backend.node).collect();
            let allowed = port.allowed.as_ref();
            Targets {
                v4: nodes(true),
                v6: nodes(false),
                has_sessions: port.has_sessions,
                allowed: allowed
                    .map(|all| all.iter().map(|network| (network.network(), network.broadcast())).collect()),
            }
        };

        Self {
            ports: virtual_services.ports.iter().map(|(number, port)| (*number, targets(port))).collect(),
            down: virtual_services.down.keys().copied().collect(),
        }
    }
}

impl Targets {
    fn allows(&self, client: IpAddr) -> bool {
        self.allowed
            .as_ref()
            .is_none_or(|allowed| allowed.iter().any(|(first, last)| (first..=last).contains(&&client)))
    }

    /// Returns the backend node of a connection, given its previous one.
    fn node_for(&self, header: &Header, previous: Option<NodeId>) -> Result<NodeId, Refusal> {
        let flow = &header.flow;
        // An open TCP connection cannot move, so it stays with its task whatever has changed.
        let is_open = header.tcp.is_some_and(|tcp| !tcp.is_initial());
        if let Some(node) = previous.filter(|_| is_open) {
            return Ok(node);
        }
        if !self.allows(flow.source) {
            return Err(Refusal::NotAllowed);
        }

        // A task that has stopped listening on IPv6 may still have open connections.
        let nodes = if flow.source.is_ipv4() || is_open && self.v6.is_empty() { &self.v4 } else { &self.v6 };
        let hashed = if self.has_sessions { Flow { source_port: 0, destination_port: 0, ..*flow } } else { *flow };
        let kept = previous.filter(|node| !flow.is_tcp() && nodes.contains(node));
        kept.or_else(|| choose(nodes, &hashed)).ok_or(Refusal::NoRoute)
    }
}

impl Router {
    pub(super) fn new(own: NodeId) -> Self {
        Self {
            own,
            published: Published::default(),
            chosen: Recent::new(FLOWS_MAX),
            fragments: Recent::new(PATHS_MAX),
            return_paths: Recent::new(PATHS_MAX),
        }
    }

    /// Replaces the published ports. Returns the open TCP connections whose nodes have just gone down.
    pub(super) fn set_published(&mut self, published: Published) -> Vec<(Flow, TcpFields)> {
        let failed: BTreeSet<NodeId> = published.down.difference(&self.published.down).copied().collect();
        self.published = published;
        if failed.is_empty() {
            return Vec::new();
        }

        let lost = self.chosen.iter().filter(|(_, choice)| !choice.is_closed && failed.contains(&choice.node));
        // A client that is still connecting will get another task when it sends its first segment again.
        lost.filter_map(|(flow, choice)| Some((flow, choice.last.filter(|last| !last.is_initial())?))).collect()
    }

    /// Routes a packet from this host: a client's packet to a local address, or a task's reply to another node's
    /// client. `endpoint` maps an address to its node.
    pub(super) fn outbound(
        &mut self,
        header: &Header,
        is_own_address: impl Fn(IpAddr) -> bool,
        endpoint: impl Fn(IpAddr) -> Option<NodeId>,
    ) -> Result<Next, Refusal> {
        let flow = &header.flow;
        let datagram = header.fragment.map(|fragment| (flow.source, flow.destination, fragment.id));
        if header.is_later_fragment() {
            return datagram.and_then(|datagram| self.fragments.get(&datagram)).ok_or(Refusal::NoRoute);
        }

        let is_from_port = self.published.ports.contains_key(&flow.reversed().port());
        let ingress_node = is_from_port.then(|| self.return_paths.get(&flow.source).or_else(|| endpoint(flow.source)));
        let next = match ingress_node.flatten() {
            Some(peer) => Next::Peer(peer),
            None => self.route_request(header, is_own_address)?,
        };

        if let Some(datagram) = datagram {
            self.fragments.set(datagram, next);
        }
        Ok(next)
    }

    fn route_request(&mut self, header: &Header, is_own_address: impl Fn(IpAddr) -> bool) -> Result<Next, Refusal> {
        let flow = &header.flow;
        let targets = self.published.ports.get(&flow.port()).filter(|_| is_own_address(flow.destination));
        let previous = self.chosen.get(flow);
        let node = targets.ok_or(Refusal::NoRoute)?.node_for(header, previous.map(|choice| choice.node))?;
        if self.published.down.contains(&node) {
            return Err(Refusal::Down);
        }

        let was_closed = previous.is_some_and(|choice| choice.is_closed);
        let is_closed = header.tcp.is_some_and(|tcp| tcp.flags & RST != 0 || was_closed && !tcp.is_initial());
        self.chosen.set(*flow, Choice { node, last: header.tcp, is_closed });
        Ok(if node == self.own { Next::Tasks } else { Next::Peer(node) })
    }

    /// Routes a packet from `peer`: a client's packet for our tasks, or a task's reply to one of our clients.
    pub(super) fn inbound(
        &mut self,
        peer: NodeId,
        header: &Header,
        is_own_address: impl Fn(IpAddr) -> bool,
    ) -> Option<Next> {
        let flow = &header.flow;
        if header.is_later_fragment() {
            // The kernel discards these fragments unless the first one, whose ports are checked, arrives too.
            let is_request = self.return_paths.get(&flow.destination) == Some(peer);
            return if is_request { Some(Next::Tasks) } else { is_own_address(flow.source).then_some(Next::Client) };
        }

        if self.published.ports.contains_key(&flow.reversed().port()) && is_own_address(flow.source) {
            if header.tcp.is_some_and(|tcp| tcp.flags & (FIN | RST) != 0)
                && let Some(choice) = self.chosen.get(&flow.reversed())
            {
                self.chosen.set(flow.reversed(), Choice { is_closed: true, ..choice });
            }
            return Some(Next::Client);
        }

        self.published.ports.contains_key(&flow.port()).then(|| {
            self.return_paths.set(flow.destination, peer);
            Next::Tasks
        })
    }

    pub(super) fn state(&self) -> IngressState {
        // The kernel tracks the TCP connections of local tasks.
        let is_needed =
            |(flow, choice): &(Flow, Choice)| !flow.is_tcp() || !choice.is_closed && choice.node != self.own;
        IngressState {
            published: self.published.clone(),
            chosen: self.chosen.iter().filter(is_needed).collect(),
            return_paths: self.return_paths.iter().collect(),
        }
    }

    pub(super) fn restore(&mut self, state: IngressState) {
        self.published = state.published;
        for (flow, choice) in state.chosen {
            self.chosen.set(flow, choice);
        }
        for (address, peer) in state.return_paths {
            self.return_paths.set(address, peer);
        }
    }
}

#[cfg(test)]
mod tests;
