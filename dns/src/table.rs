//! The name table, which maps each service name to the addresses of its tasks.
//!
//! An update replaces only the names that changed. Changing one service among thousands therefore does not copy the
//! others, and a query never waits for more than a hash lookup.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use itertools::{EitherOrBoth, Itertools};
use parking_lot::{Mutex, RwLock};
use shoal_cluster::address::Addresses;
use shoal_cluster::plan::names::Names;
use smallvec::SmallVec;

use crate::answer::ANSWER_ADDRESSES_MAX;
use crate::containers::Containers;
use crate::details::Details;
use crate::filters::Filters;
use crate::scopes::{Scope, Scopes};

/// The addresses of one service. An update replaces the whole value.
#[derive(Debug, Default)]
pub(crate) struct Service {
    /// The addresses of the running tasks, sorted by slot.
    pub(crate) addresses: Vec<Addresses>,
    /// The round-robin counters. Each family has its own, because programs query both families at once.
    turns: [AtomicUsize; 2],
    /// An update passes this on to the next value.
    revealed: Arc<Revealed>,
}

/// The last time at which a client got the addresses of a service's tasks instead of its virtual address.
#[derive(Debug)]
struct Revealed {
    created: Instant,
    /// The seconds since `created`, rounded up. Zero means never.
    seconds: AtomicU64,
}

impl Default for Revealed {
    fn default() -> Self {
        Self { created: Instant::now(), seconds: AtomicU64::new(0) }
    }
}

impl Revealed {
    fn record(&self) {
        self.seconds.store(self.created.elapsed().as_secs() + 1, Ordering::Relaxed);
    }

    fn is_within(&self, period: Duration) -> bool {
        let seconds = self.seconds.load(Ordering::Relaxed);
        seconds > 0 && self.created.elapsed() < Duration::from_secs(seconds) + period
    }
}

/// The address family that a query asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Family {
    /// Records of type A.
    V4,
    /// Records of type AAAA.
    V6,
}

/// The services that a name matches: one service, or several that share an alias.
#[derive(Debug)]
pub(crate) struct MatchedServices {
    services: SmallVec<Arc<Service>, 1>,
    /// The virtual address, if the client gets it instead of the task addresses.
    virtual_address: Option<Addresses>,
    /// The starting tasks, if the client is one of them.
    starting: Vec<Addresses>,
    filters: Arc<Filters>,
}

/// All services, keyed by lowercase name.
#[derive(Debug, Default)]
pub(crate) struct Table {
    pub(crate) scopes: Scopes,
    services: RwLock<HashMap<String, Arc<Service>>>,
    /// A sorted copy of `services`. Merging two sorted lists finds changes faster than looking up every name.
    ordered: Mutex<BTreeMap<String, Arc<Service>>>,
    pub(crate) details: RwLock<Details>,
    /// This lock is taken before the locks of `scopes`.
    pub(crate) containers: RwLock<Containers>,
    serial: AtomicU32,
}

impl Service {
    pub(crate) fn new(addresses: Vec<Addresses>) -> Self {
        Self { addresses, ..Self::default() }
    }
}

impl Family {
    pub(crate) fn of(self, addresses: &Addresses) -> Option<IpAddr> {
        match self {
            Self::V4 => addresses.v4.map(IpAddr::V4),
            Self::V6 => Some(IpAddr::V6(addresses.v6)),
        }
    }
}

impl MatchedServices {
    /// Returns the task addresses of all matched services. Each call starts one address later, which spreads out
    /// clients that always use the first address.
    fn rotated(&self, family: Family) -> SmallVec<IpAddr, 16> {
        let tasks = self.services.iter().flat_map(|service| &service.addresses).chain(&self.starting);
        let mut all: SmallVec<_, _> = tasks.filter_map(|task| self.filters.address(family, task)).collect();

        let turn = self.services[0].turns[family as usize].fetch_add(1, Ordering::Relaxed) % all.len().max(1);
        all.rotate_left(turn);
        all
    }

    /// Calls `visit` with each address of the answer.
    pub(crate) fn for_each_address(&self, family: Family, mut visit: impl FnMut(IpAddr)) {
        if let Some(addresses) = self.virtual_address.filter(|addresses| family.of(addresses).is_some()) {
            if let Some(address) = self.filters.address(family, &addresses) {
                visit(address);
            }
            return;
        }

        for address in self.rotated(family).into_iter().take(ANSWER_ADDRESSES_MAX) {
            visit(address);
        }
    }
}

