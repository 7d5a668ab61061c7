//! Routes the traffic of external clients for published ports.
//!
//! The ingress node forwards a client's packets unchanged to a node with a task, and replies return on the same path.
//! Only the task's node translates addresses, so the task sees the client's address. All nodes choose the same backend
//! for an unknown connection, so a connection survives when its destination address moves to another node. See
//! `docs/internals/design/0048-published-ports.md`.

pub(crate) mod raw_sockets;
pub(crate) mod return_path;

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use shoal_cluster::address::{Addresses, Block};
use shoal_cluster::id::NodeId;

use crate::firewall::load_balancer::VirtualServices;
use crate::packet::Flow;
use crate::packet::forward::DropReason;

/// The limit on tracked connections, about 30 MB. The oldest are evicted first.
const FLOWS_MAX: usize = 1 << 18;
/// The limit on remembered return paths.
const RETURN_PATHS_MAX: usize = 1 << 12;

/// An IP protocol number and a port number.
pub type PublishedPort = (u8, u16);
/// For each published port, the node of each task and whether the service has sticky sessions.
pub(crate) type Published = BTreeMap<PublishedPort, (Vec<NodeId>, bool)>;

/// Returns the nodes behind each published port.
pub(crate) fn published(virtual_services: &VirtualServices, own: &Block) -> Published {
    let mut published = Published::new();
    for service in virtual_services.services.iter().filter(|service| !service.tasks.is_empty()) {
        let is_local = |(_, task): &(NodeId, Addresses)| own.contains(task.v6.into());
        let only_local = service.prefers_local && service.tasks.iter().any(is_local);
        let tasks = service.tasks.iter().filter(|task| !only_local || is_local(task));
        let nodes: Vec<NodeId> = tasks.map(|(node, _)| *node).collect();

        for port in service.ports.keys() {
            published.insert(*port, (nodes.clone(), service.has_sessions));
        }
    }
    published
}

/// The next hop of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    Peer(NodeId),
    /// The tasks on this host.
    Tasks,
    /// An external client, with this host's address as the source.
    Client,
}

/// The connection state for external clients.
#[derive(Debug)]
pub(crate) struct Ingress {
    own: NodeId,
    /// The backend node of each connection.
    chosen: Recent<Flow, NodeId>,
    /// For each destination address, the peer that most recently forwarded a packet for it.
    return_paths: Recent<IpAddr, NodeId>,
}

impl Ingress {
    pub(crate) fn new(own: NodeId) -> Self {
        Self { own, chosen: Recent::new(FLOWS_MAX), return_paths: Recent::new(RETURN_PATHS_MAX) }
    }

    /// Routes a packet from this host: a client's packet to a local address, or a task's reply to another node's
    /// client. `endpoint` maps an address to its node. A connection whose node is down moves to another node, which
    /// resets it.
    pub(crate) fn outbound(
        &mut self,
        published: &Published,
        flow: &Flow,
        is_own_address: impl Fn(IpAddr) -> bool,
        endpoint: impl Fn(IpAddr) -> Option<NodeId>,
        is_up: impl Fn(&NodeId) -> bool,
    ) -> Result<Next, DropReason> {
        if (flow.is_fragment() || published.contains_key(&flow.reversed().port()))
            && let Some(peer) = self.return_paths.get(&flow.source).or_else(|| endpoint(flow.source))
        {
            return Ok(Next::Peer(peer));
        }

        let nodes = published.get(&flow.port()).filter(|_| is_own_address(flow.destination));
        let (nodes, has_sessions) = nodes.ok_or(DropReason::NoRoute)?;
        let hashed = if *has_sessions { Flow { source_port: 0, destination_port: 0, ..*flow } } else { *flow };
        let kept = self
            .chosen
            .get(flow)
            .filter(|node| flow.is_continuation && if flow.is_tcp() { is_up(node) } else { nodes.contains(node) });
        let node = kept.or_else(|| choose(nodes, &hashed)).ok_or(DropReason::NoRoute)?;

        self.chosen.set(*flow, node);
        Ok(if node == self.own { Next::Tasks } else { Next::Peer(node) })
    }

