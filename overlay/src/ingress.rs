//! Published ports: packets of clients outside go from the node that they reach to one with a task, as they are, and
//! the replies go back through the node to which the client had sent them.
//!
//! Input: packets that are not from task to task, and which nodes have tasks behind each port. Output: where each
//! goes. Only the node of the task translates addresses, so the task sees the client's, and a connection goes on when
//! its address moves to another node: without a note of a connection all nodes choose alike. See
//! `docs/design/0048-client-addresses.md`.

pub(crate) mod raw_sockets;
pub(crate) mod return_path;

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use shoal_cluster::address::{Addresses, Block};
use shoal_cluster::id::NodeId;

use crate::firewall::load_balancer::VirtualServices;
use crate::packet::Flow;
use crate::packet::forward::DropReason;

/// How many connections are noted before the oldest are forgotten: about 30 MB.
const FLOWS_MAX: usize = 1 << 18;
/// How many addresses of other nodes are known at most.
const WAYS_MAX: usize = 1 << 12;

/// A port that clients outside use: the number of its protocol in IP headers, and its own.
pub type PublishedPort = (u8, u16);
/// The nodes behind each published port: as often as they have tasks. And whether its service has sessions.
pub(crate) type Published = BTreeMap<PublishedPort, (Vec<NodeId>, bool)>;

/// Returns the nodes behind each published port.
pub(crate) fn published(virtual_services: &VirtualServices, own: &Block) -> Published {
    let mut published = Published::new();
    for virtual_service in virtual_services.services.iter().filter(|virtual_service| !virtual_service.tasks.is_empty())
    {
        let is_near = |(_, task): &&(NodeId, Addresses)| own.contains(task.v6.into());
        let prefers_near = virtual_service.prefers_local && virtual_service.tasks.iter().any(|task| is_near(&task));
        let tasks = virtual_service.tasks.iter().filter(|task| !prefers_near || is_near(task));
        let nodes: Vec<NodeId> = tasks.map(|(node, _)| *node).collect();
        published
            .extend(virtual_service.ports.keys().map(|port| (*port, (nodes.clone(), virtual_service.has_sessions))));
    }
    published
}

/// Where a packet goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// To this peer.
    Peer(NodeId),
    /// To the tasks of this host.
    Tasks,
    /// To a client, in the name of this host.
    Client,
}

/// What this node knows of connections from outside.
#[derive(Debug)]
pub(crate) struct Ingress {
    own: NodeId,
    /// Which node each connection went to.
    chosen: Recent<Flow, NodeId>,
    /// Through which peer packets to each address last came here.
    ways: Recent<IpAddr, NodeId>,
}

impl Ingress {
    pub(crate) fn new(own: NodeId) -> Self {
        Self { own, chosen: Recent::new(FLOWS_MAX), ways: Recent::new(WAYS_MAX) }
    }

    /// Decides about a packet that this host wants carried: of a client to an address of this host, or a reply of a
    /// task to a client of another node. `endpoint` finds the node that is reached at an address. A connection to a
    /// node that is not up goes to another one, which breaks it off.
    pub(crate) fn outbound(
        &mut self,
        published: &Published,
        flow: &Flow,
        is_own_address: impl Fn(IpAddr) -> bool,
        endpoint: impl Fn(IpAddr) -> Option<NodeId>,
        is_up: impl Fn(&NodeId) -> bool,
    ) -> Result<Next, DropReason> {
        if (flow.is_fragment() || published.contains_key(&flow.reversed().port()))
            && let Some(way) = self.ways.get(&flow.source).or_else(|| endpoint(flow.source))
        {
            return Ok(Next::Peer(way));
        }
        let nodes = published.get(&flow.port()).filter(|_| is_own_address(flow.destination));
        let (nodes, has_sessions) = nodes.ok_or(DropReason::NoRoute)?;
        let counts = if *has_sessions { Flow { source_port: 0, destination_port: 0, ..*flow } } else { *flow };
        let kept = self
            .chosen
            .get(flow)
            .filter(|node| flow.goes_on && if flow.is_tcp() { is_up(node) } else { nodes.contains(node) });
        let node = kept.or_else(|| choose(nodes, &counts)).ok_or(DropReason::NoRoute)?;
        self.chosen.set(*flow, node);
        Ok(if node == self.own { Next::Tasks } else { Next::Peer(node) })
    }

    /// Decides about a packet that `peer` sent: of one of its clients to our tasks, or of one of its tasks to a client
    /// of ours.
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
        self.ways.set(flow.destination, peer);
        Ok(Next::Tasks)
    }
}

/// Chooses a node for a connection: every node comes to the same, and as few as possible move when tasks come and go.
fn choose(nodes: &[NodeId], flow: &Flow) -> Option<NodeId> {
    let client = mix(bits(flow.source) ^ u64::from(flow.source_port) << 48 ^ u64::from(flow.destination_port) << 32);
    let weight = |(task, node): &(u64, &NodeId)| {
        let (words, _) = node.0.as_chunks::<8>();
        mix(client ^ u64::from_be_bytes(words[0]) ^ mix(*task))
    };
    // Of tasks on one node it does not matter which is which, but how many there are.
    let mut seen = BTreeMap::new();
    let numbered = nodes.iter().map(|node| {
        let task: &mut u64 = seen.entry(node).or_default();
        *task += 1;
        (*task, node)
    });
    numbered.max_by_key(weight).map(|(_, node)| *node)
}

/// Returns how well a task suits a client: its sessions are with the one of the highest rank.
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

