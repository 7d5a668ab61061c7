//! Derives the DNS server's data from the views.
//!
//! The plan provides the names and their tasks. This module adds the details of each service, its stack, its starting
//! tasks, their host names, and the addresses that answers must leave out. See `docs/internals/network.md#dns`.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use shoal_api::services::STACK_LABEL;
use shoal_cluster::address::{Addresses, Block};
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::network::Port;
use shoal_cluster::maps::changed_keys;
use shoal_cluster::plan::names::Names;
use shoal_cluster::reports::listening::{Families, Listener, Listeners};
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::view::TaskView;
use shoal_cluster::{ServiceId, Views};
use shoal_dns::{Details, DnsServer, Filters, ServiceDetails};

use super::labels;

/// The ports that the kernel assigns to sockets that ask for none, by default.
pub const EPHEMERAL_PORTS: RangeInclusive<u16> = 32_768..=60_999;
/// The field of Docker's request that enables IPv6 on a network. The network keeps its value as JSON.
pub const ENABLE_IPV6: &str = "EnableIPv6";

/// Returns the host name of a task, or `None` if it has the default host name.
pub type HostnameOf = fn(&Views, &Service, &TaskView) -> Option<String>;

/// The state from which the DNS data is derived.
pub(super) struct Sources {
    pub(super) views: Arc<Views>,
    pub(super) virtual_addresses: Arc<BTreeMap<ServiceId, Addresses>>,
    /// The virtual addresses that have rules. The others are not served.
    pub(super) in_force: BTreeSet<Addresses>,
}

impl Sources {
    /// Returns `true` if the parts that all services depend on are equal. A host name can contain its node's name.
    fn has_same_cluster(&self, earlier: &Self) -> bool {
        let [members, earlier_members] =
            [self, earlier].map(|sources| sources.views.members.iter().map(|member| (member.id, &member.meta)));
        self.views.settled == earlier.views.settled
            && self.views.blocks == earlier.views.blocks
            && self.views.networks == earlier.views.networks
            && members.eq(earlier_members)
    }

    fn changed_services(&self, earlier: &Self) -> BTreeSet<ServiceId> {
        let mut changed = self.views.changed_services(&earlier.views);
        if !Arc::ptr_eq(&self.virtual_addresses, &earlier.virtual_addresses) {
            changed.extend(changed_keys(&self.virtual_addresses, &earlier.virtual_addresses));
        }

        if self.in_force != earlier.in_force {
            let switched = &self.in_force ^ &earlier.in_force;
            let addresses = self.virtual_addresses.iter();
            changed.extend(addresses.filter(|(_, address)| switched.contains(*address)).map(|(service, _)| *service));
        }
        changed
    }
}

/// Keeps the DNS server up to date. It derives the data of a service again only if its sources have changed.
#[derive(Default)]
pub(super) struct Records {
    applied: Option<Sources>,
    /// The names that the DNS server has.
    names: Arc<Names>,
    /// The part of the filters that each service contributes, by lowercase name.
    filters: HashMap<String, ServiceFilters>,
}

#[derive(PartialEq)]
struct ServiceFilters {
    stack: Option<String>,
    withheld: Vec<IpAddr>,
}

impl Records {
    /// Updates the DNS server.
    ///
    /// The names of services lead to the tasks in `reachable`. The name of a single task has no alternative, so it
    /// keeps resolving while its node is silent.
    pub(super) fn apply(&mut self, dns: &DnsServer, sources: Sources, reachable: &Arc<Names>, hostname_of: HostnameOf) {
        let Sources { views, virtual_addresses, in_force } = &sources;
        let earlier = self.applied.take().filter(|earlier| sources.has_same_cluster(earlier));
        let changed = match &earlier {
            Some(earlier) => sources.changed_services(earlier),
            None => views.services.iter().map(|service| service.id).collect(),
        };

        let previous = dns.filters();
        let mut filters = HashMap::new();
        let mut details = HashMap::new();
        for service in changed.iter().filter_map(|id| views.service(id)) {
            let name = service.spec.name.folded();
            let address = virtual_addresses.get(&service.id).copied();
            let stack = service.spec.labels.get(STACK_LABEL).cloned();
            let withheld = withheld(views, service, address, &previous.withheld);
            filters.insert(name.to_owned(), ServiceFilters { stack, withheld });

            let derived = service_details(views, service, address, in_force, hostname_of, || dns.details_of(name));
            details.insert(name.to_owned(), derived);
        }

        // The filters come first, so that no answer contains a new address that they exclude.
        if let Some(earlier) = earlier {
            let outdated = changed.iter().filter_map(|id| earlier.views.service(id));
            let outdated: Vec<&str> = outdated.map(|service| service.spec.name.folded()).collect();
            self.update_filters(dns, &outdated, filters);
            if self.names != *reachable {
                dns.set_names(reachable);
            }
            dns.update_details(&outdated, details);
        } else {
            self.filters = filters;
            dns.set_filters(self.combined_filters());
            dns.set_names(reachable);
            dns.set_details(Details::new(details, views.blocks.values().copied().collect()));
        }
        self.names = Arc::clone(reachable);
        self.applied = Some(sources);
    }

