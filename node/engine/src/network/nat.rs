//! Lets the transport and the overlay use each other's knowledge of how a peer is reached.
//!
//! The overlay also dials the addresses of gossip connections, and gossip goes through the tunnel wherever the tunnel
//! crosses NAT or a relay. See `docs/internals/network.md#nat`.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_cluster::membership::member::Member;
use shoal_cluster::{NodeId, Views};
use shoal_mesh::transport::Transport;
use shoal_mesh::transport::nat::Alternatives;
use shoal_overlay::{Overlay, PathHints, PeerPath, Via};
use shoal_sys::file;
use shoal_sys::supervisor;
use tokio::sync::watch;
use tokio::time::timeout;

/// The file in the data directory that keeps the observed addresses. They may be the only way back into the cluster.
const FILE: &str = "peer-addresses";
const INTERVAL: Duration = Duration::from_secs(1);
/// The minimum time between two writes of the file.
const SAVE_INTERVAL: Duration = Duration::from_secs(2);
/// The number of a peer's interface addresses that are dialled.
const INTERFACES_MAX: usize = 4;

/// The addresses at which peers were last reached or seen, unless those are their advertised addresses.
type Observed = BTreeMap<NodeId, Vec<SocketAddr>>;

/// Returns the hints with which the overlay starts, before there are any views.
pub fn saved_hints(data: &Path) -> BTreeMap<NodeId, PathHints> {
    let hints = |observed| PathHints { observed, crosses_nat: true, ..PathHints::default() };
    load(data).into_iter().map(|(node, observed)| (node, hints(observed))).collect()
}

fn load(data: &Path) -> Observed {
    let json = fs::read(data.join(FILE)).unwrap_or_default();
    let entries: Vec<(NodeId, Vec<SocketAddr>)> = serde_json::from_slice(&json).unwrap_or_default();
    entries.into_iter().collect()
}

async fn save(data: &Path, observed: &Observed) -> anyhow::Result<()> {
    let path = data.join(FILE);
    let json = serde_json::to_vec(&Vec::from_iter(observed))?;
    tokio::task::spawn_blocking(move || file::replace(&path, &json, file::PUBLIC_MODE)).await??;
    Ok(())
}

/// Keeps the transport and the overlay informed.
pub struct NatTraversal {
    own: NodeId,
    transport: Transport,
    overlay: Arc<Overlay>,
    observed: Observed,
    /// The overlay address on which the transport was last asked to listen.
    listening: Option<SocketAddr>,
}

impl NatTraversal {
    /// Applies the saved addresses, and continues in the background until the views channel is closed.
    pub fn start(
        own: NodeId,
        data: &Path,
        transport: Transport,
        overlay: Arc<Overlay>,
        views: watch::Receiver<Arc<Views>>,
    ) {
        let mut traversal = Self { own, transport, overlay, observed: load(data), listening: None };
        traversal.update(&views.borrow());
        supervisor::spawn("nat", traversal.run(data.to_owned(), views));
    }

    async fn run(mut self, data: PathBuf, views: watch::Receiver<Arc<Views>>) {
        let mut paths = self.overlay.paths();
        let mut saved = self.observed.clone();
        let mut next_save = Instant::now();

        while views.has_changed().is_ok() {
            let current = Arc::clone(&views.borrow());
            self.update(&current);

            if saved != self.observed && Instant::now() >= next_save {
                saved.clone_from(&self.observed);
                next_save = Instant::now() + SAVE_INTERVAL;
                if let Err(error) = save(&data, &saved).await {
                    tracing::warn!(%error, "cannot save the public addresses of other nodes for the next start");
                }
            }
            // A timeout is the normal outcome.
            let _ = timeout(INTERVAL, paths.changed()).await;
        }
    }

