//! Derives the routing table of this node's proxy from the views.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use shoal_cluster::address::Addresses;
use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::https::{Route, Target};
use shoal_cluster::intent::model::service::network::Protocol;
use shoal_cluster::maps::changed_keys;
use shoal_cluster::reports::listening::Families;
use shoal_cluster::view::TaskView;
use shoal_cluster::{NodeId, ServiceId, Views};
use shoal_proxy::{CanaryPeriod, Options, Table, Task};

use super::certificates::with_schedule;
use crate::network::labels;

/// Derives the tables of one node. It derives the routes of a service again only if their sources have changed.
#[derive(Default)]
pub(super) struct Tables {
    followed: Option<Arc<Views>>,
    services: HashMap<ServiceId, ServiceRoutes>,
}

/// The part of the table that one service contributes.
struct ServiceRoutes {
    options: Options,
    /// The routes that the service holds.
    routes: BTreeMap<Route, shoal_proxy::Route>,
    unreachable: Vec<IpAddr>,
}

impl Tables {
    /// If `awaits_keys` is set, the node passes its connections on as long as other nodes have certificates to serve.
    pub(super) fn follow(&mut self, own: &NodeId, views: &Arc<Views>, awaits_keys: bool) -> Table {
        self.forget_changed(views);

        let mut table = without_routes(own, views, awaits_keys);
        for (route, claim) in views.https.holders() {
            let Some(service) = views.service(&claim.service) else { continue };
            let known = self.services.entry(service.id).or_insert_with(|| ServiceRoutes::new(views, service));
            if !known.routes.contains_key(route) {
                known.routes.insert(route.clone(), proxy_route(own, views, service, route, claim.target));
            }

            table.routes.push(known.routes[route].clone());
            table.options.entry(service.spec.name.to_string()).or_insert_with(|| known.options.clone());
            table.unreachable.extend(known.unreachable.iter().copied());
        }
        table
    }

    fn forget_changed(&mut self, views: &Arc<Views>) {
        // The name of a task contains the name of its node.
        let node_names = |views: &Views| -> Vec<_> {
            views.members.iter().map(|member| (member.id, member.meta.name.to_string())).collect()
        };

        match self.followed.replace(Arc::clone(views)) {
            Some(earlier) if earlier.blocks == views.blocks && node_names(&earlier) == node_names(views) => {
                for service in
                    views.changed_services(&earlier).iter().chain(changed_keys(&views.rollouts, &earlier.rollouts))
                {
                    self.services.remove(service);
                }
            }
            _ => self.services.clear(),
        }
    }
}

impl ServiceRoutes {
    fn new(views: &Views, service: &Service) -> Self {
        let lost = views.tasks_of(&service.id).iter().filter(|task| !task.reachable);
        let unreachable = lost.flat_map(|task| task.report.addresses.iter()).collect();
        Self { options: options(service), routes: BTreeMap::new(), unreachable }
    }
}

fn proxy_route(own: &NodeId, views: &Views, service: &Service, route: &Route, target: Target) -> shoal_proxy::Route {
    let labels = &service.spec.labels;
    let tasks = ready_tasks(own, views, service, route, target);
    shoal_proxy::Route {
        host: route.host.clone(),
        path: route.path.clone(),
        service: service.spec.name.to_string(),
        rollout: canary_period(views, service, &tasks),
        tasks,
        allowed: labels::allowed(labels).map(shown),
        trusted_proxies: shown(labels::trusted_proxies(labels)),
        prefers_local: labels::prefers_local(labels),
        is_sticky: labels::has_sessions(labels),
    }
}

/// Returns the part of the table that describes the nodes.
fn without_routes(own: &NodeId, views: &Views, awaits_keys: bool) -> Table {
    let mut table = Table {
        own_address: node_address(views, own),
        passing_nodes: views.blocks.keys().filter_map(|node| node_address(views, node)).collect(),
        ..Table::default()
    };

    for member in &views.members {
        let is_drained = views.nodes.get(&member.id).is_some_and(|node| node.spec.availability == Availability::Drain);
        if is_drained || member.meta.leaving {
            table.draining.extend(node_address(views, &member.id));
        }
    }

    let (up, down): (Vec<_>, Vec<_>) = views.members.iter().partition(|member| member.state.is_up());
    table.unreachable.extend(down.iter().filter_map(|member| node_address(views, &member.id)));

    let with_keys = up.iter().filter(|member| member.id != *own && views.terminates_tls(&member.id));
    let with_keys: Vec<IpAddr> = with_keys.filter_map(|member| node_address(views, &member.id)).collect();
    if !views.terminates_tls(own) || awaits_keys && !with_keys.is_empty() && has_certificates(views) {
        table.pass_on_to = Some(with_keys);
    }
    table
}

/// Returns the options of a service. If it needs a password, it admits nobody until its users are added.
fn options(service: &Service) -> Options {
    let options = service.spec.https_options();
    Options {
        logs_access: options.logs_access,
        compresses: options.compresses,
        strips_prefix: options.strips_prefix,
        closes_connections: options.closes_connections,
        keeps_failing_tasks: options.keeps_failing_tasks,
        load_balancers: shown(labels::load_balancers(&service.spec.labels)),
        main_host: options.main_host,
        headers: options.headers,
        users: options.needs_password.then(BTreeMap::new),
    }
}

