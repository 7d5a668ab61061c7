//! The overlay network, which carries packets between tasks on different nodes.
//!
//! Given the [`Routes`], the local tasks and a [`Policy`], it maintains one TUN interface, one routed veth pair per
//! task, the nftables rules, and a tunnel to each peer. A tunnel is a QUIC connection with mutual TLS and an
//! optional data channel. This crate knows nothing about replicated state or images. See
//! `docs/internals/network.md#overlay` and `docs/internals/protocol.md#tunnel`.

mod config;
mod error;
mod firewall;
mod ingress;
mod link;
pub mod local;
pub mod packet;
mod thread;
pub mod tunnel;
mod warnings;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::sync::Arc;

use ipnet::Ipv4Net;
use shoal_cluster::address::{Addresses, BLOCK_PREFIX_V4};
use shoal_cluster::plan::routes::Routes;
use shoal_cluster::{NodeId, TaskId};
use tokio::sync::watch;

use crate::firewall::probe::Prober;
use crate::firewall::worker::{Firewall, FirewallConfig};
use crate::ingress::Ingress;
use crate::link::tun::Tun;
use crate::link::worker::Links;
use crate::thread::JoinOnDrop;
use crate::tunnel::data::{Resources, Suspension};
use crate::tunnel::endpoint::Configs;
use crate::tunnel::peers::Identity;
use crate::tunnel::peers::silence::HostMonitor;
use crate::tunnel::relay::Relays;
use crate::tunnel::stats::Counters;

pub use crate::config::{Framing, INTERFACE, Identify, MTU, MeshConfig, OverlayConfig, PORT};
pub use crate::error::OverlayError;
pub use crate::firewall::load_balancer::{
    Backend, ForwardedPort, Phase, PublishedPort, SPARE_DNS_PORT, VirtualService, VirtualServices,
};
pub use crate::firewall::managed as host_firewall;
pub use crate::firewall::requirements::{has_nft, outdated_software};
pub use crate::firewall::rules::{Policy, ServicePolicy};
pub use crate::ingress::{IngressState, session_rank};
pub use crate::link::netlink::LinkError;
pub use crate::link::notifications::AddressChanges;
pub use crate::link::routing::HostNetworks;
pub use crate::link::sysctl::has_ipv6;
pub use crate::link::tun::TunError;
pub use crate::packet::forward::DropReason;
pub use crate::tunnel::endpoint::{MTU_MAX, MTU_MIN, TunnelError};
pub use crate::tunnel::peers::paths::{PathHints, PeerPath, PeerPaths, Via};
pub use crate::tunnel::peers::silence::SilentPeers;
pub use crate::tunnel::relay::RelayLoad;
pub use crate::tunnel::stats::Stats;

/// The overlay of one node, in the network namespace of the thread that started it.
///
/// Dropping it removes the TUN and closes the connections. Task links and firewall rules remain, because the tasks
/// keep running.
#[derive(Debug)]
pub struct Overlay {
    listen: SocketAddr,
    counters: Arc<Counters>,
    monitor: Arc<HostMonitor>,
    relays: Arc<Relays>,
    links: Links,
    firewall: Firewall,
    prober: Prober,
    ingress: Arc<Ingress>,
    data: DataThread,
    suspension: Arc<Suspension>,
}