impl Table {
    /// Updates the table to match `names`, replacing only the names that differ.
    pub(crate) fn replace(&self, names: &Names) {
        let mut ordered = self.ordered.lock();
        let changed = changed(&ordered, names);
        if !self.scopes.replace(names) && changed.is_empty() {
            return;
        }

        let mut services = self.services.write();
        for (name, service) in changed {
            match service {
                Some(service) => {
                    services.insert(name.to_ascii_lowercase(), Arc::clone(&service));
                    ordered.insert(name, service)
                }
                None => {
                    services.remove(&name.to_ascii_lowercase());
                    ordered.remove(&name)
                }
            };
        }
        drop(services);

        self.serial.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the services that the lowercase `name` matches in `scope`, or `None` if there are none.
    ///
    /// A task gets the virtual address if the name matches a single service, unless the query has the `tasks.` prefix.
    /// A starting task also gets the other starting tasks of its own service, which it may need to become healthy.
    /// It gets them instead of a virtual address that leads to no task, so that it can reach itself.
    pub(crate) fn find(&self, scope: Scope<'_>, name: &str, tasks: bool) -> Option<MatchedServices> {
        self.scopes.matching(scope, name, |names, is_task| {
            let known = self.services.read();
            let found: SmallVec<_, 2> = names.iter().filter_map(|name| Some((*name, known.get(*name)?))).collect();
            let all_details = self.details.read();
            let details = match found[..] {
                [] => return None,
                [(name, _)] if is_task => all_details.services.get(name),
                _ => None,
            };

            let starting = details.map_or_default(|details| details.starting_peers(scope.client));
            let needs_itself = !starting.is_empty() && found[0].1.addresses.is_empty();
            let virtual_address =
                if tasks || needs_itself { None } else { details.and_then(|all| all.virtual_address) };
            if virtual_address.is_none_or(|addresses| addresses.v4.is_none()) {
                for (_, service) in &found {
                    service.revealed.record();
                }
            }

            Some(MatchedServices {
                services: found.iter().map(|(_, service)| Arc::clone(service)).collect(),
                virtual_address,
                starting: if virtual_address.is_none() { starting } else { Vec::new() },
                filters: self.scopes.filters(),
            })
        })
    }

    /// Records that a client gets the address of a task by another way than [`Self::find`].
    pub(crate) fn record_revealed(&self, service: &str) {
        if let Some(service) = self.services.read().get(service) {
            service.revealed.record();
        }
    }

    pub(crate) fn has_revealed_tasks(&self, service: &str, period: Duration) -> bool {
        self.services.read().get(service).is_some_and(|service| service.revealed.is_within(period))
    }

    /// Returns `true` if the address belongs to a local task or to the address block of a node.
    pub(crate) fn is_of_overlay(&self, address: IpAddr) -> bool {
        self.scopes.is_task(address) || self.details.read().is_of_node(address)
    }

    /// Returns the zone's serial number, which increases with each change.
    pub(crate) fn serial(&self) -> u32 {
        self.serial.load(Ordering::Relaxed).wrapping_add(1)
    }
}

/// Returns the removed names with `None`, followed by the new and changed names with their new values.
fn changed(known: &BTreeMap<String, Arc<Service>>, names: &Names) -> Vec<(String, Option<Arc<Service>>)> {
    let mut gone = Vec::new();
    let mut new = Vec::new();
    for pair in known.iter().merge_join_by(&names.services, |(known, _), (name, _)| known.cmp(name)) {
        match pair {
            EitherOrBoth::Both((_, service), (_, addresses)) if service.addresses == *addresses => {}
            EitherOrBoth::Both((_, old), (name, addresses)) => {
                let service = Service { revealed: Arc::clone(&old.revealed), ..Service::new(addresses.clone()) };
                new.push((name.clone(), Some(Arc::new(service))));
            }
            EitherOrBoth::Right((name, addresses)) => {
                new.push((name.clone(), Some(Arc::new(Service::new(addresses.clone())))));
            }
            EitherOrBoth::Left((name, _)) => gone.push((name.clone(), None)),
        }
    }

    gone.extend(new);
    gone
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use super::*;

    const HOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    fn address(host: u16) -> Addresses {
        Addresses { v4: None, v6: Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, host) }
    }

    fn names(list: &[(&str, u16)]) -> Names {
        let services = list.iter().map(|(name, host)| (name.to_string(), vec![address(*host)])).collect();
        Names { services, ..Names::default() }
    }

    fn find(table: &Table, name: &str) -> Option<Arc<Service>> {
        table.find(HOST.into(), name, false).map(|found| found.services[0].clone())
    }

    #[test]
    fn only_changed_names_are_replaced() {
        let table = Table::default();
        table.replace(&names(&[("a", 1), ("b", 2), ("c", 3)]));
        let a = find(&table, "a");
        let b = find(&table, "b");
        let serial = table.serial();

        table.replace(&names(&[("a", 1), ("b", 9)]));
        assert!(Arc::ptr_eq(&a.expect("there"), &find(&table, "a").expect("there")));
        assert!(!Arc::ptr_eq(&b.expect("there"), &find(&table, "b").expect("there")));
        assert!(find(&table, "c").is_none());
        assert_eq!(table.serial(), serial + 1);

        table.replace(&names(&[("a", 1), ("b", 9)]));
        assert_eq!(table.serial(), serial + 1, "nothing changed");
    }

    #[test]
    fn answers_rotate_round_robin() {
        let found = |hosts: &[&[u16]]| {
            let service = |hosts: &&[u16]| Arc::new(Service::new(hosts.iter().copied().map(address).collect()));
            MatchedServices {
                services: hosts.iter().map(service).collect(),
                virtual_address: None,
                starting: Vec::new(),
                filters: Arc::default(),
            }
        };

        for service in [found(&[&[1, 2, 3]]), found(&[&[1], &[], &[2, 3]])] {
            let first = |family| service.rotated(family).first().copied();
            let v6 = |host| IpAddr::V6(address(host).v6);
            // Programs query both families at once but use only one.
            let both = [(); 4].map(|()| (first(Family::V4), first(Family::V6)).1);
            assert_eq!(both, [1, 2, 3, 1].map(v6).map(Some));
            assert_eq!(service.rotated(Family::V6)[..], [2, 3, 1].map(v6));
        }
        assert_eq!(found(&[&[]]).rotated(Family::V6).len(), 0);
    }
}
