//! Applies the current views to the transport, the overlay, the DNS server and the published ports.
//!
//! Each component compares the views with its own state, so it is safe to skip a view or to apply it twice.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use shoal_cluster::address::{Addresses, BLOCK_PREFIX_V4};
use shoal_cluster::plan::routes::Routes;
use shoal_cluster::plan::virtual_addresses::Claim;
use shoal_cluster::{NodeId, ServiceId, Views};
use shoal_dns::DnsServer;
use shoal_mesh::transport::Transport;
use shoal_overlay::{Overlay, Policy, SPARE_DNS_PORT, has_ipv6};
use shoal_sys::error_chain::chain;
use tokio::sync::watch;
use tokio::time::{sleep, sleep_until, timeout};

use crate::network::backends::PortTracker;
use crate::network::load_balancer::LoadBalancer;
use crate::network::policy::Policies;
use crate::network::ports::Ports;
use crate::network::silence::without_silent_nodes;
use crate::network::{containers, names, pacing};

/// The port on the node's overlay addresses to which tasks send DNS queries.
const DNS_PORT: u16 = 53;
/// The delay before a failed step is retried, and between two repairs of interfaces and routes.
const RETRY: Duration = Duration::from_secs(2);
/// Everything is applied again at this interval, even if the views have not changed.
const REAPPLY: Duration = Duration::from_secs(10);
/// How long changes to the names wait for the corresponding changes to the rules.
const RULES_WAIT_MAX: Duration = Duration::from_millis(200);
/// How long a new daemon waits for the reports of the tasks that its predecessor knew.
pub const REPORTS_WAIT_MAX: Duration = Duration::from_secs(5);

/// The last views that a component has put into effect completely.
pub type AppliedViews = watch::Sender<Option<Arc<Views>>>;

/// The components that are configured from the views.
pub struct Targets {
    pub own: NodeId,
    /// Receives the addresses of the members.
    pub transport: Transport,
    /// Receives the routes and the firewall policy.
    pub overlay: Arc<Overlay>,
    /// Receives the service names.
    pub dns: Arc<DnsServer>,
    /// Opens the ports that services publish.
    pub ports: Arc<Ports>,
    /// Whether the DNS server has the previous daemon's records.
    pub has_cached_names: bool,
    pub applied: AppliedViews,
}