    fn update(&mut self, views: &Views) {
        let paths = self.overlay.paths().borrow().clone();
        let connections = self.transport.direct_peers();
        let public = self.transport.public_addresses();
        let own_interfaces = views.host_addresses.get(&self.own).map_or_default(Vec::as_slice);

        let mut hints = BTreeMap::new();
        let mut alternatives = BTreeMap::new();
        for member in views.members.iter().filter(|member| member.id != self.own) {
            let id = member.id;
            let peer = PeerFacts {
                member,
                interfaces: views.host_addresses.get(&id).map(Vec::as_slice),
                connection: connections.get(&id).copied(),
                path: paths.get(&id).copied(),
                sees_us_translated: public.contains_key(&id),
            };
            let hint = peer.hints(self.observed.remove(&id).unwrap_or_default(), own_interfaces);

            let overlay_ip = views.routes.peers.get(&id).and_then(|route| route.block.node().v4);
            let overlay_ip = overlay_ip.filter(|_| peer.needs_tunnel(&hint) && views.routes.own.v4.is_some());
            let alternative = Alternatives {
                observed: hint.observed.clone(),
                tunnel: overlay_ip.map(|ip| (ip, member.meta.gossip.port()).into()),
                crosses_nat: hint.crosses_nat,
            };

            if alternative != Alternatives::default() {
                alternatives.insert(id, alternative);
            }
            if !hint.observed.is_empty() && !views.removed.contains_key(&id) {
                self.observed.insert(id, hint.observed.clone());
            }
            hints.insert(id, hint);
        }

        if alternatives.values().any(|alternative| alternative.tunnel.is_some()) {
            self.listen_in_overlay(views);
        }
        self.overlay.set_path_hints(hints);
        self.transport.set_alternatives(alternatives);
    }

    /// Accepts gossip through the tunnel on a node that listens on one specific address.
    fn listen_in_overlay(&mut self, views: &Views) {
        let listen = self.transport.listen_address();
        let Some(ip) = views.routes.own.node().v4.filter(|_| !listen.ip().is_unspecified()) else { return };

        let address = SocketAddr::from((ip, listen.port()));
        if self.listening != Some(address) && UdpSocket::bind((ip, 0)).is_ok() {
            self.transport.listen_in_overlay(address);
            self.listening = Some(address);
        }
    }
}

/// The current knowledge about one peer.
struct PeerFacts<'a> {
    member: &'a Member,
    /// `None` if the peer has not reported its interfaces.
    interfaces: Option<&'a [IpAddr]>,
    /// The peer's address on the newest gossip connection outside the tunnel.
    connection: Option<SocketAddr>,
    path: Option<PeerPath>,
    sees_us_translated: bool,
}

impl PeerFacts<'_> {
    /// Returns the overlay's hints. The `previous` observed addresses remain while there is no direct contact.
    fn hints(&self, previous: Vec<SocketAddr>, own_interfaces: &[IpAddr]) -> PathHints {
        let meta = &self.member.meta;
        let tunnel = self.path.and_then(|path| match path.via {
            Via::Direct(address) => Some(address),
            Via::Relay(_) => None,
        });

        let mut observed: Vec<_> = tunnel.into_iter().chain(self.connection).collect();
        if observed.is_empty() {
            observed = previous;
        }
        observed.dedup();
        observed.retain(|address| ![meta.gossip, meta.tunnel].contains(address));

        let is_advertised = |ip: &IpAddr| [meta.gossip.ip(), meta.tunnel.ip()].contains(ip);
        let is_foreign = |ip: IpAddr| !is_advertised(&ip) && self.interfaces.is_some_and(|own| !own.contains(&ip));
        let is_behind_nat = observed.iter().any(|address| is_foreign(address.ip()));

        // An operator who has chosen a separate data path does not want task traffic on the other interfaces.
        let interfaces = self.interfaces.filter(|_| meta.gossip == meta.tunnel).unwrap_or_default();
        // Many hosts have the same address on a local bridge.
        let interfaces = interfaces.iter().filter(|ip| !is_advertised(ip) && !own_interfaces.contains(ip));
        let interfaces = interfaces.take(INTERFACES_MAX).map(|ip| SocketAddr::new(*ip, meta.tunnel.port())).collect();

        PathHints {
            interfaces,
            observed,
            is_behind_nat,
            crosses_nat: is_behind_nat || self.sees_us_translated,
            sees_us_translated: self.sees_us_translated,
        }
    }

    /// Returns `true` if gossip should go through the tunnel, which survives changes of the path while TCP does not.
    fn needs_tunnel(&self, hints: &PathHints) -> bool {
        self.path.is_some_and(|path| hints.crosses_nat || matches!(path.via, Via::Relay(_)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_foreign_address_means_nat() {
        let views = crate::testing::views();
        let member = &views.members[1];
        let [second, public] = [1, 2].map(|last| SocketAddr::from(([203, 0, 113, last], 7946)));
        let interfaces = [second.ip()];

        let found = [Some(member.meta.gossip), Some(second), Some(public), None].map(|connection| {
            let peer =
                PeerFacts { member, interfaces: Some(&interfaces), connection, path: None, sees_us_translated: false };
            let hints = peer.hints(vec![public], &[]);
            (hints.observed, hints.crosses_nat)
        });
        assert_eq!(found, [(vec![], false), (vec![second], false), (vec![public], true), (vec![public], true)]);
    }
}
