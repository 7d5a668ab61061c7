//! Limits name resolution to the networks of the task that sends the query.
//!
//! A task can resolve the names and aliases of the services that share a network with it. Other clients can resolve
//! all service names, but no aliases. If a name matches several services, a task gets the services of its own stack.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::{RwLock, RwLockUpgradableReadGuard};
use shoal_cluster::intent::model::object::BUILT_IN;
use shoal_cluster::maps::changed_keys;
use shoal_cluster::plan::names::Names;
use smallvec::SmallVec;

use crate::filters::Filters;

/// The client of a query, and the network that the query names, if any.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scope<'a> {
    pub(crate) client: IpAddr,
    pub(crate) network: Option<&'a str>,
}

impl From<IpAddr> for Scope<'_> {
    fn from(client: IpAddr) -> Self {
        Self { client, network: None }
    }
}

/// A client whose queries are limited to its networks.
#[derive(Debug)]
enum Client {
    /// A task, with the lowercase name of its service.
    Task(String),
    /// A standalone container, with its cluster networks.
    Container(Vec<String>),
}

impl Client {
    fn service(&self) -> Option<&str> {
        match self {
            Self::Task(service) => Some(service),
            Self::Container(_) => None,
        }
    }
}

/// Tracks which services each client can see.
#[derive(Debug, Default)]
pub(crate) struct Scopes {
    /// The local tasks and containers, by address.
    clients: RwLock<HashMap<IpAddr, Client>>,
    index: RwLock<Index>,
    filters: RwLock<Arc<Filters>>,
}

/// An index of services by network and name. An unlisted service is on the built-in network and has no aliases.
#[derive(Debug, Default, PartialEq, Eq)]
struct Index {
    /// The [`Names::networks`] that are indexed.
    indexed: BTreeMap<String, Aliases>,
    /// The networks of each service.
    networks: HashMap<String, Vec<String>>,
    /// For each network, the services that have each name or alias.
    services: HashMap<String, HashMap<String, BTreeSet<String>>>,
}

/// The aliases of one service on each of its networks.
type Aliases = BTreeMap<String, BTreeSet<String>>;

impl Scopes {
    /// Records which service an address belongs to. `None` removes the address.
    pub(crate) fn set_client(&self, address: IpAddr, service: Option<&str>) {
        let mut clients = self.clients.write();
        match service {
            Some(service) => clients.insert(address, Client::Task(service.to_ascii_lowercase())),
            None => clients.remove(&address),
        };
    }

    /// Records the cluster networks of a standalone container.
    pub(crate) fn set_container(&self, address: IpAddr, networks: Vec<String>) {
        self.clients.write().insert(address, Client::Container(networks));
    }

    /// Removes the address of a container. Returns `false` if it belongs to a task by now.
    pub(crate) fn forget_container(&self, address: IpAddr) -> bool {
        let mut clients = self.clients.write();
        matches!(clients.get(&address), Some(Client::Container(_))) && clients.remove(&address).is_some()
    }

    /// Returns the address and service of every registered task.
    pub(crate) fn clients(&self) -> Vec<(IpAddr, String)> {
        let clients = self.clients.read();
        clients.iter().filter_map(|(address, client)| Some((*address, client.service()?.to_owned()))).collect()
    }

    /// Replaces the networks of all services. Returns `true` if anything changed.
    pub(crate) fn replace(&self, names: &Names) -> bool {
        // Queries go on during the comparison, and wait only while the changed services are indexed.
        let index = self.index.upgradable_read();
        let changed: Vec<String> = changed_keys(&index.indexed, &names.networks).cloned().collect();
        if changed.is_empty() {
            return false;
        }

        let mut index = RwLockUpgradableReadGuard::upgrade(index);
        for service in &changed {
            index.remove(service);
            if let Some(networks) = names.networks.get(service) {
                index.insert(service, networks);
            }
        }
        true
    }

    pub(crate) fn set_filters(&self, filters: Filters) {
        // Free the old filters after the lock is released, so that queries do not wait for that.
        let _old = std::mem::replace(&mut *self.filters.write(), Arc::new(filters));
    }

    pub(crate) fn filters(&self) -> Arc<Filters> {
        Arc::clone(&self.filters.read())
    }

