//! The doctor of one node: what keeps packets of its tasks from where they may go, each with what to do about it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::{NodeId, Views};
use shoal_overlay::tunnel::ping;
use shoal_overlay::{MTU, Overlay};
use tokio::sync::watch;

use crate::sys::host;

/// How a finding begins that names the nodes without a tunnel.
pub const NO_TUNNEL: &str = "no tunnel to";
/// A node that is up has a tunnel after this time, unless something is in the way.
const TUNNEL_DUE: Duration = Duration::from_secs(8);
/// Nodes that are named at most, and the bytes of a short ping.
const NAMED_MAX: usize = 16;
const SHORT_BYTES: u16 = 64;

/// Looks at the network of this node.
#[derive(Clone, Debug)]
pub struct Doctor {
    overlay: Arc<Overlay>,
    views: watch::Receiver<Arc<Views>>,
}

impl Doctor {
    pub fn new(overlay: Arc<Overlay>, views: watch::Receiver<Arc<Views>>) -> Self {
        Self { overlay, views }
    }

    /// Returns what is known without trying anything.
    pub fn warnings(&self) -> Vec<String> {
        let missed = self.overlay.stats().unconnected.into_iter().filter(|(_, since)| *since >= TUNNEL_DUE);
        self.findings(missed.map(|(node, _)| node))
    }

    /// Returns that, and what short and long packets to every node that is up have shown. Blocks for some seconds.
    pub fn examine(&self) -> io::Result<Vec<String>> {
        let peers = self.views.borrow().routes.peers.clone();
        let nodes = peers.iter().filter_map(|(node, route)| Some((route.block.node().v4?.into(), *node)));
        let nodes: BTreeMap<IpAddr, NodeId> = nodes.collect();
        let to_long = ping::silent(nodes.keys().copied().collect(), MTU)?;
        let to_short = ping::silent(to_long.clone(), SHORT_BYTES)?;
        let connected = self.overlay.stats().connected;
        let (mute, missed): (BTreeSet<_>, _) =
            to_short.iter().map(|one| nodes[one]).partition(|one| connected.contains(one));
        let mute = self.named(mute).map(|nodes| {
            format!("no ping comes back through the tunnel to {nodes}: `nft list ruleset` there shows what drops it")
        });
        let narrow = self.named(to_long.difference(&to_short).map(|one| nodes[one])).map(|nodes| {
            format!("only short packets get to {nodes} and back: the path must take 1200 bytes of UDP payload")
        });
        let confined = [host::selinux_advice, host::apparmor_advice].map(|advice| advice(Path::new("/")));
        Ok(self.findings(missed).into_iter().chain(mute).chain(narrow).chain(confined.into_iter().flatten()).collect())
    }

    fn findings(&self, without_tunnel: impl IntoIterator<Item = NodeId>) -> Vec<String> {
        let listen = self.overlay.listen_address();
        let (address, port) = (listen.ip(), listen.port());
        let closed = self.named(without_tunnel).map(|nodes| {
            format!(
                "{NO_TUNNEL} {nodes}, so tasks there are not reached: open that port for UDP on both hosts and between \
                 them, as by `ufw allow {port}/udp` or `firewall-cmd --add-port={port}/udp`"
            )
        });
        let is_gone = UdpSocket::bind((address, 0)).is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable);
        let gone =
            is_gone.then(|| format!("this host has {address} no more: start the node with another --listen, or none"));
        self.overlay.warnings().into_iter().chain(closed).chain(gone).collect()
    }

    fn named(&self, nodes: impl IntoIterator<Item = NodeId>) -> Option<String> {
        let views = Arc::clone(&self.views.borrow());
        let members = nodes.into_iter().filter_map(|node| views.member(&node));
        let mut names: Vec<_> = members.map(|one| format!("{} ({})", one.meta.name, one.meta.tunnel)).collect();
        names.sort_unstable();
        let more = names.split_off(names.len().min(NAMED_MAX)).len();
        names.extend((more > 0).then(|| format!("and {more} more")));
        (!names.is_empty()).then(|| names.join(", "))
    }
}
