//! Forwards the traffic of external clients for published ports.
//!
//! The ingress node forwards a client's packets unchanged to a node with a task, and replies return on the same path.
//! Only the task's node translates addresses, so the task sees the client's address. All nodes choose the same backend
//! for an unknown connection, so a connection survives when its destination address moves to another node. See
//! `docs/internals/network.md#published-ports`.

mod hashing;
pub(crate) mod raw_sockets;
mod recent;
mod router;
pub(crate) mod routes;
pub(crate) mod shortcut;

use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use shoal_cluster::address::Block;
use shoal_cluster::id::NodeId;

pub(crate) use self::hashing::mix;
pub use self::hashing::session_rank;
use self::raw_sockets::Clients;
pub use self::router::IngressState;
use self::router::{Published, Refusal, Router};
use crate::firewall::load_balancer::VirtualServices;
use crate::packet::offload::Offload;
use crate::packet::transport::{Header, RST, TcpFields};
use crate::packet::{AddressPair, Flow, UDP, ip_fragments, segment};

/// A rejected client is logged at most once per interval.
const LOG_INTERVAL: Duration = Duration::from_mins(1);

/// The next hop of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    Peer(NodeId),
    /// The tasks on this host.
    Tasks,
    /// An external client, with this host's address as the source.
    Client,
}

/// The part of the overlay that serves external clients. All forwarding threads share it.
#[derive(Debug)]
pub(crate) struct Ingress {
    pub(crate) clients: Arc<Clients>,
    router: Mutex<Router>,
    mtu: usize,
    /// The id of the next datagram that is split into fragments.
    next_datagram: AtomicU32,
    last_logged: Mutex<Option<Instant>>,
}

impl Ingress {
    /// Opens the raw sockets in the caller's network namespace.
    pub(crate) fn new(own: NodeId, mtu: u16) -> Self {
        Self {
            clients: Arc::new(Clients::open()),
            router: Mutex::new(Router::new(own)),
            mtu: mtu.into(),
            next_datagram: AtomicU32::new(RandomState::new().hash_one(own) as u32),
            last_logged: Mutex::default(),
        }
    }

    /// Updates the published ports, and resets the connections to nodes that have gone down.
    pub(crate) fn set(&self, virtual_services: &VirtualServices, own: &Block) {
        let published = Published::new(virtual_services, own);
        let lost = self.router.lock().set_published(published);
        for (flow, last) in lost {
            self.reset(&flow, last);
        }
    }

    pub(crate) fn state(&self) -> IngressState {
        self.router.lock().state()
    }

    pub(crate) fn restore(&self, state: IngressState) {
        self.router.lock().restore(state);
    }

    /// Routes a packet from this host, if it belongs to a published port. `endpoint` maps an address to its node.
    pub(crate) fn outbound(
        &self,
        packet: &[u8],
        addresses: &AddressPair,
        endpoint: impl Fn(IpAddr) -> Option<NodeId>,
    ) -> Option<Next> {
        let header = Header::read(packet, addresses)?;
        let routed = self.router.lock().outbound(&header, |address| self.clients.is_own_address(address), endpoint);

        if routed == Err(Refusal::NotAllowed) {
            self.log_rejection(&header.flow);
        }
        if let (Err(Refusal::NotAllowed | Refusal::Down), Some(tcp)) = (routed, header.tcp) {
            self.reset(&header.flow, tcp);
        }
        routed.ok()
    }

    /// Routes a packet from `peer`, if it belongs to a published port.
    pub(crate) fn inbound(&self, peer: NodeId, packet: &[u8], addresses: &AddressPair) -> Option<Next> {
        let header = Header::read(packet, addresses)?;
        self.router.lock().inbound(peer, &header, |address| self.clients.is_own_address(address))
    }

    /// Returns the fragments of a client's UDP packet, if the packet is too long for a task's link.
    pub(crate) fn fragments(&self, offload: Offload, packet: &[u8], addresses: &AddressPair) -> Option<Vec<Vec<u8>>> {
        if packet.len() <= self.mtu || Flow::read(packet, addresses)?.protocol != UDP {
            return None;
        }

        let mut packet = packet.to_vec();
        offload.complete(&mut packet);
        Some(ip_fragments::split(&packet, self.mtu, self.next_datagram.fetch_add(1, Ordering::Relaxed)))
    }

    /// Resets a client's connection, given its last segment.
    fn reset(&self, flow: &Flow, last: TcpFields) {
        if last.flags & RST == 0 {
            // If the reset is lost, the client's next segment causes another one.
            let _ = self.clients.send(&segment::reset(flow.reversed().sender(), flow.sender(), last), flow.source);
        }
    }

    fn log_rejection(&self, flow: &Flow) {
        let mut last_logged = self.last_logged.lock();
        if last_logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            *last_logged = Some(Instant::now());
            tracing::warn!(
                client = %flow.source,
                port = flow.destination_port,
                "rejected a client of a published port: its network is not listed in the label shoal.allow"
            );
        }
    }
}
