//! Passes the overlay's interface and routes from one daemon to the next across a restart.
//!
//! With them, the new daemon connects to its peers before it reads its state and adopts its containers, which takes
//! longer the more there are. No keys are passed on: every tunnel starts with a new handshake.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_cluster::NodeId;
use shoal_cluster::address::Block;
use shoal_cluster::plan::routes::{PeerRoute, Routes};
use shoal_mesh::identity::Identity;
use shoal_overlay::Overlay;
use shoal_server::ClusterAccess;

use super::{UpArgs, address, components, engine, restart};

/// The name of the cache file in the data directory.
const FILE: &str = "tunnels";
/// A cache file that is older than this is ignored.
const AGE_MAX: Duration = Duration::from_secs(10);

/// The contents of the cache file. The field names are part of the file format.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Saved {
    socket_holder: i32,
    own: Block,
    peers: Vec<(NodeId, SocketAddr, Block)>,
    /// The peers that needed no tunnel.
    #[serde(default)]
    idle: BTreeSet<NodeId>,
}

impl Saved {
    fn new(socket_holder: i32, routes: &Routes, idle: BTreeSet<NodeId>) -> Self {
        let peers = routes.peers.iter().map(|(id, route)| (*id, route.endpoint, route.block)).collect();
        Self { socket_holder, own: routes.own, peers, idle }
    }

    fn routes(&self) -> Routes {
        let peers = self.peers.iter().map(|&(id, endpoint, block)| (id, PeerRoute { endpoint, block })).collect();
        Routes { own: self.own, peers }
    }

    fn write(&self, data: &Path) -> std::io::Result<()> {
        fs::write(data.join(FILE), serde_json::to_vec(self)?)
    }

    /// Reads and deletes the file. Returns `None` unless it is recent.
    fn take(data: &Path) -> Option<Self> {
        let path = data.join(FILE);
        let modified = fs::metadata(&path).ok()?.modified().ok()?;
        let json = modified.elapsed().is_ok_and(|age| age < AGE_MAX).then(|| fs::read(&path));

        // If this fails, the file will be too old at the next start.
        let _ = fs::remove_file(&path);
        serde_json::from_slice(&json?.ok()?).ok()
    }
}

/// The previous daemon's overlay interface, with the packets that are queued in it, and its routes.
pub(super) struct LastTunnels {
    interface: OwnedFd,
    routes: Routes,
    idle: BTreeSet<NodeId>,
}

impl LastTunnels {
    /// Writes the cache file for the next daemon.
    pub(super) fn write(data: &Path, node: &ClusterAccess, overlay: &Overlay, socket_holder: Option<i32>) {
        let Some(socket_holder) = socket_holder else { return };
        let saved = Saved::new(socket_holder, &node.views.borrow().routes, overlay.stats().idle);
        if let Err(error) = saved.write(data) {
            tracing::warn!(%error, "cannot save the overlay's routes; task traffic pauses until the next daemon is ready");
        }
    }

    /// Takes the interface from the socket holder. Call this before opening the data directory.
    pub(super) fn take(data: &Path) -> Option<Self> {
        let saved = Saved::take(data)?;
        Some(Self {
            interface: restart::held_interface(saved.socket_holder)?,
            routes: saved.routes(),
            idle: saved.idle,
        })
    }

    /// Starts the overlay. Returns it with the identity that it uses, which the node must keep up to date.
    ///
    /// Returns `None` if a step fails, as it does on a locked manager. The normal startup repeats the step and handles
    /// the error.
    pub(super) fn resume(self, args: &UpArgs) -> Option<(Identity, Overlay)> {
        let identity = Identity::load(&args.data_dir).ok()?;
        let mut args = args.clone();
        engine::load_endpoints(&mut args);

        let listen = address::choose(&args, &identity).listen;
        let overlay = components::start_overlay(&args, &identity, listen, Some(self.interface)).ok()?;
        overlay.resume(self.routes, &self.idle);
        Some((identity, overlay))
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn routes_are_used_once_and_only_if_recent() {
        let data = tempfile::tempdir().unwrap();
        let block = |number| Block::derive(&[1; 32], &NodeId([number; 32]), Some(number.into()));
        let route = PeerRoute { endpoint: "192.0.2.2:7946".parse().unwrap(), block: block(2) };
        let routes = Routes { own: block(1), peers: [(NodeId([2; 32]), route)].into() };

        Saved::new(42, &routes, BTreeSet::new()).write(data.path()).unwrap();
        assert_eq!(Saved::take(data.path()).unwrap().routes(), routes);
        assert_eq!(Saved::take(data.path()), None);

        Saved::new(42, &routes, BTreeSet::new()).write(data.path()).unwrap();
        fs::File::open(data.path().join(FILE)).unwrap().set_modified(SystemTime::now() - AGE_MAX).unwrap();
        assert_eq!(Saved::take(data.path()), None);
    }
}
