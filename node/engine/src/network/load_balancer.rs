//! Derives the configuration of the kernel's load balancer from the views.
//!
//! The overlay turns the resulting [`VirtualServices`] into kernel rules. See `docs/guides/networking.md`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_cluster::address::{Addresses, Block};
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::network::{Outside, Protocol};
use shoal_cluster::reports::listening::Families;
use shoal_cluster::{NodeId, ServiceId, Views};
use shoal_overlay::{ForwardedPort, PublishedPort, VirtualService, VirtualServices, packet};

use super::backends::{ServedPort, WAIT_FOR_TASK};
use super::labels;
use super::linger::Linger;

/// How long open connections are still forwarded after their port has been unpublished.
const FINISH_CONNECTIONS: Duration = Duration::from_mins(1);
/// A daemon that has just started may have outdated information, so it waits this long before it resets connections to
/// a node that it has never seen up.
const TRUST_FAILURES_AFTER: Duration = Duration::from_secs(10);

/// Computes the load balancer's configuration, and remembers the recent past that it depends on.
#[derive(Debug)]
pub(super) struct LoadBalancer {
    /// The last views, and the result of [`with_families`] for each of their services that has a ready task.
    followed: Option<Arc<Views>>,
    ready: BTreeMap<ServiceId, Vec<(Addresses, Families)>>,
    /// The services that send all connections from one address to one task.
    with_sessions: BTreeSet<ServiceId>,
    /// The services that have a ready task or have just lost their last one.
    with_tasks: Linger<ServiceId>,
    /// The ports that this node serves, and the ones among them that it could open.
    published: Linger<PublishedPort>,
    held: Linger<PublishedPort>,
    /// The nodes that this daemon has seen up, until it trusts all failures.
    seen_up: BTreeSet<NodeId>,
    /// The time from which this daemon trusts all failures, unless that time has passed.
    doubts_until: Option<Instant>,
}

impl LoadBalancer {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            followed: None,
            ready: BTreeMap::new(),
            with_sessions: BTreeSet::new(),
            with_tasks: Linger::new(WAIT_FOR_TASK),
            published: Linger::new(FINISH_CONNECTIONS),
            held: Linger::new(FINISH_CONNECTIONS),
            seen_up: BTreeSet::new(),
            doubts_until: Some(now + TRUST_FAILURES_AFTER),
        }
    }

    /// Returns the configuration. `open` lists the ports in `served` whose sockets this node has.
    pub(super) fn follow(
        &mut self,
        views: &Arc<Views>,
        virtual_addresses: &BTreeMap<ServiceId, Addresses>,
        served: &BTreeMap<Outside, ServedPort>,
        open: &BTreeSet<Outside>,
        now: Instant,
    ) -> VirtualServices {
        self.follow_tasks(views, now);

        let endpoints = views.members.iter().flat_map(|member| [member.meta.gossip.ip(), member.meta.tunnel.ip()]);
        VirtualServices {
            services: self.services(virtual_addresses),
            ports: self.ports(views, served, open, now),
            nodes: endpoints.chain(views.host_addresses.values().flatten().copied()).collect(),
            down: self.down(views, now),
            uses_spare_dns_port: false,
        }
    }

    /// Returns the time at which the configuration changes even if the views do not.
    pub(super) fn next_change(&self) -> Option<Instant> {
        [self.with_tasks.next_expiry(), self.published.next_expiry(), self.held.next_expiry(), self.doubts_until]
            .into_iter()
            .flatten()
            .min()
    }

    fn follow_tasks(&mut self, views: &Arc<Views>, now: Instant) {
        let changed = match self.followed.replace(Arc::clone(views)) {
            Some(earlier) => views.changed_services(&earlier),
            None => views.services.iter().map(|service| service.id).collect(),
        };

        for id in changed {
            self.ready.remove(&id);
            self.with_sessions.remove(&id);

            let Some(service) = views.service(&id) else { continue };
            if !ready_tasks(views, service).is_empty() {
                self.ready.insert(id, with_families(views, service));
            }
            if labels::has_sessions(&service.spec.labels) {
                self.with_sessions.insert(id);
            }
        }
        self.with_tasks.update(self.ready.keys().copied(), now);
    }

    fn services(&self, addresses: &BTreeMap<ServiceId, Addresses>) -> Vec<VirtualService> {
        let services = addresses.iter().map(|(id, address)| VirtualService {
            address: *address,
            tasks: self.ready.get(id).cloned().unwrap_or_default(),
            has_sessions: self.with_sessions.contains(id),
            waits: self.with_tasks.contains(id),
        });
        services.collect()
    }

    fn ports(
        &mut self,
        views: &Views,
        served: &BTreeMap<Outside, ServedPort>,
        open: &BTreeSet<Outside>,
        now: Instant,
    ) -> BTreeMap<PublishedPort, ForwardedPort> {
        let public = served.iter().filter(|(_, port)| !port.is_on_loopback());
        self.published.update(public.clone().filter_map(|(outside, _)| port_numbers(outside)), now);
        self.held.update(open.iter().filter_map(port_numbers), now);
        let closing =
            |number: &PublishedPort| ForwardedPort { is_held: self.held.contains(number), ..Default::default() };
        let mut ports: BTreeMap<_, _> = self.published.iter().map(|number| (*number, closing(number))).collect();

        let is_ambiguous = shares_its_address(views);

        for (outside, port) in public {
            let Some(number) = port_numbers(outside) else { continue };
            let mut forwarded = ForwardedPort { is_held: self.held.contains(&number), ..port.forwarded.clone() };
            if !open.contains(outside) || is_ambiguous {
                forwarded.open = Families::NONE;
            }
            ports.insert(number, forwarded);
        }
        ports
    }

    /// Returns the nodes that are down, with the addresses that no live node has.
    fn down(&mut self, views: &Views, now: Instant) -> BTreeMap<NodeId, Block> {
        self.doubts_until.take_if(|until| *until <= now);
        let is_early = self.doubts_until.is_some();
        if is_early {
            self.seen_up.extend(views.routes.peers.keys());
        }

        let live = views.routes.peers.values().map(|route| route.block).chain([views.routes.own]);
        let (live_v4, live_v6): (BTreeSet<_>, BTreeSet<_>) = live.map(|block| (block.v4, block.v6)).unzip();
        let mut down = BTreeMap::new();
        for (node, block) in &views.blocks {
            if !live_v6.contains(&block.v6) && (!is_early || self.seen_up.contains(node)) {
                let v4 = if live_v4.contains(&block.v4) { None } else { block.v4 };
                down.insert(*node, Block { v4, v6: block.v6 });
            }
        }
        down
    }
}