    /// Returns the services that the lowercase `name` matches in `scope`. Some of them may not exist.
    pub(crate) fn services(&self, scope: Scope<'_>, name: &str) -> Vec<String> {
        self.matching(scope, name, |names, _| names.iter().map(|name| (*name).to_owned()).collect())
    }

    /// Like [`Self::services`], but avoids copying. `visit` receives the names and whether the client is a task.
    pub(crate) fn matching<T>(&self, scope: Scope<'_>, name: &str, visit: impl FnOnce(&[&str], bool) -> T) -> T {
        match self.clients.read().get(&scope.client) {
            Some(client) => {
                let index = self.index.read();
                let mut services = index.services(client, scope.network, name);
                if let Some(own) = client.service().filter(|_| services.len() > 1) {
                    self.filters.read().prefer_own_stack(own, &mut services);
                }
                visit(&services, true)
            }
            None => visit(&[name], false),
        }
    }

    /// Keeps the services that share a network with the client, preferring its own stack. Keeps none if the client is
    /// not a task.
    pub(crate) fn retain_visible(&self, scope: Scope<'_>, services: &mut SmallVec<&str, 4>) {
        let clients = self.clients.read();
        let Some(client) = clients.get(&scope.client) else { return services.clear() };

        let index = self.index.read();
        services.retain(|service| index.services(client, scope.network, service).contains(service));
        if let Some(own) = client.service() {
            self.filters.read().prefer_own_stack(own, services);
        }
    }

    /// Returns the networks of a task, or nothing if the client is not a task.
    pub(crate) fn networks(&self, client: IpAddr) -> Vec<String> {
        let clients = self.clients.read();
        let Some(client) = clients.get(&client) else { return Vec::new() };
        self.index.read().networks_of(client).cloned().unwrap_or_else(|| vec![BUILT_IN.to_owned()])
    }

    /// Returns `true` if a task or a container of this node has the address.
    pub(crate) fn is_task(&self, address: IpAddr) -> bool {
        self.clients.read().contains_key(&address)
    }
}

impl Index {
    fn insert(&mut self, service: &str, networks: &Aliases) {
        for (network, aliases) in networks {
            let by_name = self.services.entry(network.clone()).or_default();
            for name in aliases.iter().map(String::as_str).chain([service]) {
                by_name.entry(name.to_owned()).or_default().insert(service.to_owned());
            }
        }
        self.networks.insert(service.to_owned(), networks.keys().cloned().collect());
        self.indexed.insert(service.to_owned(), networks.clone());
    }

    fn remove(&mut self, service: &str) {
        self.networks.remove(service);
        for (network, aliases) in self.indexed.remove(service).unwrap_or_default() {
            let Some(by_name) = self.services.get_mut(&network) else { continue };
            for name in aliases.iter().map(String::as_str).chain([service]) {
                let Some(services) = by_name.get_mut(name) else { continue };
                services.remove(service);
                if services.is_empty() {
                    by_name.remove(name);
                }
            }

            if by_name.is_empty() {
                self.services.remove(&network);
            }
        }
    }

    /// Returns the networks of a client, or `None` if it is on the built-in network.
    fn networks_of<'a>(&'a self, client: &'a Client) -> Option<&'a Vec<String>> {
        match client {
            Client::Task(service) => self.networks.get(service),
            Client::Container(networks) => Some(networks),
        }
    }