    fn update_filters(&mut self, dns: &DnsServer, outdated: &[&str], current: HashMap<String, ServiceFilters>) {
        let removed: HashMap<_, _> = outdated.iter().filter_map(|name| self.filters.remove_entry(*name)).collect();
        let differ = removed != current;
        self.filters.extend(current);
        if differ {
            dns.set_filters(self.combined_filters());
        }
    }

    fn combined_filters(&self) -> Filters {
        let stacks = self.filters.iter().filter_map(|(name, one)| one.stack.clone().map(|stack| (name.clone(), stack)));
        let withheld = self.filters.values().flat_map(|one| &one.withheld);
        Filters { stacks: stacks.collect(), withheld: withheld.copied().collect() }
    }
}

/// Returns `false` if the names still contain a task that only the previous daemon has had a report of.
pub fn are_all_reported(views: &Views) -> bool {
    let running = views.tasks.iter().filter(|task| !task.report.state.is_final());
    let reported: BTreeSet<Addresses> = running.map(|task| task.report.addresses).collect();
    views.names.services.values().flatten().all(|addresses| reported.contains(addresses))
}

fn service_details(
    views: &Views,
    service: &Service,
    virtual_address: Option<Addresses>,
    in_force: &BTreeSet<Addresses>,
    hostname_of: HostnameOf,
    previous: impl Fn() -> Option<ServiceDetails>,
) -> ServiceDetails {
    let named = views.names.services.get(service.spec.name.folded());
    let mut unreported: BTreeSet<Addresses> = named.into_iter().flatten().copied().collect();

    let live = views.tasks_of(&service.id).iter().filter(|task| !task.report.state.is_final());
    let (healthy, others): (Vec<_>, Vec<_>) = live.partition(|task| unreported.remove(&task.report.addresses));
    let mut starting: Vec<_> = others.into_iter().filter(|task| is_starting(views, task)).collect();
    // The newest task of a slot comes first.
    starting.dedup_by_key(|task| task.report.slot);

    let entry = |task: &&TaskView| (task.report.slot, task.report.id, task.report.addresses);
    let mut tasks: Vec<_> = healthy.iter().map(entry).collect();
    let hostname = |task: &&TaskView| Some((task.report.id, hostname_of(views, service, task)?.to_ascii_lowercase()));
    let mut hostnames: Vec<_> = healthy.iter().chain(&starting).filter_map(hostname).collect();

    // After a restart, the names briefly contain tasks whose reports have not arrived yet.
    if !unreported.is_empty() {
        let mut known = previous().unwrap_or_default();
        known.tasks.retain(|(.., addresses)| unreported.contains(addresses));
        let ids: BTreeSet<_> = known.tasks.iter().map(|(_, id, _)| *id).collect();
        hostnames.extend(known.hostnames.into_iter().filter(|(id, _)| ids.contains(id)));
        tasks.extend(known.tasks);
        tasks.sort_by_key(|(slot, ..)| *slot);
    }

    // The rules of the previous daemon stay in force until the views have settled.
    let was_served =
        |address| !views.settled && previous().is_some_and(|details| details.virtual_address == Some(address));
    let virtual_address = virtual_address.filter(|address| in_force.contains(address) || was_served(*address));

    let starting = starting.iter().map(entry).collect();
    ServiceDetails { virtual_address, tasks, starting, hostnames, ports: service.spec.endpoint.ports.clone() }
}

