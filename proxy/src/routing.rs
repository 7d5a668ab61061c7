//! Finds the route of a request, and chooses one of its tasks.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, RandomState};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use parking_lot::Mutex;

use crate::attempt::Outcomes;
use crate::backend::Backend;
use crate::metrics::Counters;
use crate::outliers::{Ejects, FailingTask, Outliers};
use crate::policy::Policy;
use crate::table::{self, Options, Table};
use crate::traffic::{SeriesKey, Traffic};
use crate::workers::Rotation;

/// A [`Table`] that is prepared for lookups.
#[derive(Default)]
pub(crate) struct Routing {
    /// The routes of each host, with the longest path first.
    hosts: HashMap<String, Vec<Arc<Route>>>,
    policies: HashMap<String, Arc<Policy>>,
    /// The networks from which any service accepts the PROXY protocol.
    pub(crate) load_balancers: Networks,
    pub(crate) draining: BTreeSet<IpAddr>,
    /// The trusted proxies of all routes.
    trusted_proxies: Networks,
    /// The nodes that terminate TLS, if this node does not. The ports of their addresses are not used.
    pub(crate) pass_on_to: Option<Vec<Arc<Backend>>>,
    pub(crate) own_address: Option<IpAddr>,
    pub(crate) passing_nodes: BTreeSet<IpAddr>,
    pub(crate) counters: HashMap<String, Arc<Counters>>,
    /// The tasks in the table, and the earlier tasks that still have requests.
    backends: HashMap<SocketAddr, Weak<Backend>>,
}

/// The settings of the proxy that a routing depends on.
#[derive(Clone, Copy)]
pub(crate) struct Settings {
    pub(crate) workers: usize,
    /// The length of a task's first ejection.
    pub(crate) ejection: Duration,
}

pub(crate) struct Route {
    /// The host and the path.
    pub(crate) key: Arc<(String, String)>,
    pub(crate) counters: Arc<Counters>,
    /// Counts the requests that go to no task.
    pub(crate) unrouted: Arc<Counters>,
    pub(crate) policy: Arc<Policy>,
    pub(crate) allowed: Option<Networks>,
    pub(crate) trusted_proxies: Networks,
    targets: Vec<Target>,
    outliers: Arc<Mutex<Outliers>>,
    prefers_local: bool,
    pub(crate) is_sticky: bool,
    has_canary: bool,
    rotation: Rotation,
}

pub(crate) struct Target {
    pub(crate) backend: Arc<Backend>,
    pub(crate) h2c: bool,
    pub(crate) outcomes: Arc<Outcomes>,
    revision: Option<u64>,
    is_local: bool,
}

#[derive(Default)]
pub(crate) struct Networks(Vec<IpNet>);

impl Networks {
    pub(crate) fn parse<'a>(networks: impl IntoIterator<Item = &'a String>) -> Self {
        Self(networks.into_iter().filter_map(|network| network.parse().ok()).collect())
    }

    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|network| network.contains(&address))
    }
}

impl Routing {
    /// Returns the routing for a new table. It shares the counters, the ejections and the open connections with this
    /// one.
    pub(crate) fn next(&self, table: Table, traffic: &mut Traffic, settings: Settings) -> Self {
        let workers = settings.workers;
        let trusted: BTreeSet<&String> = table.routes.iter().flat_map(|route| &route.trusted_proxies).collect();
        let mut next = Self {
            trusted_proxies: Networks::parse(trusted),
            load_balancers: Networks::parse(table.options.values().flat_map(|options| &options.load_balancers)),
            draining: table.draining,
            own_address: table.own_address,
            passing_nodes: table.passing_nodes,
            ..Self::default()
        };

        for backend in self.backends() {
            if table.unreachable.contains(&backend.address.ip()) {
                backend.abort();
            } else {
                next.backends.insert(backend.address, Arc::downgrade(&backend));
            }
        }

        let node = |address| next.backend(SocketAddr::new(address, 0), workers);
        next.pass_on_to = table.pass_on_to.map(|nodes| nodes.into_iter().map(node).collect());

        for route in table.routes {
            let counters = self.counters.get(&route.service).cloned().unwrap_or_default();
            let counters = Arc::clone(next.counters.entry(route.service.clone()).or_insert(counters));
            let policy = next.policies.entry(route.service.clone()).or_insert_with_key(|service| {
                self.policy(service, table.options.get(service).unwrap_or(&Options::default()))
            });
            let policy = Arc::clone(policy);

            let outliers = self.outliers(&route).unwrap_or_else(|| Arc::new(Outliers::new(settings.ejection).into()));
            let ejects = match (policy.options.keeps_failing_tasks, route.is_sticky) {
                (true, _) => Ejects::Never,
                (false, true) => Ejects::SilentTasks,
                (false, false) => Ejects::Outliers,
            };
            outliers.lock().set_tasks(&route.tasks, ejects, Instant::now());
            next.add(route, policy, counters, outliers, traffic, workers);
        }
        for routes in next.hosts.values_mut() {
            routes.sort_by_key(|route| Reverse(route.key.1.len()));
        }
        next
    }