/// A map that forgets what was not asked for since it took in half its size anew.
#[derive(Debug)]
struct Recent<Key, Value> {
    present: HashMap<Key, Value>,
    before: HashMap<Key, Value>,
    half: usize,
}

impl<Key: Copy + Eq + std::hash::Hash, Value: Copy> Recent<Key, Value> {
    fn new(size: usize) -> Self {
        Self { present: HashMap::new(), before: HashMap::new(), half: size / 2 }
    }

    fn get(&mut self, key: &Key) -> Option<Value> {
        let found = self.present.get(key).copied();
        found.or_else(|| self.before.remove(key).inspect(|value| self.set(*key, *value)))
    }

    fn set(&mut self, key: Key, value: Value) {
        if self.present.len() >= self.half && !self.present.contains_key(&key) {
            self.before = std::mem::take(&mut self.present);
        }
        self.present.insert(key, value);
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

    fn flow(client: u16, goes_on: bool) -> Flow {
        let source = IpAddr::from([198, 51, 100, 7]);
        Flow { source, destination: HOST, protocol: TCP, source_port: client, destination_port: 8080, goes_on }
    }

    fn published(nodes: &[u8]) -> Published {
        [((TCP, 8080), (nodes.iter().copied().map(node).collect(), false))].into()
    }

    fn is_host(address: IpAddr) -> bool {
        address == HOST
    }

    fn way_in(own: u8) -> Ingress {
        Ingress::new(node(own))
    }

    #[test]
    fn a_connection_goes_to_one_node_and_its_replies_through_the_node_that_it_reached() {
        let (mut first, mut second, ports) = (way_in(1), way_in(2), published(&[2]));
        let there = flow(40_000, false);
        assert_eq!(first.outbound(&ports, &there, is_host, |_| None, |_| true), Ok(Next::Peer(node(2))));
        assert_eq!(second.inbound(&ports, node(1), &there, |_| false), Ok(Next::Tasks));
        let back = there.reversed();
        assert_eq!(second.outbound(&ports, &back, |_| false, |_| None, |_| true), Ok(Next::Peer(node(1))));
        assert_eq!(first.inbound(&ports, node(2), &back, is_host), Ok(Next::Client));
        // The address moved to a third node.
        assert_eq!(second.inbound(&ports, node(3), &there, |_| false), Ok(Next::Tasks));
        assert_eq!(second.outbound(&ports, &back, |_| false, |_| None, |_| true), Ok(Next::Peer(node(3))));
        // A node that has just started knows where others are reached.
        assert_eq!(way_in(2).outbound(&ports, &back, |_| false, |_| Some(node(1)), |_| true), Ok(Next::Peer(node(1))));
    }

    #[test]
    fn fragments_of_replies_follow_the_first() {
        let (mut first, mut second, ports) = (way_in(1), way_in(2), published(&[2]));
        let there = flow(40_000, false);
        assert_eq!(second.inbound(&ports, node(1), &there, |_| false), Ok(Next::Tasks));
        let fragment = Flow { source_port: 0, destination_port: 0, ..there.reversed() };
        assert_eq!(second.outbound(&ports, &fragment, |_| false, |_| None, |_| true), Ok(Next::Peer(node(1))));
        assert_eq!(first.inbound(&ports, node(2), &fragment, is_host), Ok(Next::Client));
        assert_eq!(second.inbound(&ports, node(1), &fragment.reversed(), |_| false), Err(DropReason::ForeignSource));
    }

    #[test]
    fn nothing_else_passes() {
        let (mut ingress, ports) = (way_in(1), published(&[2]));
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
    fn open_connections_stay_where_they_are_and_new_ones_go_to_tasks() {
        let (mut ingress, before, after) = (way_in(1), published(&[2, 3, 4]), published(&[3, 4, 5]));
        let to = |ingress: &mut Ingress, ports: &Published, flow: Flow| {
            ingress.outbound(ports, &flow, is_host, |_| None, |_| true).expect("there are tasks")
        };
        let clients = 1_000..2_000;
        let chosen: Vec<Next> = clients.clone().map(|port| to(&mut ingress, &before, flow(port, false))).collect();
        for node in [2, 3, 4].map(node) {
            let share = chosen.iter().filter(|next| **next == Next::Peer(node)).count();
            assert!((250..420).contains(&share), "{share} of 1000");
        }
        let later: Vec<Next> = clients.clone().map(|port| to(&mut ingress, &after, flow(port, true))).collect();
        assert_eq!(later, chosen, "they are open");
        let dead = flow(1_000, true);
        let next = ingress.outbound(&after, &dead, is_host, |_| None, |_| false);
        assert!(next.is_ok_and(|next| next != Next::Peer(node(2))), "its node has died");
        // Another node knows nothing of them: those whose node still has a task go on there.
        let elsewhere: Vec<Next> = clients.map(|port| to(&mut way_in(9), &after, flow(port, true))).collect();
        let moved = chosen.iter().zip(&elsewhere).filter(|(here, there)| here != there).count();
        let lost = chosen.iter().filter(|next| **next == Next::Peer(node(2))).count();
        assert!(moved < lost + 300, "{moved} moved, {lost} had to");
    }

    #[test]
    fn what_is_asked_for_is_remembered() {
        let mut recent = Recent::new(4);
        for number in 0..100 {
            recent.set(number, number);
            assert_eq!(recent.get(&0), Some(0));
        }
        assert_eq!(recent.get(&50), None);
        assert!(recent.present.len() + recent.before.len() <= 4);
    }
}
