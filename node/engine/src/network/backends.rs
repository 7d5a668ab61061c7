//! Derives from the views the ports that this node serves, and the tasks behind each port.
//!
//! The kernel rules and the daemon's proxy both work from this result, so they choose from the same tasks.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

use shoal_cluster::address::{Addresses, BLOCK_PREFIX_V6};
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::network::{Outside, Protocol, PublishMode};
use shoal_cluster::plan::ports::{Claim, holders};
use shoal_cluster::reports::listening::Families;
use shoal_cluster::reports::task::{TaskReport, TaskState};
use shoal_cluster::view::TaskView;
use shoal_cluster::{NodeId, ServiceId, Views};
use shoal_overlay::{Backend, ForwardedPort, Phase};

use super::labels;
use super::linger::Linger;

/// How long new connections wait after a service has lost its last ready task. This is usually enough to replace it.
pub(super) const WAIT_FOR_TASK: Duration = Duration::from_secs(5);

/// A port that this node serves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServedPort {
    /// The service's name.
    pub(super) service: String,
    /// The port as it is forwarded once this node has opened it.
    pub(super) forwarded: ForwardedPort,
    /// The addresses of all running tasks, including tasks that get no new connections. `None` until the views settle.
    pub(super) live: Option<BTreeSet<IpAddr>>,
}

impl ServedPort {
    /// Returns `true` if the port is limited to a loopback address. Only the daemon's proxy serves such a port.
    pub(super) fn is_on_loopback(&self) -> bool {
        is_loopback(self.forwarded.address)
    }
}

fn is_loopback(address: Option<IpAddr>) -> bool {
    address.is_some_and(|address| address.is_loopback())
}

/// Follows the published ports. It remembers what it needs to bridge the replacement of a service's last task.
#[derive(Debug)]
pub(super) struct PortTracker {
    /// The address families in which the tasks behind each port were last seen to listen.
    families: BTreeMap<(Outside, ServiceId), Families>,
    /// The ports that have a ready task or have just lost their last one.
    with_tasks: Linger<(Outside, ServiceId)>,
}

impl Default for PortTracker {
    fn default() -> Self {
        Self { families: BTreeMap::new(), with_tasks: Linger::new(WAIT_FOR_TASK) }
    }
}

impl PortTracker {
    /// Returns the ports that node `own` must open.
    pub(super) fn follow(&mut self, own: &NodeId, views: &Views, now: Instant) -> BTreeMap<Outside, ServedPort> {
        let services = views.ports.values().flatten().filter_map(|claim| views.service(&claim.service));
        let services: HashMap<ServiceId, &Service> = services.map(|service| (service.id, service)).collect();
        let owners = views.blocks.iter().map(|(node, block)| (network(block.v6), *node)).collect();

        let targets: HashMap<ServiceId, Targets> =
            services.values().filter_map(|service| Some((service.id, targets(views, service)?))).collect();

        let mut ports = Vec::new();
        for (outside, claims) in &views.ports {
            let Some(claim) = local_holder(own, views, claims) else { continue };
            let Some(service) = services.get(&claim.service) else { continue };
            if service.spec.task.container.host_network {
                continue;
            }

            let port = Port { outside: *outside, claim, service, targets: targets.get(&service.id) };
            let backends = port.backends(own, views, &owners);
            ports.push((port, backends));
        }

        let with_tasks = ports.iter().filter(|(_, backends)| backends.iter().any(|backend| backend.is_ready()));
        self.with_tasks.update(with_tasks.map(|(port, _)| port.key()), now);
        let remembered = std::mem::take(&mut self.families);

        let mut served = BTreeMap::new();
        for (port, mut backends) in ports {
            // A task that does not listen yet will probably do as the other tasks or its predecessor did.
            let usual = common_families(&backends).or(remembered.get(&port.key()).copied()).unwrap_or(Families::V4);
            self.families.insert(port.key(), usual);
            for backend in &mut backends {
                backend.families = port.families(backend, usual);
            }

            // A host port opens while its task starts, so that the rules are in force before the task gets clients.
            let is_ingress = port.claim.mode == PublishMode::Ingress;
            let has_tasks = self.with_tasks.contains(&port.key()) || !is_ingress && !backends.is_empty();
            if has_tasks || is_ingress {
                served.insert(port.outside, port.served(views, backends, usual, has_tasks));
            }
        }
        served
    }

    /// Returns the time at which the result changes even if the views do not.
    pub(super) fn next_change(&self) -> Option<Instant> {
        self.with_tasks.next_expiry()
    }
}

/// Returns the claim that applies on this node. Among services that share the port, that is the one that runs here.
fn local_holder<'a>(own: &NodeId, views: &Views, claims: &'a [Claim]) -> Option<&'a Claim> {
    if claims.len() < 2 {
        return claims.first();
    }

    holders(claims).min_by_key(|claim| {
        let here = views.tasks_of(&claim.service).iter().filter(|task| task.node == *own);
        Reverse(here.filter(|task| !task.report.state.is_final()).map(|task| task.desired).max())
    })
}

/// The target of each published port, for each revision of a service that has tasks and is still known.
type Targets = HashMap<u64, BTreeMap<Outside, u16>>;