    /// Reuses a policy whose options have not changed, because it remembers the correct passwords.
    fn policy(&self, service: &str, options: &Options) -> Arc<Policy> {
        match self.policies.get(service) {
            Some(policy) if policy.options == *options => Arc::clone(policy),
            _ => Arc::new(Policy::new(service, options)),
        }
    }

    /// Returns what this routing has learned about the tasks of a route.
    fn outliers(&self, route: &table::Route) -> Option<Arc<Mutex<Outliers>>> {
        let mut known = self.hosts.get(&route.host)?.iter();
        let same = known.find(|known| known.key.1 == route.path && known.policy.service == route.service)?;
        Some(Arc::clone(&same.outliers))
    }

    pub(crate) fn failing_tasks(&self, now: Instant) -> Vec<FailingTask> {
        let mut failing = Vec::new();
        for route in self.hosts.values().flatten() {
            failing.extend(route.outliers.lock().failing(&route.key, now));
        }
        failing
    }

    fn add(
        &mut self,
        route: table::Route,
        policy: Arc<Policy>,
        counters: Arc<Counters>,
        outliers: Arc<Mutex<Outliers>>,
        traffic: &mut Traffic,
        workers: usize,
    ) {
        let key = SeriesKey {
            host: route.host.clone(),
            path: route.path.clone(),
            service: route.service,
            revision: None,
            rollout: route.rollout,
        };

        let mut targets = Vec::new();
        for task in route.tasks {
            let backend = self.backend(task.address, workers);
            let outcomes = Arc::new(Outcomes {
                address: task.address,
                name: task.name,
                counters: traffic.counters(SeriesKey { revision: task.revision, ..key.clone() }),
                outliers: Arc::clone(&outliers),
            });
            targets.push(Target { backend, h2c: task.h2c, outcomes, revision: task.revision, is_local: task.is_local });
        }

        self.hosts.entry(route.host.clone()).or_default().push(Arc::new(Route {
            key: Arc::new((route.host, route.path)),
            counters,
            unrouted: traffic.counters(key),
            policy,
            allowed: route.allowed.as_ref().map(Networks::parse),
            trusted_proxies: Networks::parse(&route.trusted_proxies),
            targets,
            outliers,
            prefers_local: route.prefers_local,
            is_sticky: route.is_sticky,
            has_canary: route.rollout.is_some(),
            rotation: Rotation::default(),
        }));
    }

    fn backend(&mut self, address: SocketAddr, workers: usize) -> Arc<Backend> {
        let known = self.backends.entry(address).or_default();
        let backend = known.upgrade().unwrap_or_else(|| Arc::new(Backend::new(address, workers)));
        *known = Arc::downgrade(&backend);
        backend
    }

    pub(crate) fn backends(&self) -> impl Iterator<Item = Arc<Backend>> {
        self.backends.values().filter_map(Weak::upgrade)
    }

    /// Returns `true` if any service expects the requests of many clients from this address.
    pub(crate) fn is_proxy(&self, address: IpAddr) -> bool {
        self.trusted_proxies.contains(address) || self.load_balancers.contains(address)
    }

    pub(crate) fn has_host(&self, host: &str) -> bool {
        self.has_exact_host(host) || wildcard(host).is_some_and(|wildcard| self.has_exact_host(&wildcard))
    }

    pub(crate) fn has_exact_host(&self, host: &str) -> bool {
        self.hosts.contains_key(host)
    }