/// Returns `true` if a peer behind another router has the same private address as this node. Replies to forwarded
/// packets find their ingress node by that address, so this node must proxy its clients instead.
fn shares_its_address(views: &Views) -> bool {
    let own = views.blocks.iter().find(|(_, block)| **block == views.routes.own);
    let Some(addresses) = own.and_then(|(node, _)| views.host_addresses.get(node)) else { return false };
    views.routes.peers.values().any(|route| addresses.contains(&route.endpoint.ip()))
}

fn ready_tasks<'a>(views: &'a Views, service: &Service) -> &'a [Addresses] {
    views.names.services.get(service.spec.name.folded()).map_or_default(Vec::as_slice)
}

/// Returns the ready tasks of a service, each with the address families of the connections that it should get.
///
/// During an update, only some tasks may listen in a family. The others then get no connections in that family.
fn with_families(views: &Views, service: &Service) -> Vec<(Addresses, Families)> {
    let mut listening = HashMap::new();
    for task in views.tasks_of(&service.id).iter().filter(|task| !task.report.state.is_final()) {
        let listeners = views.listening.get(&task.report.id).into_iter().flat_map(|listeners| listeners.iter());
        if let Some(families) = listeners.map(|listener| listener.families).reduce(Families::union) {
            listening.insert(task.report.addresses, families);
        }
    }

    let families = |task| listening.get(task).copied().unwrap_or(Families::BOTH);
    let ready = ready_tasks(views, service);
    // If no task listens in a family, the tasks themselves refuse its connections and answer its pings.
    let covered = ready.iter().map(families).fold(Families::NONE, Families::union);
    let uncovered = Families { v4: !covered.v4, v6: !covered.v6 };
    ready.iter().map(|task| (*task, families(task).union(uncovered))).collect()
}

