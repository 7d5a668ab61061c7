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

/// The ports that the kernel assigns to sockets that ask for none, by default.
pub const EPHEMERAL_PORTS: RangeInclusive<u16> = 32_768..=60_999;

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

/// Returns the addresses of a service and its tasks on which clients would be refused.
fn withheld(
    views: &Views,
    service: &Service,
    virtual_address: Option<Addresses>,
    previous: &HashSet<IpAddr>,
) -> Vec<IpAddr> {
    let mut named: BTreeSet<Addresses> =
        views.names.services.get(service.spec.name.folded()).into_iter().flatten().copied().collect();

    let is_ipv4_only = super::labels::listens_on_ipv6(&service.spec.labels) == Some(false);
    let mut tasks = Vec::new();
    let mut serving = Vec::new();
    for task in views.tasks_of(&service.id).iter().filter(|task| !task.report.state.is_final()) {
        let listeners = views.listening.get(&task.report.id);
        let observed = listeners.map(|listeners| accepted_families(listeners, &service.spec.endpoint.ports));
        let accepted = if is_ipv4_only && task.report.addresses.v4.is_some() { Some(Families::V4) } else { observed };
        // A starting task has names before its ports are first reported.
        let is_new = task.report.state == TaskState::Starting;
        tasks.push((task.report.addresses, accepted.or(is_new.then_some(Families::NONE))));

        if task.reachable && named.remove(&task.report.addresses) {
            serving.push(accepted);
        }
    }

    let of_service = service_families(&serving);
    let mut withheld = Vec::new();
    for (addresses, accepted) in tasks {
        let families = task_families(accepted, of_service);
        // A task without an IPv4 address keeps its only address.
        withheld.extend(addresses.iter().filter(|address| addresses.v4.is_some() && !families.contains(*address)));
    }

    // After a restart, the names briefly contain tasks whose reports have not arrived yet.
    let unreported = named.iter().flat_map(|addresses| addresses.iter());
    withheld.extend(unreported.filter(|address| previous.contains(address)));

    // Without tasks, IPv4 is the safe guess, unless the service has no such address or its last tasks refused it.
    let has_v4 = virtual_address.and_then(|address| address.v4).is_some_and(|v4| !previous.contains(&v4.into()));
    let is_withheld = |address: &IpAddr| match (serving.is_empty(), named.is_empty()) {
        (false, _) => !of_service.contains(*address),
        (true, false) => previous.contains(address),
        (true, true) => address.is_ipv6() == has_v4,
    };
    withheld.extend(virtual_address.iter().flat_map(|addresses| addresses.iter()).filter(is_withheld));
    withheld
}

/// Returns the families on which a task accepts clients, whichever of its ports they use.
///
/// Unpublished ephemeral ports count only if the task has no others, because clients rarely know them.
fn accepted_families(listeners: &Listeners, published: &[Port]) -> Families {
    let is_well_known = |listener: &Listener| {
        let is_target = |port: &Port| port.protocol == listener.protocol && port.target == listener.port;
        !EPHEMERAL_PORTS.contains(&listener.port) || published.iter().any(is_target)
    };

    let well_known = listeners.iter().filter(is_well_known).map(|listener| listener.families);
    let all = listeners.iter().map(|listener| listener.families);
    common(well_known).or_else(|| common(all)).unwrap_or(Families::NONE)
}

/// Returns the families of a service's virtual address, given the result of [`accepted_families`] for each task.
///
/// `None` is a task that cannot be observed, for example on a node with an older release.
fn service_families(tasks: &[Option<Families>]) -> Families {
    let listening = tasks.iter().flatten().copied().filter(|families| *families != Families::NONE);
    let is_unobserved = tasks.is_empty() || tasks.contains(&None);
    common(listening).unwrap_or(if is_unobserved { Families::BOTH } else { Families::V4 })
}

fn task_families(accepted: Option<Families>, of_service: Families) -> Families {
    match accepted {
        // The server may still be starting, and clients such as nginx keep the first answer for ever. Nearly all
        // servers accept IPv4, so that is the safe guess unless the other tasks contradict it.
        Some(Families::NONE) if of_service.v4 => Families::V4,
        Some(Families::NONE) | None => of_service,
        Some(families) => families,
    }
}

/// Returns the families that all sets contain, or `None` if there are no sets. If the sets have no family in common,
/// returns both, because clients need each of them.
fn common(sets: impl Iterator<Item = Families>) -> Option<Families> {
    let common = sets.reduce(Families::intersection)?;
    Some(if common == Families::NONE { Families::BOTH } else { common })
}

#[cfg(test)]
mod tests {
    use shoal_cluster::intent::model::service::network::{Protocol, PublishMode};

    use super::*;

    const NONE: Families = Families::NONE;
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
            (&[][..], NONE),
            (&[(80, V4), (80, V6)], BOTH),
            (&[(80, V4), (9090, BOTH)], V4),
            (&[(80, V6), (9090, BOTH)], V6),
            (&[(80, V4), (81, V6)], BOTH),
            (&[(80, BOTH), (40_000, V4)], BOTH),
            (&[(80, BOTH), (50_051, V4)], V4),
            (&[(40_000, V6)], V6),
        ] {
            assert_eq!(accepted_families(&listeners(ports), &published), families, "{ports:?}");
        }
    }

    #[test]
    fn starting_and_unobserved_tasks_follow_the_others() {
        for (tasks, of_service, of_last_task) in [
            (&[Some(NONE)][..], V4, V4),
            (&[None], BOTH, BOTH),
            (&[Some(V4), None], V4, V4),
            (&[Some(BOTH), Some(NONE)], BOTH, V4),
            (&[Some(V6), Some(NONE)], V6, V6),
            (&[Some(V4), Some(BOTH)], V4, BOTH),
            (&[Some(V4), Some(V6)], BOTH, V6),
        ] {
            assert_eq!(service_families(tasks), of_service, "{tasks:?}");
            assert_eq!(task_families(tasks[tasks.len() - 1], of_service), of_last_task, "{tasks:?}");
        }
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
    fn ipv6_label_withholds_ipv6_addresses() {
        let mut views = crate::testing::views();
        let mut service = views.services[1].clone();
        let mut task = views.tasks[1].clone();
        task.report.addresses = views.blocks[&task.node].host(7);
        views.listening = Arc::new([(task.report.id, listeners(&[(80, BOTH)]))].into());
        views.tasks = vec![task.clone()].into();
        assert!(withheld(&views, &service, None, &HashSet::new()).is_empty());

        service.spec.labels.insert("shoal.ipv6".to_owned(), "off".to_owned());
        assert_eq!(withheld(&views, &service, None, &HashSet::new()), [IpAddr::V6(task.report.addresses.v6)]);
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
            |views| views.listening = Arc::new([(views.tasks[1].report.id, listeners(&[(80, V4)]))].into()),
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
