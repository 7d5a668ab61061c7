//! Runs the checks of `shoal doctor` on one node. Each finding describes a problem and how to fix it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use shoal_cluster::{NodeId, Views};
use shoal_mesh::transport::Transport;
use shoal_overlay::Overlay;
use shoal_overlay::tunnel::ping;
use shoal_sys::host;
use tokio::sync::watch;

use super::firewall;
use crate::standalone::Standalone;

/// The prefix of the finding that lists the nodes without a tunnel.
pub const NO_TUNNEL: &str = "no tunnel to";
/// A missing tunnel to a live node is reported after this time.
const TUNNEL_DUE: Duration = Duration::from_secs(8);
/// The maximum number of nodes listed in one finding.
const NAMED_MAX: usize = 16;
/// The size of a short ping.
const SHORT_BYTES: u16 = 64;

/// Diagnoses this node's network.
#[derive(Clone, Debug)]
pub struct Doctor {
    overlay: Arc<Overlay>,
    standalone: Weak<Standalone>,
    transport: Transport,
    views: watch::Receiver<Arc<Views>>,
}

impl Doctor {
    pub fn new(
        overlay: Arc<Overlay>,
        standalone: Weak<Standalone>,
        transport: Transport,
        views: watch::Receiver<Arc<Views>>,
    ) -> Self {
        Self { overlay, standalone, transport, views }
    }

    /// Returns the problems that are known without sending any packets.
    pub fn warnings(&self) -> Vec<String> {
        let missed = self.overlay.stats().unconnected.into_iter().filter(|(_, since)| *since >= TUNNEL_DUE);
        self.findings(missed.map(|(node, _)| node))
    }

    /// Tests the tunnels and the host's firewalls, and returns all problems. Blocks for several seconds.
    pub fn examine(&self) -> io::Result<Vec<String>> {
        // Pings to idle peers would make a large cluster open all of its tunnels at once.
        let idle = self.overlay.stats().idle;
        let mut peers = self.views.borrow().routes.peers.clone();
        peers.retain(|node, _| !idle.contains(node));

        let nodes = peers.iter().filter_map(|(node, route)| Some((route.block.node().v4?.into(), *node)));
        let nodes: BTreeMap<IpAddr, NodeId> = nodes.collect();

        let paths = self.overlay.paths().borrow().clone();
        let full_sizes = nodes.iter().map(|(address, node)| (*address, ping::full_size(paths.get(node))));
        let lost_long = ping::silent(full_sizes.collect())?;
        let lost_short = ping::silent(lost_long.iter().map(|address| (*address, SHORT_BYTES)).collect())?;
        let connected = self.overlay.paths().borrow().clone();
        let (with_tunnel, without_tunnel): (BTreeSet<_>, _) =
            lost_short.iter().map(|address| nodes[address]).partition(|node| connected.contains_key(node));
        let only_short = lost_long.difference(&lost_short).map(|address| nodes[address]);

        let mut findings = self.findings(without_tunnel);
        if let Some(nodes) = self.node_list(with_tunnel) {
            findings.push(format!(
                "pings through the tunnel to {nodes} get no reply: run `nft list ruleset` there to find the rule that \
                 drops them"
            ));
        }
        if let Some(nodes) = self.node_list(only_short) {
            findings.push(format!(
                "only short packets get to {nodes} and back: the network path must carry UDP payloads of 1200 bytes"
            ));
        }
        for finding in self.test_firewalls() {
            if !findings.contains(&finding) {
                findings.push(finding);
            }
        }
        findings.extend(shoal_overlay::outdated_software());
        for advice in [host::selinux_advice, host::apparmor_advice] {
            if let Some(finding) = advice(Path::new("/")) {
                findings.push(finding);
            }
        }
        Ok(findings)
    }

    fn test_firewalls(&self) -> Vec<String> {
        let Some(standalone) = self.standalone.upgrade() else { return vec!["the node is stopping".to_owned()] };
        let views = Arc::clone(&self.views.borrow());
        let needs = firewall::needs(&views, &self.overlay, &standalone);
        [self.overlay.test_firewalls(standalone.networks.one_process_per_network()), needs.findings()].concat()
    }

    fn findings(&self, without_tunnel: impl IntoIterator<Item = NodeId>) -> Vec<String> {
        let listen = self.overlay.listen_address();
        let address = listen.ip();
        let port = listen.port();

        let connections = self.transport.direct_peers();
        let (with_tcp, without_tcp): (Vec<_>, Vec<_>) =
            without_tunnel.into_iter().partition(|node| connections.contains_key(node));

        let mut findings = self.overlay.warnings();
        findings.extend(self.standalone.upgrade().and_then(|standalone| standalone.networks.warning()));
        if let Some(nodes) = self.node_list(with_tcp) {
            findings.push(format!(
                "{NO_TUNNEL} {nodes}, so tasks there are unreachable: TCP works, but UDP is blocked, and task traffic \
                 needs UDP. Allow {port}/udp on both hosts and in any firewall between them, for example \
                 with `ufw allow proto udp from ADDRESS to any port {port}`"
            ));
        }
        if let Some(nodes) = self.node_list(without_tcp) {
            findings.push(format!(
                "{NO_TUNNEL} {nodes}, so tasks there are unreachable: no known address works, and no node can relay. \
                 Open or forward port {port} for TCP and UDP on one node that both sides can reach, and if that node \
                 is behind NAT, start it with `--advertise-addr PUBLIC_ADDRESS`"
            ));
        }

        let is_gone = UdpSocket::bind((address, 0)).is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable);
        if is_gone {
            findings.push(format!(
                "this host no longer has the address {address}: restart the node with another --listen, or without it"
            ));
        }
        findings
    }

    /// Formats nodes with their tunnel addresses for a finding. Returns `None` if there are no nodes.
    fn node_list(&self, nodes: impl IntoIterator<Item = NodeId>) -> Option<String> {
        let views = Arc::clone(&self.views.borrow());
        let members = nodes.into_iter().filter_map(|node| views.member(&node));
        let mut names: Vec<_> =
            members.map(|member| format!("{} ({})", member.meta.name, member.meta.tunnel)).collect();
        names.sort_unstable();

        if names.len() > NAMED_MAX {
            let more = names.len() - NAMED_MAX;
            names.truncate(NAMED_MAX);
            names.push(format!("and {more} more"));
        }
        (!names.is_empty()).then(|| names.join(", "))
    }
}