    /// Routes a packet from `peer`: a client's packet for our tasks, or a task's reply to one of our clients.
    pub(crate) fn inbound(
        &mut self,
        published: &Published,
        peer: NodeId,
        flow: &Flow,
        is_own_address: impl Fn(IpAddr) -> bool,
    ) -> Result<Next, DropReason> {
        let may_be_reply = flow.is_fragment() || published.contains_key(&flow.reversed().port());
        if may_be_reply && is_own_address(flow.source) {
            return Ok(Next::Client);
        }

        if !published.contains_key(&flow.port()) {
            return Err(DropReason::ForeignSource);
        }
        self.return_paths.set(flow.destination, peer);
        Ok(Next::Tasks)
    }
}

/// Chooses a node by rendezvous hashing, so all nodes agree and few connections move when tasks change.
fn choose(nodes: &[NodeId], flow: &Flow) -> Option<NodeId> {
    let client = mix(bits(flow.source) ^ u64::from(flow.source_port) << 48 ^ u64::from(flow.destination_port) << 32);
    let weight = |(task, node): &(u64, &NodeId)| {
        let (words, _) = node.0.as_chunks::<8>();
        mix(client ^ u64::from_be_bytes(words[0]) ^ mix(*task))
    };

    // Tasks on the same node are interchangeable, so they are simply numbered.
    let mut seen = BTreeMap::new();
    let numbered = nodes.iter().map(|node| {
        let task: &mut u64 = seen.entry(node).or_default();
        *task += 1;
        (*task, node)
    });
    numbered.max_by_key(weight).map(|(_, node)| *node)
}

/// Returns a task's rank for a client. Sticky sessions go to the task with the highest rank.
pub fn session_rank(client: IpAddr, task: IpAddr) -> u64 {
    mix(mix(bits(client)) ^ bits(task))
}

fn bits(address: IpAddr) -> u64 {
    match address {
        IpAddr::V4(address) => u64::from(u32::from(address)),
        IpAddr::V6(address) => mix((u128::from(address) >> 64) as u64) ^ u128::from(address) as u64,
    }
}