/// Returns `true` if a task is not healthy yet. A node can claim only its own slots, and only its own addresses.
fn is_starting(views: &Views, task: &TaskView) -> bool {
    let is_in_block = |block: &Block| task.report.addresses.iter().all(|address| block.contains(address));
    task.report.state == TaskState::Starting
        && task.reachable
        && task.desired
        && views.blocks.get(&task.node).is_some_and(is_in_block)
}

/// Returns the addresses of a service and its tasks that answers leave out. `previous` has the ones left out so far.
fn withheld(
    views: &Views,
    service: &Service,
    virtual_address: Option<Addresses>,
    previous: &HashSet<IpAddr>,
) -> Vec<IpAddr> {
    let mut unreported: BTreeSet<Addresses> =
        views.names.services.get(service.spec.name.folded()).into_iter().flatten().copied().collect();

    let mut tasks = Vec::new();
    let mut serving = Vec::new();
    for task in views.tasks_of(&service.id).iter().filter(|task| !task.report.state.is_final()) {
        let listeners = views.listening.get(&task.report.id);
        let accepted = listeners.and_then(|listeners| accepted_families(listeners, &service.spec.endpoint.ports));
        tasks.push((task.report.addresses, accepted));

        if task.reachable && unreported.remove(&task.report.addresses) {
            serving.push(accepted);
        }
    }
    let of_service = common(serving.iter().flatten().copied()).unwrap_or(Families::V4);

    let mut entries = Vec::new();
    for (addresses, accepted) in tasks {
        entries.push((addresses, accepted.unwrap_or(likely_family(of_service))));
    }
    // After a restart, the names briefly contain tasks whose reports have not arrived yet.
    entries.extend(unreported.iter().map(|addresses| (*addresses, last_published(*addresses, previous))));

    // If a client on this node or a task has no IPv4 address, only IPv6 can connect them.
    let lacks_ipv4 = views.routes.own.v4.is_none() || entries.iter().any(|(addresses, _)| addresses.v4.is_none());
    let uses_ipv6 = lacks_ipv4 || is_on_ipv6_network(views, service);
    // A task without an IPv4 address keeps its only address.
    entries.retain(|(addresses, _)| addresses.v4.is_some());

    if let Some(address) = virtual_address {
        let accepted = match (serving.is_empty(), unreported.is_empty()) {
            (false, _) => of_service,
            (true, false) => last_published(address, previous),
            (true, true) => likely_family(last_published(address, previous)),
        };
        entries.push((address, accepted));
    }

    let label = labels::listens_on_ipv6(&service.spec.labels);
    let mut withheld = Vec::new();
    for (addresses, accepted) in entries {
        let published = published_families(accepted, label, uses_ipv6 || addresses.v4.is_none());
        withheld.extend(addresses.iter().filter(|address| !published.contains(*address)));
    }
    withheld
}

/// Returns the families that all names publish for a server that accepts `accepted`. `label` is `shoal.ipv6`.
///
/// A server that accepts both families usually has only an A record, as in Swarm. `getent hosts` prints no IPv4
/// address for a name with an AAAA record, and start scripts use it to find their peers.
fn published_families(accepted: Families, label: Option<bool>, uses_ipv6: bool) -> Families {
    match label {
        Some(true) => accepted.union(Families::V6),
        Some(false) => Families::V4,
        None if accepted.v4 && !uses_ipv6 => Families::V4,
        None => accepted,
    }
}

/// Returns `true` if one of the service's networks was created with `EnableIPv6`.
fn is_on_ipv6_network(views: &Views, service: &Service) -> bool {
    let mut networks = service.spec.networks.iter().filter_map(|attachment| views.networks.get(&attachment.network));
    networks.any(|network| network.spec.verbatim.get(ENABLE_IPV6).is_some_and(|json| json == "true"))
}

fn last_published(addresses: Addresses, withheld: &HashSet<IpAddr>) -> Families {
    Families {
        v4: addresses.v4.is_some_and(|v4| !withheld.contains(&v4.into())),
        v6: !withheld.contains(&addresses.v6.into()),
    }
}

/// Guesses the family of a server that does not listen yet, given the families of the service's other or last tasks.
///
/// Clients such as nginx keep the first answer for ever. Nearly all servers accept IPv4, so that is the safe guess.
fn likely_family(others: Families) -> Families {
    if others.v4 { Families::V4 } else { Families::V6 }
}

