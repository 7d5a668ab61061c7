//! The overlay: carries packets between the tasks of all nodes by a route table.
//!
//! Input: [`Routes`], the tasks of this node, and a [`Policy`]. Output: one TUN, one routed veth per task, packet
//! rules, and one QUIC connection per peer, under mutual TLS, with a lane for packets beside it. Knows
//! nothing of planes or images. See `docs/architecture.md#overlay` and `docs/protocol.md#tunnel`.

mod firewall;
mod ingress;
mod link;
pub mod packet;
mod thread;
pub mod tunnel;

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use ipnet::Ipv4Net;
use rustls::pki_types::CertificateDer;
use shoal_cluster::address::{Addresses, BLOCK_PREFIX_V4, Pool};
use shoal_cluster::id::NodeId;
use shoal_cluster::plan::routes::Routes;
use tokio::sync::watch;

use crate::firewall::nft::Table;
use crate::ingress::Published;
use crate::link::tun::Tun;
use crate::link::worker::Links;
use crate::thread::JoinOnDrop;
use crate::tunnel::data::{Parts, Ways};
use crate::tunnel::endpoint::Configs;
use crate::tunnel::peers::Identity;
use crate::tunnel::stats::Counters;

pub use crate::firewall::load_balancer::{SPARE_DNS_PORT, VirtualService, VirtualServices};
pub use crate::firewall::rules::{Policy, ServicePolicy};
pub use crate::ingress::{PublishedPort, session_rank};
pub use crate::link::netlink::LinkError;
pub use crate::link::routing::HostNetworks;
pub use crate::link::sysctl::has_ipv6;
pub use crate::link::tun::TunError;
pub use crate::packet::forward::DropReason;
pub use crate::tunnel::endpoint::{MTU_MAX, MTU_MIN, TunnelError};
pub use crate::tunnel::stats::Stats;

