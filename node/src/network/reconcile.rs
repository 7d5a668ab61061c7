//! Reconciliation: makes the transport, the overlay, the DNS server and published ports follow the present views.
//!
//! Each of them compares with what it has, so that a view may be skipped or come twice.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use shoal_cluster::address::BLOCK_PREFIX_V4;
use shoal_cluster::plan::routes::Routes;
use shoal_cluster::{NodeId, Views};
use shoal_dns::DnsServer;
use shoal_overlay::{Overlay, Policy, SPARE_DNS_PORT, has_ipv6};
use tokio::sync::watch;

use crate::network::load_balancer::{self, Ipv6Listeners};
use crate::network::policy::Policies;
use crate::network::ports::Ports;
use crate::sys::error_chain::chain;
use crate::transport::Transport;

/// The DNS port of the node's overlay addresses, where its tasks ask.
const DNS_PORT: u16 = 53;
/// How soon something that failed is tried again.
const RETRY: Duration = Duration::from_secs(2);
/// How often everything is applied again: others may change interfaces and routes.
const REAPPLY: Duration = Duration::from_secs(10);

/// The parts of the node that follow the views.
pub struct Targets {
    /// This node.
    pub own: NodeId,
    /// Is given the addresses of the members.
    pub transport: Transport,
    /// Is given the routes, and what its packet rules follow.
    pub overlay: Arc<Overlay>,
    /// Is given the names.
    pub dns: Arc<DnsServer>,
    /// Opens what services publish.
    pub ports: Arc<Ports>,
}

/// Runs until the views' sender is gone.
pub async fn run(targets: Targets, mut views: watch::Receiver<Arc<Views>>) {
    let (mut listening, mut policies, mut ipv6) = (Vec::new(), Policies::default(), Ipv6Listeners::default());
    let mut trusted = Arc::clone(&views.borrow());
    let mut applied: Option<(Routed, Instant)> = None;
    let mut in_force = targets.overlay.virtual_addresses();
    loop {
        let present = views.borrow_and_update().clone();
        targets.dns.set_names(&present.names);
        let known = in_force.borrow_and_update().clone();
        targets.dns.set_details(load_balancer::details(&present, &known));
        follow_members(&targets.transport, &targets.own, &present);
        distrusted(&trusted, &present, &targets).into_iter().for_each(|node| targets.transport.close(node));
        trusted = Arc::clone(&present);
        let addresses = present.members.iter().filter(|member| member.id != targets.own);
        targets.transport.set_addresses(addresses.map(|member| (member.id, vec![member.meta.gossip])).collect());
        let open = targets.ports.follow(&targets.own, &present);
        // Routes wait behind the links of tasks that start, and the rules need not wait with them.
        let wanted = routed(&present);
        if applied.as_ref().is_none_or(|(last, at)| *last != wanted || at.elapsed() >= RETRY) {
            applied = apply(&targets, &wanted, &mut listening).await.then(|| (wanted, Instant::now()));
        }
        let done = applied.is_some() && open;
        // Before, a daemon knows less than the rules that the last one has left.
        if present.settled {
            let (names, mut virtual_services) = load_balancer::of(&present, &targets.ports.open_to_all());
            virtual_services.open_v6 = ipv6.follow(&present, &names, &virtual_services);
            virtual_services.uses_spare_dns_port =
                listening.iter().any(|at| at.is_ipv4() && at.port() == SPARE_DNS_PORT);
            targets.overlay.set_policy(Policy { virtual_services, ..policies.follow(&targets.own, &present) });
        }
        tokio::select! {
            changed = views.changed() => if changed.is_err() { return },
            Ok(()) = in_force.changed() => {}
            () = ipv6.found.notified() => {}
            () = tokio::time::sleep(if done { REAPPLY } else { RETRY }) => {}
        }
    }
}

/// Returns whose connections must end, with all that was asked on them: who is no manager any more, or has come in by
/// a root that is trusted no longer. Those of removed nodes end once they are told.
fn distrusted(before: &Views, now: &Views, targets: &Targets) -> Vec<NodeId> {
    let revoked = now.revoked.difference(&before.revoked).filter_map(|term| term.node());
    let has_ended = now
        .trust
        .root()
        .is_some_and(|root| root.earlier.is_empty() && root.generation > 0 && Some(root) != before.trust.root());
    let peers = has_ended.then(|| targets.transport.peers()).into_iter().flat_map(|peers| peers.into_keys());
    let strangers = peers.filter(|peer| now.trust.certificate(peer).is_none());
    revoked.chain(strangers).filter(|node| !now.removed.contains_key(node)).collect()
}

/// Tells the transport who is a member, and closes it to all who are out of the shoal.
pub fn follow_members(transport: &Transport, own: &NodeId, views: &Views) {
    transport.set_listed(views.members.iter().map(|member| (member.id, member.meta.gossip)).collect());
    let others = views.removed.keys().filter(|node| *node != own);
    let name = |node| views.member(node).map(|member| member.meta.name.to_string()).unwrap_or_default();
    transport.set_removed(others.map(|node| (*node, name(node))).collect());
}

/// The routes to nodes, and the further networks that lead into the tunnel.
type Routed = (Routes, Vec<Ipv4Net>);

fn routed(views: &Views) -> Routed {
    // Also the blocks of nodes that are down: what is meant for their tasks is refused here, and leaves for nowhere.
    let blocks = views.blocks.values().filter_map(|block| Ipv4Net::new(block.v4?, BLOCK_PREFIX_V4).ok());
    let in_use = blocks.chain(views.virtual_addresses().into_values().filter_map(|one| Some(one.v4?.into())));
    (views.routes.clone(), in_use.collect())
}

/// Sets the overlay's routes, then answers DNS on the overlay addresses that the node has now. Returns `true` if all
/// went well.
async fn apply(targets: &Targets, (routes, in_use): &Routed, listening: &mut Vec<SocketAddr>) -> bool {
    if let Err(error) = targets.overlay.set_routes(routes.clone(), in_use).await {
        tracing::warn!(error = chain(&error), "cannot set the routes of the overlay; trying again");
        return false;
    }
    let wanted: Vec<IpAddr> = routes.own.node().iter().filter(|ip| ip.is_ipv4() || has_ipv6()).collect();
    listening.extract_if(.., |address| !wanted.contains(&address.ip())).for_each(|old| targets.dns.unlisten(old));
    for ip in &wanted {
        if listening.iter().any(|address| address.ip() == *ip) {
            continue;
        }
        let bound = match targets.dns.listen((*ip, DNS_PORT).into()).await {
            Ok(bound) => Ok(bound),
            Err(taken) => targets.dns.listen((*ip, SPARE_DNS_PORT).into()).await.map_err(|_| taken),
        };
        match bound {
            Ok(bound) => listening.push(bound),
            Err(error) => tracing::warn!(error = chain(&error), "no DNS for the tasks of this node yet; trying again"),
        }
    }
    listening.len() == wanted.len()
}