impl Overlay {
    /// Creates the TUN, opens the tunnel's sockets and starts forwarding. There are no peers until
    /// [`Overlay::set_routes`] is called. This takes a few milliseconds and needs no async runtime.
    pub fn start(config: OverlayConfig) -> Result<Self, OverlayError> {
        if !(MTU_MIN..=MTU_MAX).contains(&config.mtu) {
            return Err(OverlayError::Mtu { mtu: config.mtu });
        }

        let configs = Configs::new(Arc::clone(&config.client), Arc::clone(&config.server), config.mtu)?;
        let shards = config.threads.clamp(1, tunnel::channel::SHARDS);
        let sockets = tunnel::endpoint::bind(config.listen, shards)?;
        let listen =
            sockets[0].udp.local_addr().map_err(|source| TunnelError::Io { address: config.listen, source })?;
        let relays = Arc::clone(&sockets[0].relays);

        let tun = Arc::new(Tun::inherit_or_open(config.inherited_interface, &config.interface)?);
        let links = Links::start(Arc::clone(&tun), config.interface.clone(), config.mtu, config.pool)?;

        let prober = Prober::new(Arc::clone(&tun), config.pool, config.mtu);
        let counters = Arc::new(Counters::default());
        let monitor = Arc::new(HostMonitor::default());
        let identity = Identity {
            node: config.node,
            epoch: random_epoch(),
            mesh: config.mesh,
            server_name: config.server_name,
            identify: config.identify,
            mtu: config.mtu,
            framing: config.framing,
        };
        let suspension = Arc::new(Suspension::default());
        // A client's packet may go to a task on any node, and other nodes may not have jumbo frames.
        let client_mtu = config.mtu.min(MTU);
        let ingress = Arc::new(Ingress::new(config.node, client_mtu));
        let resources = Resources {
            ingress: Arc::clone(&ingress),
            identity,
            configs,
            sockets,
            tun,
            counters: Arc::clone(&counters),
            monitor: Arc::clone(&monitor),
            suspension: Arc::clone(&suspension),
        };
        let data = DataThread::start(resources)?;
        let firewall = Firewall::start(FirewallConfig {
            tun: config.interface,
            mtu: client_mtu,
            pool: config.pool,
            clients: Arc::clone(&ingress.clients),
        })?;

        Ok(Self { listen, counters, monitor, relays, links, firewall, prober, ingress, data, suspension })
    }

    /// Returns the tunnel's listen address, with the actual port if port 0 was configured.
    pub fn listen_address(&self) -> SocketAddr {
        self.listen
    }

    /// Updates addresses, routes and connections to match `routes`, and also routes the `further` networks to the TUN.
    ///
    /// Call this every few seconds: it is idempotent, retries failed steps and restores anything that other programs
    /// removed. When it returns, the node's own addresses can be bound. Connections are established later.
    pub async fn set_routes(&self, routes: Routes, further: &[Ipv4Net]) -> Result<(), LinkError> {
        let blocks = routes.peers.values().filter_map(|peer| peer.block.v4).chain(routes.own.v4);
        let blocks = blocks.map(|block| Ipv4Net::new_assert(block, BLOCK_PREFIX_V4));
        let own = (routes.own, blocks.chain(further.iter().copied()).collect());

        self.data.set_routes(routes);
        self.links.set_own(own).await
    }

    /// Connects to the peers that the previous daemon had, without changing the addresses and routes that it left.
    /// It had no tunnels to the `idle` peers.
    pub fn resume(&self, routes: Routes, idle: &BTreeSet<NodeId>) {
        *self.monitor.resumed.lock() = routes.peers.keys().filter(|peer| !idle.contains(peer)).copied().collect();
        self.data.set_routes(routes);
    }

    /// Stops forwarding before the process exits for a restart. Outgoing packets then wait in the TUN, and the peers
    /// hold their packets for this node until the next daemon connects.
    pub async fn suspend(&self) {
        self.suspension.request().await;
    }

    /// Connects the task with process `pid` to the overlay by giving it an `eth0` with `addresses` and default routes.
    ///
    /// Calling it again, even after a node restart, repairs only the missing parts. A failure is not rolled back:
    /// retry, or call [`Overlay::detach`].
    pub async fn attach(&self, task_key: &str, pid: i32, addresses: Addresses) -> Result<(), LinkError> {
        self.links.attach(task_key, pid, addresses).await
    }

    /// Removes a task's link if it still exists. The kernel deletes a link together with its network namespace.
    pub async fn detach(&self, task_key: &str) -> Result<(), LinkError> {
        self.links.detach(task_key).await
    }

    /// Removes the links of all tasks except `task_keys`, to clean up after earlier runs of this node.
    pub async fn retain(&self, task_keys: BTreeSet<String>) -> Result<(), LinkError> {
        self.links.retain(task_keys).await
    }

    /// Applies `policy` to the firewall rules in the background. Rules that other programs remove are restored.
    pub fn set_policy(&self, policy: Policy) {
        if !self.firewall.has(&policy) {
            self.ingress.set(&policy.virtual_services, &policy.own);
            self.firewall.set(policy);
        }
    }

    /// Waits until the last policy is in force or has been rejected.
    pub async fn policy_applied(&self) {
        self.firewall.caught_up().await;
    }

    /// Waits until a policy that lists `task` is in force, or until it is clear that this host has no rules at all.
    pub async fn covers(&self, task: &TaskId) {
        self.firewall.covers(task).await;
    }