/// Applies each new view until the views channel is closed.
pub async fn run(targets: Targets, mut views: watch::Receiver<Arc<Views>>, hostname_of: names::HostnameOf) {
    let mut listening = Vec::new();
    let mut policies = Policies::default();
    let mut port_tracker = PortTracker::default();
    let started = Instant::now();
    let mut load_balancer = LoadBalancer::new(started);
    let mut is_informed = false;
    let mut previous = Arc::clone(&views.borrow());
    let mut virtual_addresses = Arc::new(previous.virtual_addresses());
    let mut records = names::Records::default();
    let mut applied: Option<(Routing, Instant)> = None;
    let mut in_force = targets.overlay.virtual_addresses();
    let mut silent = targets.overlay.silent_peers();

    loop {
        let current = views.borrow_and_update().clone();
        let reachable = without_silent_nodes(&current, &silent.borrow_and_update().clone());
        let now = Instant::now();

        follow_members(&targets.transport, &targets.own, &current);
        for node in distrusted(&previous, &current, &targets) {
            targets.transport.close(node);
        }
        if may_change_virtual_addresses(&previous, &current) {
            virtual_addresses = Arc::new(current.virtual_addresses());
        }
        previous = Arc::clone(&current);
        let addresses = current.members.iter().filter(|member| member.id != targets.own);
        targets.transport.set_addresses(addresses.map(|member| (member.id, vec![member.meta.gossip])).collect());

        if !is_informed && current.settled {
            is_informed = now >= started + REPORTS_WAIT_MAX || names::are_all_reported(&current);
        }
        let has_rules = is_informed && current.settled;

        let is_removed = current.removed.contains_key(&targets.own);
        let mut served = port_tracker.follow(&targets.own, &reachable, now);
        served.retain(|_, _| !is_removed);
        if !is_informed {
            // A task that has not been reported yet may well be running.
            for port in served.values_mut() {
                port.live = None;
            }
        }
        let open = targets.ports.follow(&targets.own, &served, !has_rules);

        // Setting routes queues behind the links of starting and stopping tasks, so wait for it only if they differ.
        let wanted = routing(&current, &virtual_addresses);
        if applied.as_ref().is_none_or(|(last, _)| *last != wanted) {
            let succeeded = apply(&targets, &wanted, &mut listening).await;
            applied = succeeded.then(|| (wanted, Instant::now()));
        }
        let done = is_informed && applied.is_some() && open.len() == served.len();

        // Until the views are complete, the rules left by the previous daemon are better than ours would be.
        let mut rules_are_late = false;
        if has_rules {
            let mut virtual_services = load_balancer.follow(&reachable, &virtual_addresses, &served, &open, now);
            virtual_services.uses_spare_dns_port =
                listening.iter().any(|at| at.is_ipv4() && at.port() == SPARE_DNS_PORT);
            targets.overlay.set_policy(Policy { virtual_services, ..policies.follow(&targets.own, &current) });
            rules_are_late = timeout(RULES_WAIT_MAX, targets.overlay.policy_applied()).await.is_err();
        }
        if !rules_are_late && targets.ports.listening().len() < open.len() {
            targets.ports.follow(&targets.own, &served, true);
        }

        // The names follow the rules, so that a client finds an address working as soon as it has resolved it.
        let known = in_force.borrow_and_update().clone();
        // Like its rules, the previous daemon's records are better than those from incomplete views.
        if is_informed || !targets.has_cached_names || now >= started + REPORTS_WAIT_MAX {
            let virtual_addresses = Arc::clone(&virtual_addresses);
            let sources = names::Sources { views: Arc::clone(&current), virtual_addresses, in_force: known };
            records.apply(&targets.dns, sources, &reachable.names, hostname_of);
            targets.dns.set_remote_containers(containers::remote_endpoints(&targets.own, &current));
        }
        targets.applied.send_replace((has_rules && !rules_are_late).then(|| Arc::clone(&current)));

        let periodic = Instant::now() + if done { REAPPLY } else { RETRY };
        // The load balancer follows only complete views.
        let balancer_change = load_balancer.next_change().filter(|_| has_rules);
        let reports_due = Some(started + REPORTS_WAIT_MAX).filter(|due| *due > now);
        let timers = [port_tracker.next_change(), balancer_change, reports_due];
        let wake_up = timers.into_iter().flatten().fold(periodic, Instant::min);
        let repair_and_sleep = async {
            loop {
                if let Some((routing, at)) = applied.as_mut().filter(|(_, at)| at.elapsed() >= RETRY) {
                    *at = Instant::now();
                    if !apply(&targets, routing, &mut listening).await {
                        applied = None;
                        return sleep(RETRY).await;
                    }
                }

                sleep_until(wake_up.min(Instant::now() + RETRY).into()).await;
                if Instant::now() >= wake_up {
                    return;
                }
            }
        };
        tokio::select! {
            // The repair is requested first, and continues even if a change ends the wait for it.
            biased;
            () = repair_and_sleep => {}
            changed = pacing::changed(&mut views, &targets.own, &current, now) => if changed.is_err() { return },
            Ok(()) = in_force.changed() => {}
            Ok(()) = silent.changed() => {}
            () = targets.overlay.policy_applied(), if rules_are_late => {}
        }
    }
}

/// Returns `false` if [`Views::virtual_addresses`] is the same for both views. Most updates of services keep them.
fn may_change_virtual_addresses(before: &Views, now: &Views) -> bool {
    before.blocks != now.blocks
        || now
            .services
            .changes(&before.services)
            .any(|change| change.before.and_then(Claim::of) != change.after.and_then(Claim::of))
}