/// Spreads the bits of a number (the finaliser of `SplitMix64`).
pub(crate) fn mix(value: u64) -> u64 {
    let value = (value ^ value >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ value >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ value >> 31
}

/// An approximate LRU cache with two generations. The older generation is dropped when the newer one is full.
#[derive(Debug)]
struct Recent<Key, Value> {
    current: HashMap<Key, Value>,
    previous: HashMap<Key, Value>,
    half: usize,
}

impl<Key: Copy + Eq + std::hash::Hash, Value: Copy> Recent<Key, Value> {
    fn new(size: usize) -> Self {
        Self { current: HashMap::new(), previous: HashMap::new(), half: size / 2 }
    }

    fn get(&mut self, key: &Key) -> Option<Value> {
        if let Some(value) = self.current.get(key) {
            return Some(*value);
        }

        let value = self.previous.remove(key)?;
        self.set(*key, value);
        Some(value)
    }

    fn set(&mut self, key: Key, value: Value) {
        if self.current.len() >= self.half && !self.current.contains_key(&key) {
            self.previous = std::mem::take(&mut self.current);
        }
        self.current.insert(key, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::packet::TCP;

    const HOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

    fn node(number: u8) -> NodeId {
        NodeId([number; 32])
    }

    fn flow(client: u16, is_continuation: bool) -> Flow {
        let source = IpAddr::from([198, 51, 100, 7]);
        Flow { source, destination: HOST, protocol: TCP, source_port: client, destination_port: 8080, is_continuation }
    }

    fn published(nodes: &[u8]) -> Published {
        [((TCP, 8080), (nodes.iter().copied().map(node).collect(), false))].into()
    }

    fn is_host(address: IpAddr) -> bool {
        address == HOST
    }

    fn ingress_node(own: u8) -> Ingress {
        Ingress::new(node(own))
    }

    #[test]
    fn replies_return_through_the_ingress_node() {
        let mut first = ingress_node(1);
        let mut second = ingress_node(2);
        let ports = published(&[2]);

        let there = flow(40_000, false);
        assert_eq!(first.outbound(&ports, &there, is_host, |_| None, |_| true), Ok(Next::Peer(node(2))));
        assert_eq!(second.inbound(&ports, node(1), &there, |_| false), Ok(Next::Tasks));

        let back = there.reversed();
        assert_eq!(second.outbound(&ports, &back, |_| false, |_| None, |_| true), Ok(Next::Peer(node(1))));
        assert_eq!(first.inbound(&ports, node(2), &back, is_host), Ok(Next::Client));

        // The address moved to a third node.
        assert_eq!(second.inbound(&ports, node(3), &there, |_| false), Ok(Next::Tasks));
        assert_eq!(second.outbound(&ports, &back, |_| false, |_| None, |_| true), Ok(Next::Peer(node(3))));

        // A node that has just started falls back to its peers' endpoint addresses.
        assert_eq!(
            ingress_node(2).outbound(&ports, &back, |_| false, |_| Some(node(1)), |_| true),
            Ok(Next::Peer(node(1)))
        );
    }

    #[test]
    fn fragments_of_replies_follow_the_first() {
        let mut first = ingress_node(1);
        let mut second = ingress_node(2);
        let ports = published(&[2]);

        let there = flow(40_000, false);
        assert_eq!(second.inbound(&ports, node(1), &there, |_| false), Ok(Next::Tasks));
        let fragment = Flow { source_port: 0, destination_port: 0, ..there.reversed() };
        assert_eq!(second.outbound(&ports, &fragment, |_| false, |_| None, |_| true), Ok(Next::Peer(node(1))));
        assert_eq!(first.inbound(&ports, node(2), &fragment, is_host), Ok(Next::Client));
        assert_eq!(second.inbound(&ports, node(1), &fragment.reversed(), |_| false), Err(DropReason::ForeignSource));
    }

    #[test]
    fn drops_unrelated_traffic() {
        let mut ingress = ingress_node(1);
        let ports = published(&[2]);

        let other = Flow { destination_port: 22, ..flow(40_000, false) };
        assert_eq!(ingress.outbound(&ports, &other, is_host, |_| None, |_| true), Err(DropReason::NoRoute));
        assert_eq!(ingress.inbound(&ports, node(2), &other, |_| false), Err(DropReason::ForeignSource));
        let forged = flow(40_000, false).reversed();
        assert_eq!(ingress.inbound(&ports, node(2), &forged, |_| false), Err(DropReason::ForeignSource));
        assert_eq!(
            ingress.outbound(&ports, &other.reversed(), |_| false, |_| None, |_| true),
            Err(DropReason::NoRoute)
        );
    }

    #[test]
    fn open_connections_keep_their_node() {
        let mut ingress = ingress_node(1);
        let previous = published(&[2, 3, 4]);
        let after = published(&[3, 4, 5]);
        let to = |ingress: &mut Ingress, ports: &Published, flow: Flow| {
            ingress.outbound(ports, &flow, is_host, |_| None, |_| true).expect("there are tasks")
        };

        let clients = 1_000..2_000;
        let chosen: Vec<Next> = clients.clone().map(|port| to(&mut ingress, &previous, flow(port, false))).collect();
        for node in [2, 3, 4].map(node) {
            let share = chosen.iter().filter(|next| **next == Next::Peer(node)).count();
            assert!((250..420).contains(&share), "{share} of 1000");
        }

        let later: Vec<Next> = clients.clone().map(|port| to(&mut ingress, &after, flow(port, true))).collect();
        assert_eq!(later, chosen, "they are open");

        let dead = flow(1_000, true);
        let next = ingress.outbound(&after, &dead, is_host, |_| None, |_| false);
        assert!(next.is_ok_and(|next| next != Next::Peer(node(2))), "its node has died");

        // A different ingress node has no state, but picks the same backend for most connections.
        let elsewhere: Vec<Next> = clients.map(|port| to(&mut ingress_node(9), &after, flow(port, true))).collect();
        let moved = chosen.iter().zip(&elsewhere).filter(|(here, there)| here != there).count();
        let lost = chosen.iter().filter(|next| **next == Next::Peer(node(2))).count();
        assert!(moved < lost + 300, "{moved} moved, {lost} had to");
    }

    #[test]
    fn cache_keeps_recently_used_entries() {
        let mut recent = Recent::new(4);
        for number in 0..100 {
            recent.set(number, number);
            assert_eq!(recent.get(&0), Some(0));
        }
        assert_eq!(recent.get(&50), None);
        assert!(recent.current.len() + recent.previous.len() <= 4);
    }
}