    /// Returns the route with the longest prefix of whole path segments. Any route of the exact host wins over a
    /// wildcard.
    pub(crate) fn find(&self, host: &str, path: &str) -> Option<&Arc<Route>> {
        self.find_exact(host, path).or_else(|| self.find_exact(&wildcard(host)?, path))
    }

    fn find_exact(&self, host: &str, path: &str) -> Option<&Arc<Route>> {
        let matches = |route: &&Arc<Route>| {
            let is_boundary = |rest: &str| rest.is_empty() || rest.starts_with('/');
            let (_, prefix) = &*route.key;
            prefix.is_empty() || path.strip_prefix(prefix).is_some_and(is_boundary)
        };
        self.hosts.get(host)?.iter().find(matches)
    }
}

fn wildcard(host: &str) -> Option<String> {
    let (label, parent) = host.split_once('.')?;
    (!label.is_empty()).then(|| ["*.", parent].concat())
}

impl Route {
    /// Chooses the task with the lowest load. A task that has just failed or is ejected is chosen last,
    /// so it still gets the request if no other task accepts it.
    pub(crate) fn choose(&self, client: IpAddr, failed: Option<SocketAddr>, now: Instant) -> Option<&Target> {
        let drawn = self.draw_revision();
        // The lock is kept only while a task is ejected. It ensures that a single request becomes the task's trial.
        let outliers = Some(self.outliers.lock()).filter(|outliers| outliers.has_ejected());

        let rank = |target: &&Target| {
            let backend = &target.backend;
            // Rendezvous hashing, so that all nodes choose the same task.
            let hash = || BuildHasherDefault::<DefaultHasher>::default().hash_one((client, backend.address));
            let order = if self.is_sticky { hash() } else { backend.load() };
            (
                backend.recent_failure(now),
                failed == Some(backend.address),
                outliers.as_ref().is_some_and(|outliers| outliers.is_avoided(backend.address, now)),
                self.prefers_local && !target.is_local,
                drawn.is_some() && drawn != target.revision,
                order,
            )
        };
        let target = self.rotation.next(&self.targets).min_by_key(rank)?;

        if let Some(mut outliers) = outliers {
            outliers.record_choice(target.backend.address, now);
        }
        Some(target)
    }

    /// Returns the revision of a random task, if the route has a canary.
    ///
    /// A canary that fails quickly has the fewest open requests, and would otherwise attract most of the traffic. A
    /// fixed order could give one revision all the failing requests of a client that repeats a sequence.
    fn draw_revision(&self) -> Option<u64> {
        if !self.has_canary || self.is_sticky {
            return None;
        }

        let random = RandomState::new().hash_one(0_u8) as usize;
        self.targets[random.checked_rem(self.targets.len())?].revision
    }
}

/// Returns a path as servers may understand it, so that another spelling cannot avoid a route. It decodes characters
/// that need no percent-encoding, and removes empty segments and the parameters that follow a semicolon.
///
/// Returns `None` if the path has a `.` or `..` segment, because a task could resolve it to a path outside its route.
pub(crate) fn normalize(path: &str) -> Option<Cow<'_, str>> {
    if !path.contains(['%', ';', '\\']) && !path.contains("//") && !path.contains("/.") {
        return Some(Cow::Borrowed(path));
    }

    let mut normal = String::new();
    for segment in decode(path).split(['/', '\\']).filter_map(|segment| segment.split(';').next()) {
        match segment {
            "." | ".." => return None,
            "" => {}
            _ => normal.extend(["/", segment]),
        }
    }
    Some(Cow::Owned(normal))
}

fn decode(path: &str) -> String {
    let mut parts = path.split('%');
    let mut decoded = parts.next().unwrap_or_default().to_owned();

    for part in parts {
        let byte = part.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok());
        match byte.filter(|byte| byte.is_ascii_alphanumeric() || b"-._~/\\".contains(byte)) {
            Some(byte) => {
                decoded.push(char::from(byte));
                decoded.push_str(&part[2..]);
            }
            None => decoded.extend(["%", part]),
        }
    }
    decoded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_a_path_are_equal() {
        for path in ["/admin/x", "//admin//x", "/admin;a=b/x", "/%61dmin%2fx", "/admin\\x"] {
            assert_eq!(normalize(path).unwrap(), "/admin/x", "{path}");
        }
        assert_eq!(normalize("/.well-known/a%20b%").unwrap(), "/.well-known/a%20b%");
    }
}