/// Returns the peers whose connections must be closed, along with all requests on them.
///
/// These are demoted managers and peers that authenticated with a CA root that is no longer trusted. Connections to
/// removed nodes are closed elsewhere, after those nodes have been notified.
fn distrusted(before: &Views, now: &Views, targets: &Targets) -> Vec<NodeId> {
    let revoked = now.revoked.difference(&before.revoked).filter_map(|term| term.node());
    let mut nodes: Vec<NodeId> = revoked.collect();

    let rotation_finished = now
        .trust
        .root()
        .is_some_and(|root| root.earlier.is_empty() && root.generation > 0 && Some(root) != before.trust.root());
    if rotation_finished {
        let peers = targets.transport.peers().into_keys();
        nodes.extend(peers.filter(|peer| now.trust.certificate(peer).is_none()));
    }

    nodes.retain(|node| !now.removed.contains_key(node));
    nodes
}

/// Gives the transport the current members, and the removed nodes that it must reject.
pub fn follow_members(transport: &Transport, own: &NodeId, views: &Views) {
    transport.set_overlay_ip(views.routes.own.node().v4.map(IpAddr::V4));
    transport.set_listed(views.members.iter().map(|member| (member.id, member.meta.gossip)).collect());
    let others = views.removed.keys().filter(|node| *node != own);
    let name = |node| views.member(node).map_or_default(|member| member.meta.name.to_string());
    transport.set_removed(others.map(|node| (*node, name(node))).collect());
}

/// The routing configuration of the overlay.
#[derive(PartialEq)]
struct Routing {
    routes: Routes,
    /// All IPv4 networks that are routed into the tunnel.
    in_use: Vec<Ipv4Net>,
}

fn routing(views: &Views, virtual_addresses: &BTreeMap<ServiceId, Addresses>) -> Routing {
    // Include the blocks of nodes that are down, so that packets for their tasks are rejected on this host.
    let blocks = views.blocks.values().filter_map(|block| Ipv4Net::new(block.v4?, BLOCK_PREFIX_V4).ok());
    let in_use = blocks.chain(virtual_addresses.values().filter_map(|one| Some(one.v4?.into())));
    Routing { routes: views.routes.clone(), in_use: in_use.collect() }
}

/// Sets the overlay's routes, then serves DNS on the node's current overlay addresses. Returns `true` on success.
async fn apply(targets: &Targets, routing: &Routing, listening: &mut Vec<SocketAddr>) -> bool {
    let Routing { routes, in_use } = routing;
    if let Err(error) = targets.overlay.set_routes(routes.clone(), in_use).await {
        tracing::warn!(error = chain(&error), "cannot set the routes of the overlay; retrying");
        return false;
    }

    let wanted: Vec<IpAddr> = routes.own.node().iter().filter(|ip| ip.is_ipv4() || has_ipv6()).collect();
    for old in listening.extract_if(.., |address| !wanted.contains(&address.ip())) {
        targets.dns.unlisten(old);
    }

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
            Err(error) => tracing::warn!(error = chain(&error), "cannot start DNS for this node's tasks; retrying"),
        }
    }

    listening.len() == wanted.len()
}

#[cfg(test)]
mod tests {
    use shoal_cluster::intent::model::service::network::EndpointMode;

    use super::*;

    #[test]
    fn virtual_addresses_are_kept_only_if_they_are_equal() {
        let changes: [fn(&mut Views); 5] = [
            |views| views.services[0].spec.labels.clear(),
            |views| views.services[0].spec.replicas += 1,
            |views| views.services[0].id = ServiceId([19; 16]),
            |views| views.services[0].spec.endpoint.mode = EndpointMode::DnsRr,
            |views| views.services.retain(|service| service.spec.name.folded() == "web"),
        ];
        for change in changes {
            let before = crate::testing::views();
            let mut now = before.clone();
            change(&mut now);
            let differ = before.virtual_addresses() != now.virtual_addresses();
            assert_eq!(may_change_virtual_addresses(&before, &now), differ);
        }
    }
}