/// Returns the period under which requests are counted, if an undecided canary is among the tasks.
fn canary_period(views: &Views, service: &Service, tasks: &[Task]) -> Option<CanaryPeriod> {
    views.undecided_canary(&service.id)?;
    let id = service.rollout?.id.0;
    let new_tasks = tasks.iter().filter(|task| task.revision == Some(service.revision)).count();
    (new_tasks > 0).then_some(CanaryPeriod { id, old_tasks: tasks.len() - new_tasks, new_tasks })
}

fn has_certificates(views: &Views) -> bool {
    with_schedule(views, |schedule| views.https.hosts().any(|host| schedule.serving(host).is_some()))
}

fn ready_tasks(own: &NodeId, views: &Views, service: &Service, route: &Route, target: Target) -> Vec<Task> {
    let live = views.tasks_of(&service.id).iter().filter(|task| !task.report.state.is_final());
    let live: BTreeMap<Addresses, &TaskView> = live.map(|task| (task.report.addresses, task)).collect();
    let is_local = |addresses: &Addresses| views.blocks.get(own).is_some_and(|own| own.contains(addresses.v6.into()));

    let has_canary = views.undecided_canary(&service.id).is_some();

    let ready = views.names.services.get(service.spec.name.folded()).into_iter().flatten();
    let tasks = ready.map(|addresses| {
        let task = live.get(addresses);
        let report = task.map(|task| &task.report);
        let listeners = report.and_then(|report| views.listening.get(&report.id));
        let target = report.and_then(|report| earlier_target(service, route, report.revision)).unwrap_or(target);

        let is_v6_only = listeners.is_some_and(|all| all.families(Protocol::Tcp, target.port) == Families::V6);
        let address = if is_v6_only { addresses.v6.into() } else { preferred(*addresses) };
        Task {
            id: report.map_or_default(|report| report.id.0),
            name: task.map_or_default(|task| task_name(views, service, task)),
            address: SocketAddr::new(address, target.port),
            h2c: target.h2c,
            is_local: is_local(addresses),
            revision: report.map(|report| report.revision),
            is_canary: has_canary && report.is_some_and(|report| report.revision == service.revision),
        }
    });
    tasks.collect()
}

/// Returns a name such as `web.2@node1`. The log keeps it, because the task may be forgotten before the log is read.
fn task_name(views: &Views, service: &Service, task: &TaskView) -> String {
    let name = &service.spec.name;
    let node = views.member(&task.node).map_or_else(|| task.node.to_string(), |member| member.meta.name.to_string());
    if service.spec.mode.is_global() { format!("{name}@{node}") } else { format!("{name}.{}@{node}", task.report.slot) }
}

/// Returns the target for a task of an earlier revision, because an update can change the port and the image together.
fn earlier_target(service: &Service, route: &Route, revision: u64) -> Option<Target> {
    let version =
        service.history.iter().find(|version| version.revision == revision && revision != service.revision)?;
    let routes = version.spec.https_routes().ok()?;
    routes.into_iter().find(|(other, _)| other == route).map(|(_, target)| target)
}

fn node_address(views: &Views, node: &NodeId) -> Option<IpAddr> {
    views.blocks.get(node).map(|block| preferred(block.node()))
}

fn preferred(addresses: Addresses) -> IpAddr {
    addresses.v4.map_or(addresses.v6.into(), IpAddr::from)
}

fn shown(networks: Vec<IpNet>) -> Vec<String> {
    networks.iter().map(IpNet::to_string).collect()
}

#[cfg(test)]
mod tests {
    use shoal_cluster::intent::model::service::https::HTTPS_LABEL;
    use shoal_cluster::name::Name;
    use shoal_cluster::plan::https::Https;

    use super::*;

    fn set_route(views: &mut Views, service: usize, route: &str, since_ms: u64) {
        views.services[service].spec.labels.insert(HTTPS_LABEL.to_owned(), route.to_owned());
        views.services[service].https_ms = [since_ms].into_iter().collect();
        views.https = Arc::new(Https::of(views.services.iter()));
    }

    #[test]
    fn followed_table_equals_rebuilt_table() {
        let changes: [fn(&mut Views); 8] = [
            |views| set_route(views, 1, "example.com:80", 2),
            |views| {
                views.tasks[1].report.addresses = views.blocks[&views.members[0].id].host(7);
                Arc::make_mut(&mut views.names)
                    .services
                    .insert("web".to_owned(), vec![views.tasks[1].report.addresses]);
            },
            |views| views.tasks[1].report.slot = 9,
            |views| Arc::make_mut(&mut views.members[0].meta).name = Name::new("renamed").unwrap(),
            |views| set_route(views, 1, "example.com:81", 2),
            |views| set_route(views, 0, "example.com:82", 1),
            |views| set_route(views, 0, "example.org:82", 1),
            |views| views.services.retain(|service| service.spec.name.folded() == "web"),
        ];

        let mut views = crate::testing::views();
        let own = views.members[0].id;
        let mut tables = Tables::default();
        let mut before = tables.follow(&own, &Arc::new(views.clone()), false);
        for change in changes {
            change(&mut views);
            let views = Arc::new(views.clone());
            let rebuilt = Tables::default().follow(&own, &views, false);
            assert_ne!(rebuilt, before);
            assert_eq!(tables.follow(&own, &views, false), rebuilt);
            before = rebuilt;
        }
    }
}
