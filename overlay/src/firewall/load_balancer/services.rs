//! The load balancer's configuration: the tasks behind each virtual address and published port.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use shoal_cluster::address::{Addresses, Block};
use shoal_cluster::id::NodeId;
use shoal_cluster::reports::listening::Families;

/// An IP protocol number and a port number.
pub type PublishedPort = (u8, u16);

/// The addresses and ports through which services are reached.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VirtualServices {
    pub services: Vec<VirtualService>,
    pub ports: BTreeMap<PublishedPort, ForwardedPort>,
    /// The addresses of all nodes' hosts.
    pub nodes: BTreeSet<IpAddr>,
    /// The nodes that are known to be down. TCP connections to their tasks are reset.
    pub down: BTreeMap<NodeId, Block>,
    /// Whether this node serves DNS on [`super::SPARE_DNS_PORT`] because a process on the host uses port 53.
    pub uses_spare_dns_port: bool,
}

/// A service's virtual address and the tasks behind it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VirtualService {
    pub address: Addresses,
    /// The tasks that are ready for traffic, each with the address families that it gets.
    pub tasks: Vec<(Addresses, Families)>,
    /// Whether all connections from one address go to one task.
    pub has_sessions: bool,
    /// Whether new connections wait for a task if there is none. Otherwise they are refused.
    pub waits: bool,
}

/// A published port. The default is a port that accepts no new clients but still forwards open connections.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ForwardedPort {
    pub backends: Vec<Backend>,
    /// Whether the port belongs to shoal on this host.
    pub is_held: bool,
    /// The address families in which new external clients are forwarded. The daemon proxies the others.
    pub open: Families,
    /// Whether clients are sent to tasks on the ingress node, if it has any.
    pub prefers_local: bool,
    /// Whether all connections from one address go to one task.
    pub has_sessions: bool,
    /// The networks from which clients may connect. `None` allows all clients.
    pub allowed: Option<Vec<IpNet>>,
    /// The only address of the host on which the port is open. `None` opens it on all addresses.
    pub address: Option<IpAddr>,
}

/// A task behind a published port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backend {
    pub node: NodeId,
    pub addresses: Addresses,
    /// The port on which this task listens.
    pub port: u16,
    /// The address families in which it listens.
    pub families: Families,
    pub phase: Phase,
}

/// The stage of a task's life.
///
/// A task that is not ready only gets the clients that another node has sent to its node, and only if that node has no
/// ready task. This covers the moment in which the two nodes disagree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Starting,
    Ready,
    Stopping,
}

impl Backend {
    pub fn is_ready(&self) -> bool {
        self.phase == Phase::Ready
    }

    /// Returns the task's addresses at which it listens, IPv4 first.
    pub fn listening(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.iter().filter(|address| self.families.contains(*address))
    }
}

impl ForwardedPort {
    /// Returns the tasks that an ingress node with this block chooses from, for IPv4 or for IPv6 clients.
    pub(crate) fn candidates(&self, own: &Block, is_ipv4: bool) -> Vec<&Backend> {
        let accepts = |backend: &&Backend| backend.listening().any(|address| address.is_ipv4() == is_ipv4);
        let is_local = |backend: &&Backend| own.contains(backend.addresses.v6.into());

        let mut candidates: Vec<&Backend> = self.backends.iter().filter(|one| one.is_ready()).filter(accepts).collect();
        if self.prefers_local && candidates.iter().any(is_local) {
            candidates.retain(is_local);
        }
        candidates
    }
}