/// Returns the families on which a task accepts clients, whichever of its ports they use. Returns `None` if it has
/// no ports.
///
/// Unpublished ephemeral ports count only if the task has no others, because clients rarely know them.
fn accepted_families(listeners: &Listeners, published: &[Port]) -> Option<Families> {
    let is_well_known = |listener: &Listener| {
        let is_target = |port: &Port| port.protocol == listener.protocol && port.target == listener.port;
        !EPHEMERAL_PORTS.contains(&listener.port) || published.iter().any(is_target)
    };

    let well_known = listeners.iter().filter(is_well_known).map(|listener| listener.families);
    let all = listeners.iter().map(|listener| listener.families);
    common(well_known).or_else(|| common(all))
}

/// Returns the families that all sets contain, or `None` if there are no sets. If the sets have no family in common,
/// returns both, because clients need each of them.
fn common(sets: impl Iterator<Item = Families>) -> Option<Families> {
    let common = sets.reduce(Families::intersection)?;
    Some(if common == Families::NONE { Families::BOTH } else { common })
}

#[cfg(test)]
mod tests {
    use shoal_cluster::intent::model::object::{Network, NetworkSpec, ObjectName};
    use shoal_cluster::intent::model::service::network::{Attachment, Protocol, PublishMode};
    use shoal_cluster::{ObjectId, TaskId};

    use super::*;

    const V4: Families = Families::V4;
    const V6: Families = Families::V6;
    const BOTH: Families = Families::BOTH;

    const HOSTNAME: HostnameOf = |_, _, task| Some(format!("DB-{}", task.report.slot));

    fn listeners(ports: &[(u16, Families)]) -> Listeners {
        ports.iter().map(|&(port, families)| Listener { protocol: Protocol::Tcp, port, families }).collect()
    }

    #[test]
    fn task_needs_a_family_on_all_its_ports() {
        let published = [Port {
            name: String::new(),
            protocol: Protocol::Tcp,
            target: 50_051,
            published: 1,
            mode: PublishMode::Ingress,
        }];
        for (ports, families) in [
            (&[(80, V4), (80, V6)][..], BOTH),
            (&[(80, V4), (9090, BOTH)], V4),
            (&[(80, V6), (9090, BOTH)], V6),
            (&[(80, V4), (81, V6)], BOTH),
            (&[(80, BOTH), (40_000, V4)], BOTH),
            (&[(80, BOTH), (50_051, V4)], V4),
            (&[(40_000, V6)], V6),
        ] {
            assert_eq!(accepted_families(&listeners(ports), &published), Some(families), "{ports:?}");
        }
        assert_eq!(accepted_families(&listeners(&[]), &published), None);
    }

    /// Returns views in which `web` is on the network `back`, and has one healthy task for each entry of `tasks`.
    /// `None` is a task that does not listen.
    fn views_with(tasks: &[Option<Families>]) -> Views {
        let mut views = crate::testing::views();
        let template = views.tasks[1].clone();
        views.tasks.to_mut().clear();
        views.services[1].spec.networks = vec![Attachment::new(ObjectName::new("back").unwrap(), Vec::new())];

        for (number, families) in (2..).zip(tasks) {
            let mut task = template.clone();
            task.report.id = TaskId([number; 16]);
            task.report.slot = number.into();
            task.report.addresses = views.routes.own.host(number);
            Arc::make_mut(&mut views.names).services.entry("web".to_owned()).or_default().push(task.report.addresses);
            if let Some(families) = families {
                Arc::make_mut(&mut views.listening).insert(task.report.id, listeners(&[(80, *families)]));
            }
            views.tasks.to_mut().push(task);
        }
        views
    }

    fn create_network(views: &mut Views, has_ipv6: bool) {
        let mut spec = NetworkSpec::default();
        spec.verbatim.insert(ENABLE_IPV6.to_owned(), has_ipv6.to_string());
        let name = ObjectName::new("back").unwrap();
        let network = Network {
            id: ObjectId([1; 16]),
            name: name.clone(),
            version: 1,
            index: 1,
            created_ms: 0,
            updated_ms: 0,
            author: views.members[0].id,
            labels: BTreeMap::new(),
            spec,
        };
        Arc::make_mut(&mut views.networks).insert(name, network);
    }

    /// Returns the published families of the virtual address of `web`, and of its last task.
    fn published(views: &Views) -> [Families; 2] {
        let virtual_address = views.blocks[&views.members[0].id].host(200);
        let withheld = withheld(views, &views.services[1], Some(virtual_address), &HashSet::new());
        let task = views.tasks.iter().last().unwrap().report.addresses;
        [virtual_address, task].map(|addresses| last_published(addresses, &withheld.iter().copied().collect()))
    }