    /// Returns the connections of external clients, for the next daemon.
    pub fn ingress_state(&self) -> IngressState {
        self.ingress.state()
    }

    /// Continues the connections of the previous daemon's external clients. Call this before setting any routes.
    pub fn restore_ingress(&self, state: IngressState) {
        self.ingress.restore(state);
    }

    /// Removes the firewall rules permanently and waits until they are gone.
    pub async fn remove_rules(&self) {
        self.firewall.remove().await;
        if let Err(error) = self.links.remove_shortcut().await {
            tracing::warn!(%error, "cannot remove the interfaces for published ports");
        }
    }

    /// Returns the virtual addresses that this host currently serves.
    pub fn virtual_addresses(&self) -> watch::Receiver<BTreeSet<Addresses>> {
        self.firewall.virtual_addresses()
    }

    /// Returns the problems that block task traffic, each with advice on how to fix it.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = [self.firewall.warnings(), self.links.warnings.get()].concat();
        warnings.extend(self.ingress.clients.warning.clone());
        warnings
    }

    /// Sends test packets through the host's firewalls, and returns a warning for each kind of traffic that they drop.
    /// `containers` has the process of one container on each local network. This call blocks.
    pub fn test_firewalls(&self, containers: Vec<i32>) -> Vec<String> {
        match self.firewall.wait_for_own() {
            Some(own) => self.prober.run(own, containers),
            None => vec!["cannot test the firewall of this host while the node is starting: try again".to_owned()],
        }
    }

    /// Returns the peers whose tunnel and kernel have both stopped answering, or to which there is no path.
    pub fn silent_peers(&self) -> watch::Receiver<SilentPeers> {
        self.monitor.silent.subscribe()
    }

    /// Checks whether a peer's host is silent, even if its tunnel carries no packets. This needs an open tunnel.
    pub fn check_host(&self, peer: NodeId) {
        self.monitor.request(peer);
    }

    /// Sets the TCP addresses at which the kernels of peers are probed. Firewalls must let these connections pass.
    pub fn set_host_addresses(&self, addresses: impl IntoIterator<Item = (NodeId, SocketAddr)>) {
        *self.monitor.addresses.lock() = addresses.into_iter().collect();
    }

    /// Sets the further addresses at which peers are dialled if their advertised addresses do not work.
    pub fn set_path_hints(&self, hints: BTreeMap<NodeId, PathHints>) {
        *self.monitor.hints.lock() = hints;
    }

    /// Returns the paths of the working tunnels. A new round-trip time or MTU does not count as a change.
    pub fn paths(&self) -> watch::Receiver<PeerPaths> {
        self.monitor.paths.subscribe()
    }

    /// Lets this node relay up to `mbit` Mbit/s for other nodes. It relays nothing until this is called.
    pub fn set_relay_limit(&self, mbit: u32) {
        self.relays.set_limit(mbit);
    }

    pub fn relay_load(&self) -> RelayLoad {
        self.relays.load()
    }

    /// Returns the packet counters and the connection state of each peer.
    pub fn stats(&self) -> Stats {
        self.counters.read()
    }
}

/// A handle to the data thread. Dropping it stops the thread and waits for up to about 300 ms.
#[derive(Debug)]
struct DataThread {
    routes: Option<watch::Sender<Option<Arc<Routes>>>>,
    /// Joined after the sender is dropped.
    _thread: JoinOnDrop,
}

impl DataThread {
    fn start(parts: Resources) -> Result<Self, OverlayError> {
        let (routes, wanted) = watch::channel(None);
        let thread = thread::start("shoal-overlay", move |ready| tunnel::data::run(parts, wanted, ready))?;
        Ok(Self { routes: Some(routes), _thread: thread })
    }

    fn set_routes(&self, routes: Routes) {
        if let Some(sender) = &self.routes {
            sender.send_if_modified(|current| {
                let differ = current.as_deref() != Some(&routes);
                if differ {
                    *current = Some(Arc::new(routes));
                }
                differ
            });
        }
    }
}

impl Drop for DataThread {
    fn drop(&mut self) {
        self.routes = None;
    }
}

/// Returns a random number that identifies this run of the node, so that peers can detect a restart.
fn random_epoch() -> u64 {
    RandomState::new().hash_one(std::process::id())
}