    fn services<'a>(&'a self, client: &Client, only: Option<&str>, name: &'a str) -> SmallVec<&'a str, 4> {
        let named = self.networks_of(client);
        let networks = named.into_iter().flatten().map(String::as_str).chain(named.is_none().then_some(BUILT_IN));
        let mut networks = networks.filter(|network| only.is_none_or(|only| only == *network));

        let by_name = |network: &str| self.services.get(network)?.get(name);
        let mut found: SmallVec<_, _> = networks.clone().filter_map(by_name).flatten().map(String::as_str).collect();
        if networks.any(|network| network == BUILT_IN) && !self.networks.contains_key(name) {
            found.push(name);
        }

        found.sort_unstable();
        found.dedup();
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENT: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2));

    /// Parses one service per line, in the form `service: network/alias,alias network …`.
    fn names(lines: &[&str]) -> Names {
        let texts = |text: &str| text.split(',').filter(|text| !text.is_empty()).map(str::to_owned).collect();
        let on = |text: &str| {
            let (network, aliases) = text.split_once('/').unwrap_or((text, ""));
            (network.to_owned(), texts(aliases))
        };
        let service = |line: &&str| {
            let (service, networks) = line.split_once(": ").expect("service: networks");
            (service.to_owned(), networks.split(' ').map(on).collect())
        };
        Names { networks: lines.iter().map(service).collect(), ..Names::default() }
    }

    fn resolve(scopes: &Scopes, service: Option<&str>, name: &str) -> Vec<String> {
        scopes.set_client(CLIENT, service);
        scopes.services(CLIENT.into(), name)
    }

    #[test]
    fn tasks_see_only_shared_networks() {
        let scopes = Scopes::default();
        assert!(scopes.replace(&names(&[
            "a_web: a_default/web",
            "a_db: a_default/db,store",
            "b_web: b_default/web shoal",
        ])));

        assert_eq!(resolve(&scopes, Some("A_Web"), "db"), ["a_db"]);
        assert_eq!(resolve(&scopes, Some("a_web"), "store"), ["a_db"]);
        assert_eq!(resolve(&scopes, Some("a_web"), "a_web"), ["a_web"]);
        assert_eq!(resolve(&scopes, Some("a_web"), "web"), ["a_web"], "the other stack's alias is on another network");
        assert_eq!(resolve(&scopes, Some("a_web"), "b_web"), [""; 0]);
        assert_eq!(resolve(&scopes, Some("a_web"), "plain"), [""; 0], "plain is only on the built-in network");
        assert_eq!(resolve(&scopes, Some("b_web"), "plain"), ["plain"]);
        assert_eq!(resolve(&scopes, Some("plain"), "b_web"), ["b_web"]);
        assert_eq!(
            resolve(&scopes, Some("plain"), "other"),
            ["other"],
            "services without networks share the built-in network"
        );
        assert_eq!(resolve(&scopes, Some("plain"), "a_db"), [""; 0]);

        assert_eq!(resolve(&scopes, None, "a_db"), ["a_db"]);
        assert_eq!(resolve(&scopes, None, "db"), ["db"], "aliases do not apply to the host");
    }

    #[test]
    fn own_stack_hides_other_matches() {
        let scopes = Scopes::default();
        scopes.replace(&names(&[
            "shop_app: shop_default proxy shoal",
            "shop_db: shop_default/db",
            "blog_db: proxy/db,store",
            "wiki_app: proxy shoal",
        ]));
        let stack = |service: &str| (service.to_owned(), service[..4].to_owned());
        let stacks = ["shop_app", "shop_db", "blog_db", "wiki_app"].map(stack).into();
        scopes.set_filters(Filters { stacks, ..Filters::default() });

        assert_eq!(resolve(&scopes, Some("shop_app"), "db"), ["shop_db"]);
        assert_eq!(
            resolve(&scopes, Some("shop_app"), "store"),
            ["blog_db", "store"],
            "only the other stack has this alias"
        );
        assert_eq!(resolve(&scopes, Some("shop_app"), "blog_db"), ["blog_db"]);
        assert_eq!(resolve(&scopes, Some("wiki_app"), "db"), ["blog_db", "db"], "this stack has no db");
    }

    #[test]
    fn followed_index_equals_rebuilt_index() {
        let states: [&[&str]; 5] = [
            &[],
            &["blue: n/web", "green: n/web m"],
            &["blue: n/blue,web"],
            &["blue: m/green", "green: n", "web: n/web"],
            &["green: n/web m"],
        ];
        for before in states {
            for after in states {
                let [followed, rebuilt] = [(); 2].map(|()| Scopes::default());
                followed.replace(&names(before));
                assert_eq!(followed.replace(&names(after)), before != after);
                rebuilt.replace(&names(after));
                assert_eq!(*followed.index.read(), *rebuilt.index.read());
            }
        }
    }

    #[test]
    fn shared_alias_matches_all_services() {
        let scopes = Scopes::default();
        let both = names(&["blue: n/web", "green: n/web", "client: n"]);
        assert!(scopes.replace(&both));
        assert!(!scopes.replace(&both), "nothing changed");
        assert_eq!(resolve(&scopes, Some("client"), "web"), ["blue", "green"]);
    }
}