    #[test]
    fn dual_stack_server_has_aaaa_records_only_on_request() {
        for (listens, label, has_ipv6, expected) in [
            (Some(BOTH), None, false, V4),
            (Some(BOTH), None, true, BOTH),
            (Some(BOTH), Some("on"), false, BOTH),
            (Some(BOTH), Some("off"), true, V4),
            (Some(V4), None, true, V4),
            (Some(V6), None, false, V6),
            (Some(V6), Some("on"), false, V6),
            (None, None, true, V4),
            (None, Some("on"), false, BOTH),
        ] {
            let mut views = views_with(&[listens]);
            create_network(&mut views, has_ipv6);
            views.services[1].spec.labels.extend(label.map(|value| (labels::IPV6.to_owned(), value.to_owned())));
            assert_eq!(published(&views), [expected; 2], "{listens:?} {label:?} {has_ipv6}");
        }
    }

    #[test]
    fn node_or_task_without_ipv4_gets_aaaa_records() {
        let mut views = views_with(&[Some(BOTH)]);
        views.routes.own.v4 = None;
        assert_eq!(published(&views), [BOTH, BOTH]);

        let mut views = views_with(&[Some(BOTH), Some(BOTH)]);
        views.tasks[1].report.addresses.v4 = None;
        assert_eq!(published(&views), [BOTH, V6]);
    }

    #[test]
    fn virtual_address_without_ipv4_is_published() {
        let views = views_with(&[Some(BOTH)]);
        let address = Addresses { v4: None, ..views.blocks[&views.members[0].id].host(200) };
        let withheld = withheld(&views, &views.services[1], Some(address), &HashSet::new());
        assert!(!withheld.contains(&address.v6.into()), "{withheld:?}");
    }

    #[test]
    fn tasks_that_do_not_listen_follow_the_others() {
        for (tasks, expected) in [
            ([Some(V4), None], [V4, V4]),
            ([Some(BOTH), None], [BOTH, V4]),
            ([Some(V6), None], [V6, V6]),
            ([Some(V4), Some(BOTH)], [V4, BOTH]),
            ([Some(V4), Some(V6)], [BOTH, V6]),
        ] {
            let mut views = views_with(&tasks);
            create_network(&mut views, true);
            assert_eq!(published(&views), expected, "{tasks:?}");
        }
    }

    #[tokio::test]
    async fn records_follow_a_network_that_arrives_late() {
        let dns = DnsServer::new(Default::default());
        let mut records = Records::default();
        let mut views = views_with(&[Some(BOTH)]);
        let address = IpAddr::V6(views.tasks[0].report.addresses.v6);
        assert!(apply(&mut records, &dns, &views, true).0.withheld.contains(&address));

        create_network(&mut views, true);
        assert!(!apply(&mut records, &dns, &views, true).0.withheld.contains(&address));
    }

    #[test]
    fn service_without_tasks_has_an_ipv4_address() {
        let views = crate::testing::views();
        let service = &views.services[0];
        let address = views.blocks[&views.members[0].id].host(200);
        let v4 = IpAddr::V4(address.v4.unwrap());

        let details = service_details(&views, service, Some(address), &BTreeSet::from([address]), HOSTNAME, || None);
        assert_eq!(details.virtual_address, Some(address));
        assert_eq!(withheld(&views, service, Some(address), &HashSet::new()), [IpAddr::V6(address.v6)]);
        assert_eq!(withheld(&views, service, Some(address), &HashSet::from([v4])), [v4], "it served only IPv6");
    }

    #[test]
    fn starting_task_needs_its_slot_address_and_node() {
        let mut views = crate::testing::views();
        let service = views.services[1].clone();
        let mut task = TaskView { reachable: true, desired: true, ..views.tasks[1].clone() };
        task.report.state = TaskState::Starting;
        task.report.addresses = views.blocks[&task.node].host(7);
        views.tasks = vec![task.clone()].into();
        assert_eq!(withheld(&views, &service, None, &HashSet::new()), [IpAddr::V6(task.report.addresses.v6)]);

        let mut foreign = task.clone();
        foreign.report.addresses = views.blocks[&views.members[2].id].host(7);
        let mut stopping = task.clone();
        stopping.report.state = TaskState::Stopping;

        for (task, count) in [
            (task.clone(), 1),
            (TaskView { reachable: false, ..task.clone() }, 0),
            (TaskView { desired: false, ..task }, 0),
            (foreign, 0),
            (stopping, 0),
        ] {
            views.tasks = vec![task].into();
            let details = service_details(&views, &service, None, &BTreeSet::new(), HOSTNAME, || None);
            assert_eq!((details.tasks.len(), details.starting.len(), details.hostnames.len()), (0, count, count));
            assert!(details.hostnames.iter().all(|(_, name)| name.starts_with("db-")));
        }
    }