/// Converts a port to its IP protocol number and port number.
fn port_numbers((protocol, port): &Outside) -> Option<PublishedPort> {
    match protocol {
        Protocol::Tcp => Some((packet::TCP, *port)),
        Protocol::Udp => Some((packet::UDP, *port)),
        Protocol::Sctp => None,
    }
}

#[cfg(test)]
mod tests {
    use shoal_cluster::plan::routes::PeerRoute;

    use super::*;
    use crate::network::backends::PortTracker;
    use crate::network::backends::tests::{NEW_REVISION, PORT, add_task, remove_tasks, views};

    const NUMBER: PublishedPort = (packet::TCP, PORT.1);

    fn follow(balancer: &mut LoadBalancer, views: &Views, now: Instant) -> VirtualServices {
        let served = PortTracker::default().follow(&views.members[0].id, views, now);
        let open = served.keys().copied().collect();
        balancer.follow(&Arc::new(views.clone()), &views.virtual_addresses(), &served, &open, now)
    }

    #[test]
    fn connections_outlast_their_port_and_clients_wait_for_a_task() {
        let now = Instant::now();
        let mut balancer = LoadBalancer::new(now);
        let mut views = views();
        add_task(&mut views, NEW_REVISION, 8000, Families::V4);
        assert_eq!(follow(&mut balancer, &views, now).ports[&NUMBER].open, Families::V4);

        remove_tasks(&mut views);
        views.ports.clear();
        let at_first = follow(&mut balancer, &views, now);
        assert!(at_first.services[0].waits);
        assert_eq!(at_first.ports[&NUMBER], ForwardedPort { is_held: true, ..ForwardedPort::default() });

        let later = follow(&mut balancer, &views, now + FINISH_CONNECTIONS);
        assert!(!later.services[0].waits && later.ports.is_empty());
    }

    #[test]
    fn followed_backends_equal_rebuilt_backends() {
        let changes: [fn(&mut Views); 5] = [
            |views| {
                add_task(views, NEW_REVISION, 8000, Families::V4);
            },
            |views| {
                add_task(views, NEW_REVISION, 8000, Families::BOTH);
            },
            |views| views.listening = Arc::default(),
            |views| {
                Arc::make_mut(&mut views.names)
                    .services
                    .get_mut(views.services[0].spec.name.folded())
                    .unwrap()
                    .truncate(1)
            },
            |views| views.services.retain(|_| false),
        ];

        let now = Instant::now();
        let mut balancer = LoadBalancer::new(now);
        let mut views = views();
        for change in changes {
            let before = follow(&mut balancer, &views, now).services;
            change(&mut views);
            let rebuilt = follow(&mut LoadBalancer::new(now), &views, now).services;
            assert_ne!(rebuilt, before);
            assert_eq!(follow(&mut balancer, &views, now).services, rebuilt);
        }
    }

    #[test]
    fn virtual_address_avoids_tasks_that_would_refuse() {
        let mut views = views();
        let families =
            |views: &Views| with_families(views, &views.services[0]).iter().map(|task| task.1).collect::<Vec<_>>();

        add_task(&mut views, NEW_REVISION, 8000, Families::V4);
        assert_eq!(families(&views), [Families::BOTH]);
        add_task(&mut views, NEW_REVISION, 8000, Families::BOTH);
        assert_eq!(families(&views), [Families::V4, Families::BOTH]);
    }

    #[test]
    fn new_daemon_doubts_failures_that_it_has_not_seen() {
        let now = Instant::now();
        let mut balancer = LoadBalancer::new(now);
        let mut views = views();
        let [own, seen, unseen] = [0, 1, 2].map(|number| views.members[number].id);
        let route = PeerRoute { endpoint: views.members[1].meta.tunnel, block: views.blocks[&seen] };
        views.routes.own = views.blocks[&own];
        views.routes.peers = [(seen, route)].into();
        assert_eq!(balancer.down(&views, now), BTreeMap::new());

        // All three nodes have the same IPv4 block, which stays in use.
        let without_v4 = |node| (node, Block { v4: None, ..views.blocks[&node] });
        views.routes.peers.clear();
        assert_eq!(balancer.down(&views, now), [without_v4(seen)].into());
        assert_eq!(balancer.next_change(), Some(now + TRUST_FAILURES_AFTER));
        assert_eq!(balancer.down(&views, now + TRUST_FAILURES_AFTER), [without_v4(seen), without_v4(unseen)].into());
    }
}