/// Returns `None` if the service has never published a port.
fn targets(views: &Views, service: &Service) -> Option<Targets> {
    let earlier = service.history.iter().map(|kept| (kept.revision, &kept.spec));
    let specs = [(service.revision, &service.spec)].into_iter().chain(earlier);
    if specs.clone().all(|(_, spec)| spec.endpoint.ports.is_empty()) {
        return None;
    }

    let mut targets = Targets::new();
    for (revision, spec) in specs {
        let has_revision = |task: &TaskView| task.report.revision == revision && !task.report.state.is_final();
        if views.tasks_of(&service.id).iter().any(has_revision) {
            let ports = spec.endpoint.ports.iter().filter_map(|port| Some((port.outside()?, port.target)));
            targets.entry(revision).or_insert_with(|| ports.collect());
        }
    }
    Some(targets)
}

/// A published port and its owner.
struct Port<'a> {
    outside: Outside,
    claim: &'a Claim,
    service: &'a Service,
    targets: Option<&'a Targets>,
}

impl Port<'_> {
    fn key(&self) -> (Outside, ServiceId) {
        (self.outside, self.service.id)
    }

    /// Returns the ready tasks, followed by the local tasks that are starting or stopping. Their address families are
    /// empty if they are not known.
    fn backends(&self, own: &NodeId, views: &Views, owners: &BTreeMap<u128, NodeId>) -> Vec<Backend> {
        let running = views.tasks_of(&self.service.id).iter().filter(|task| !task.report.state.is_final());
        let running = running.filter(|task| !self.service.is_on_host_network(task.report.revision));
        let mut reports: BTreeMap<Addresses, &TaskView> = running.map(|task| (task.report.addresses, task)).collect();

        let mut backends = Vec::new();
        for addresses in views.names.services.get(self.service.spec.name.folded()).into_iter().flatten() {
            let Some(node) = owners.get(&network(addresses.v6)) else { continue };
            let report = reports.remove(addresses).map(|task| &task.report);
            backends.extend(self.backend(views, *node, *addresses, report));
        }

        for (addresses, task) in reports {
            if task.node == *own && !matches!(task.report.state, TaskState::Accepted | TaskState::Preparing) {
                let phase = if task.report.state == TaskState::Starting { Phase::Starting } else { Phase::Stopping };
                let backend = self.backend(views, task.node, addresses, Some(&task.report));
                backends.extend(backend.map(|backend| Backend { phase, ..backend }));
            }
        }

        backends.retain(|backend| self.claim.mode == PublishMode::Ingress || backend.node == *own);
        backends
    }

    /// Returns a task as a ready backend, or `None` if its version does not serve this port.
    fn backend(
        &self,
        views: &Views,
        node: NodeId,
        addresses: Addresses,
        report: Option<&TaskReport>,
    ) -> Option<Backend> {
        let own_target = report.map_or(Some(self.claim.target), |report| self.target_in(report.revision));
        let port = own_target.unwrap_or(self.claim.target);
        let listeners = report.and_then(|report| views.listening.get(&report.id));
        let families = listeners.map(|listeners| listeners.families(self.outside.0, port));

        let is_unaware = own_target.is_none() && families == Some(Families::NONE);
        (!is_unaware).then(|| Backend {
            node,
            addresses,
            port,
            families: families.unwrap_or_default(),
            phase: Phase::Ready,
        })
    }

    /// Returns the target port in a revision of the service, or `None` if that revision does not publish this port.
    fn target_in(&self, revision: u64) -> Option<u16> {
        match self.targets.and_then(|targets| targets.get(&revision)) {
            Some(targets) => targets.get(&self.outside).copied(),
            None => Some(self.claim.target),
        }
    }

    /// Returns the address families in which a task gets clients.
    fn families(&self, backend: &Backend, usual: Families) -> Families {
        let observed = if backend.families == Families::NONE { usual } else { backend.families };
        match labels::listens_on_ipv6(&self.service.spec.labels) {
            _ if backend.addresses.v4.is_none() => Families::V6,
            Some(true) => observed.union(Families::V6),
            Some(false) => Families::V4,
            None => observed,
        }
    }

    fn served(&self, views: &Views, backends: Vec<Backend>, usual: Families, has_tasks: bool) -> ServedPort {
        let ready = backends.iter().filter(|backend| backend.is_ready()).map(|backend| backend.families);
        // Without tasks, the rules drop a client's packets, so that it tries again with its own address. A TCP client
        // must get an error in the end, which is left to the proxy.
        let waits = has_tasks || self.outside.0 == Protocol::Udp;
        let open = ready.reduce(Families::union).unwrap_or(if waits { usual } else { Families::NONE });

        let live =
            views.tasks_of(&self.service.id).iter().filter(|task| task.reachable && !task.report.state.is_final());
        let labels = &self.service.spec.labels;
        ServedPort {
            service: self.service.spec.name.to_string(),
            live: views.settled.then(|| live.flat_map(|task| task.report.addresses.iter()).collect()),
            forwarded: ForwardedPort {
                is_held: true,
                open,
                prefers_local: labels::prefers_local(labels),
                has_sessions: labels::has_sessions(labels),
                // The clients of a loopback port are on this machine, and the list is meant for other machines.
                allowed: if is_loopback(self.claim.address) { None } else { labels::allowed(labels) },
                address: self.claim.address,
                backends,
            },
        }
    }
}

/// Returns the address families in which all ready tasks listen, ignoring the tasks that do not listen yet.
fn common_families(backends: &[Backend]) -> Option<Families> {
    let known = backends.iter().filter(|backend| backend.is_ready() && backend.families != Families::NONE);
    known.map(|backend| backend.families).reduce(Families::intersection).filter(|common| *common != Families::NONE)
}

/// Returns the prefix that all addresses in a node's block share.
fn network(address: Ipv6Addr) -> u128 {
    u128::from(address) >> (128 - BLOCK_PREFIX_V6)
}

#[cfg(test)]
pub(super) mod tests;