    fn apply(
        records: &mut Records,
        dns: &DnsServer,
        views: &Views,
        has_rules: bool,
    ) -> (Arc<Filters>, [Option<ServiceDetails>; 2]) {
        let virtual_addresses = Arc::new(views.virtual_addresses());
        let in_force = if has_rules { virtual_addresses.values().copied().collect() } else { BTreeSet::new() };
        let sources = Sources { views: Arc::new(views.clone()), virtual_addresses, in_force };
        records.apply(dns, sources, &views.names, HOSTNAME);
        (dns.filters(), ["db", "web"].map(|name| dns.details_of(name)))
    }

    #[tokio::test]
    async fn followed_records_equal_rebuilt_records() {
        let changes: [fn(&mut Views); 8] = [
            |views| {
                Arc::make_mut(&mut views.names)
                    .services
                    .extend([("web".to_owned(), vec![views.tasks[1].report.addresses])])
            },
            |views| views.listening = Arc::new([(views.tasks[1].report.id, listeners(&[(80, BOTH)]))].into()),
            |views| views.tasks[1].report.slot = 9,
            |views| views.services[0].spec.labels.extend([(STACK_LABEL.to_owned(), "other".to_owned())]),
            |views| views.services[0].id = ServiceId([19; 16]),
            |views| Arc::make_mut(&mut views.names).services.clear(),
            |views| views.services.retain(|service| service.spec.name.folded() == "web"),
            |views| views.services = crate::testing::views().services,
        ];

        let [followed, rebuilt] = [(); 2].map(|()| DnsServer::new(Default::default()));
        let mut records = Records::default();
        let mut views = crate::testing::views();
        let mut compare = |views: &Views, has_rules| {
            let expected = apply(&mut Records::default(), &rebuilt, views, has_rules);
            assert_eq!(apply(&mut records, &followed, views, has_rules), expected);
            expected
        };

        assert_ne!(compare(&views, false), compare(&views, true));
        for change in changes {
            let before = compare(&views, true);
            change(&mut views);
            assert_ne!(compare(&views, true), before);
        }
    }

    #[test]
    fn answers_stay_the_same_until_reports_return() {
        let mut views = crate::testing::views();
        let service = views.services[0].clone();
        let addresses = views.blocks[&views.members[0].id].host(7);
        let virtual_address = views.blocks[&views.members[0].id].host(200);
        views.tasks.to_mut().retain(|task| task.report.state == TaskState::Running && task.reachable);
        views.tasks.to_mut().truncate(1);
        views.tasks[0].report.service = service.id;
        views.tasks[0].report.addresses = addresses;
        Arc::make_mut(&mut views.names).services.insert(service.spec.name.folded().to_owned(), vec![addresses]);
        Arc::make_mut(&mut views.listening).insert(views.tasks[0].report.id, listeners(&[(80, V4)]));

        let before = withheld(&views, &service, Some(virtual_address), &HashSet::new());
        assert_eq!(before, [addresses.v6, virtual_address.v6].map(IpAddr::V6));

        let in_force = BTreeSet::from([virtual_address]);
        let served = service_details(&views, &service, Some(virtual_address), &in_force, HOSTNAME, || None);
        assert_eq!(served.tasks.len(), 1);

        views.tasks.to_mut().clear();
        views.settled = false;
        let kept = service_details(&views, &service, Some(virtual_address), &BTreeSet::new(), HOSTNAME, || {
            Some(served.clone())
        });
        assert_eq!(kept.hostnames, served.hostnames);
        assert_eq!((kept.tasks, kept.virtual_address), (served.tasks, Some(virtual_address)));
        assert_eq!(withheld(&views, &service, Some(virtual_address), &before.iter().copied().collect()), before);
    }
}