/// Returns the node that a verified certificate chain, leaf first, belongs to.
pub type Identify = dyn Fn(&[CertificateDer<'_>]) -> Option<NodeId> + Send + Sync;

/// The UDP port of the tunnel where none is chosen.
pub const PORT: u16 = 7946;
/// The name of the TUN where none is chosen.
pub const INTERFACE: &str = "shoal0";
/// The inner MTU where none is chosen, in bytes. With the lane, UDP and IPv6 around it, it fits a path of 1426 bytes,
/// as clouds and PPPoE have; on narrower paths packets travel in parts.
pub const MTU: u16 = 1350;

/// How one node's overlay is set up.
#[derive(Clone)]
pub struct OverlayConfig {
    /// This node.
    pub node: NodeId,
    /// Where the tunnel listens; port 0 takes any free one. Default 0.0.0.0, port [`PORT`].
    pub listen: SocketAddr,
    /// Where IPv4 addresses come from.
    pub pool: Pool,
    /// Name of the TUN, unique in the network namespace, 1 to 15 characters. Default [`INTERFACE`].
    pub interface: String,
    /// Longest inner packet in bytes, [`MTU_MIN`] to [`MTU_MAX`], the same on all nodes. Default [`MTU`].
    pub mtu: u16,
    /// How many threads carry packets each way; one at least, four at most.
    pub threads: usize,
    /// TLS for connections that peers make: demands a certificate of the shoal's CA. ALPN is set by the caller.
    pub server: Arc<rustls::ServerConfig>,
    /// TLS for connections to peers: shows our certificate, demands one of the shoal's CA. ALPN as in `server`.
    pub client: Arc<rustls::ClientConfig>,
    /// The DNS name that every leaf certificate carries.
    pub server_name: String,
    /// Which node a verified chain belongs to.
    pub identify: Arc<Identify>,
}

/// Why the overlay did not start. Nothing of it is left.
#[derive(Debug, thiserror::Error)]
pub enum OverlayError {
    /// The configuration asks for an MTU that cannot be had.
    #[error("overlay mtu {mtu} is out of range: choose {MTU_MIN} to {MTU_MAX}")]
    Mtu {
        /// What was asked for.
        mtu: u16,
    },
    /// The TUN could not be made.
    #[error(transparent)]
    Tun(#[from] TunError),
    /// The tunnel's socket could not be had.
    #[error(transparent)]
    Tunnel(#[from] TunnelError),
    /// The TUN could not be set up.
    #[error(transparent)]
    Link(#[from] LinkError),
    /// No thread or runtime could be had.
    #[error("cannot start a thread of the overlay: the system is out of threads, memory or file descriptors")]
    Thread(#[source] io::Error),
}

/// The overlay of one node, in the network namespace of the thread that started it.
///
/// Dropped, it stops: the TUN is removed, and the connections are closed. The links of tasks and the packet rules
/// stay, as the tasks do.
#[derive(Debug)]
pub struct Overlay {
    listen: SocketAddr,
    counters: Arc<Counters>,
    links: Links,
    table: Table,
    data: DataThread,
}

impl Overlay {
    /// Makes the TUN, opens the tunnel's socket and starts forwarding; there are no peers before
    /// [`Overlay::set_routes`]. Takes some milliseconds, and needs no runtime.
    pub fn start(config: OverlayConfig) -> Result<Self, OverlayError> {
        if !(MTU_MIN..=MTU_MAX).contains(&config.mtu) {
            return Err(OverlayError::Mtu { mtu: config.mtu });
        }
        let configs = Configs::new(Arc::clone(&config.client), Arc::clone(&config.server), config.mtu)?;
        let shards = config.threads.clamp(1, tunnel::channel::SHARDS);
        let sockets = tunnel::endpoint::bind(config.listen, shards)?;
        let listen =
            sockets[0].udp.local_addr().map_err(|source| TunnelError::Io { address: config.listen, source })?;
        let tun = Tun::open(&config.interface)?;
        let links = Links::start(config.interface.clone(), config.mtu, config.pool)?;
        let counters = Arc::new(Counters::default());
        let identity = Identity {
            node: config.node,
            epoch: random_epoch(),
            server_name: config.server_name,
            identify: config.identify,
            mtu: config.mtu,
        };
        let data = DataThread::start(Parts { identity, configs, sockets, tun, counters: Arc::clone(&counters) })?;
        Ok(Self { listen, counters, links, table: Table::start(config.interface, config.pool)?, data })
    }

    /// Returns where the tunnel listens; the port is the real one if 0 was asked for.
    pub fn listen_address(&self) -> SocketAddr {
        self.listen
    }

    /// Makes addresses, routes and connections those of `routes`. Idempotent: the next call tries again what failed,
    /// and restores what others have removed, so call it every few seconds. When it returns, the node's own addresses
    /// can be listened on; connections come up later. `further` IPv4 networks lead into the TUN, too.
    pub async fn set_routes(&self, routes: Routes, further: &[Ipv4Net]) -> Result<(), LinkError> {
        let blocks = routes.peers.values().filter_map(|peer| peer.block.v4).chain(routes.own.v4);
        let blocks = blocks.map(|block| Ipv4Net::new_assert(block, BLOCK_PREFIX_V4));
        let own = (routes.own, blocks.chain(further.iter().copied()).collect());
        self.data.set_routes(routes);
        self.links.set_own(own).await
    }

    /// Ensures the link of the task `task_key`, whose process is `pid`: its `eth0` with `addresses` and default
    /// routes.
    ///
    /// Calling it again, also after a restart of the node, repairs what is missing and leaves the rest. A task that
    /// fails half-way is left as it is: call again or [`Overlay::detach`].
    pub async fn attach(&self, task_key: &str, pid: i32, addresses: Addresses) -> Result<(), LinkError> {
        self.links.attach(task_key, pid, addresses).await
    }

    /// Removes the link of the task `task_key`; there need not be one, since a link dies with its network namespace.
    pub async fn detach(&self, task_key: &str) -> Result<(), LinkError> {
        self.links.detach(task_key).await
    }

    /// Removes the links of all tasks but `task_keys`: what earlier runs of this node have left behind.
    pub async fn retain(&self, task_keys: BTreeSet<String>) -> Result<(), LinkError> {
        self.links.retain(task_keys).await
    }

    /// Makes the packet rules of this host follow `policy`, soon. What others remove of them is set again.
    pub fn set_policy(&self, policy: Policy) {
        self.data.set_published(ingress::published(&policy.virtual_services, &policy.own));
        self.table.set(policy);
    }

    /// Removes the packet rules for good, and returns when they are gone.
    pub async fn remove_rules(&self) {
        self.table.remove().await;
    }

    /// Returns the virtual addresses that this host can be asked at.
    pub fn virtual_addresses(&self) -> watch::Receiver<BTreeSet<Addresses>> {
        self.table.virtual_addresses()
    }

    /// Returns what keeps packets of tasks from where they may go, each with what to type.
    pub fn warnings(&self) -> Vec<String> {
        [self.table.warnings(), self.links.warnings.get()].concat()
    }

    /// Returns what was carried and dropped so far, and who is connected.
    pub fn stats(&self) -> Stats {
        self.counters.read()
    }
}

/// The handle of the data thread. Dropped, it stops the thread and waits for it, some 300 ms at most.
#[derive(Debug)]
struct DataThread {
    ways: Option<watch::Sender<Ways>>,
    /// Joined after the sender is dropped.
    _thread: JoinOnDrop,
}

impl DataThread {
    fn start(parts: Parts) -> Result<Self, OverlayError> {
        let (ways, wanted) = watch::channel(Ways::default());
        let thread = thread::start("shoal-overlay", move |ready| tunnel::data::run(parts, wanted, ready))?;
        Ok(Self { ways: Some(ways), _thread: thread })
    }

    fn set_routes(&self, routes: Routes) {
        if let Some(sender) = &self.ways {
            sender.send_if_modified(|present| {
                let differ = present.routes.as_deref() != Some(&routes);
                if differ {
                    present.routes = Some(Arc::new(routes));
                }
                differ
            });
        }
    }

    fn set_published(&self, published: Published) {
        if let Some(sender) = &self.ways {
            sender.send_if_modified(|present| {
                let differ = *present.published != published;
                if differ {
                    present.published = Arc::new(published);
                }
                differ
            });
        }
    }
}

impl Drop for DataThread {
    fn drop(&mut self) {
        self.ways = None;
    }
}

/// Returns a random number for this start of the node, so that peers notice a restart.
fn random_epoch() -> u64 {
    RandomState::new().hash_one(std::process::id())
}
