//! Passes the DNS records from one daemon to the next across a restart.
//!
//! A new daemon does not know the addresses of services until it has received the other nodes' reports
//! (`docs/internals/replication.md#reports`). Until then it answers with the previous daemon's records. Otherwise
//! lookups of running services would briefly fail after every restart.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use shoal_cluster::address::{Addresses, BLOCK_PREFIX_V6};
use shoal_cluster::intent::model::service::network::Port;
use shoal_cluster::plan::names::Names;
use shoal_cluster::{TaskId, Views};
use shoal_dns::{Container, Details, DnsServer, Endpoint, Filters, ServiceDetails};
use shoal_server::ClusterAccess;
use shoal_sys::supervisor;
use socket2::SockRef;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::restart;

/// The name of the cache file in the data directory.
const FILE: &str = "names";
/// A cache file that is older than this is ignored.
const AGE_MAX: Duration = Duration::from_secs(10);
/// How long a new daemon uses the cached records. This matches the longest wait for the other nodes' reports.
const USE_MAX: Duration = Duration::from_secs(5);

/// The previous daemon's DNS records and listen addresses. The field names are part of the file format.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct LastNames {
    services: BTreeMap<String, Vec<(Option<Ipv4Addr>, Ipv6Addr)>>,
    networks: BTreeMap<String, BTreeMap<String, BTreeSet<String>>>,
    listening: Vec<SocketAddr>,
    /// The addresses in `listening` that came from `--dns-listen`.
    #[serde(default)]
    asked_for: Vec<SocketAddr>,
    /// This node's tasks as DNS clients. The server needs them to resolve network aliases.
    #[serde(default)]
    clients: Vec<(IpAddr, String, Vec<IpAddr>)>,
    #[serde(default)]
    details: BTreeMap<String, LastDetails>,
    /// See [`Filters::stacks`].
    #[serde(default)]
    stacks: HashMap<String, String>,
    /// See [`Filters::withheld`].
    #[serde(default)]
    withheld: HashSet<IpAddr>,
    /// The standalone containers of this node and of the other nodes.
    #[serde(default)]
    containers: Vec<Container>,
    #[serde(default)]
    remote_containers: Vec<Endpoint>,
    /// The pid of the socket holder, if there is one.
    #[serde(default, rename = "keeper")]
    socket_holder: Option<i32>,
}

/// The stored form of [`ServiceDetails`].
#[derive(Clone, Debug, Serialize, Deserialize)]
struct LastDetails {
    virtual_address: Option<Addresses>,
    tasks: Vec<(u32, TaskId, Addresses)>,
    #[serde(default)]
    starting: Vec<(u32, TaskId, Addresses)>,
    #[serde(default)]
    hostnames: Vec<(TaskId, String)>,
    ports: Vec<Port>,
}

impl LastNames {
    /// Writes the cache file for the next daemon.
    pub(super) fn write(data: &Path, node: &ClusterAccess, dns: &DnsServer, socket_holder: Option<i32>) {
        let names = &node.views.borrow().names;
        let addresses = |all: &Vec<Addresses>| all.iter().map(|addresses| (addresses.v4, addresses.v6)).collect();
        let Filters { stacks, withheld } = Filters::clone(&dns.filters());
        let details = names.services.keys().filter_map(|name| {
            let ServiceDetails { virtual_address, tasks, starting, hostnames, ports } = dns.details_of(name)?;
            Some((name.clone(), LastDetails { virtual_address, tasks, starting, hostnames, ports }))
        });
        let (containers, remote_containers) = dns.containers();
        let last = Self {
            services: names.services.iter().map(|(name, all)| (name.clone(), addresses(all))).collect(),
            networks: names.networks.clone(),
            listening: dns.listening(),
            asked_for: node.about.dns.iter().filter_map(|address| address.parse().ok()).collect(),
            clients: dns.clients(),
            details: details.collect(),
            stacks,
            withheld,
            containers,
            remote_containers,
            socket_holder,
        };

        let written = serde_json::to_vec(&last).map_err(Into::into).and_then(|json| fs::write(data.join(FILE), json));
        if let Err(error) = written {
            tracing::warn!(%error, "cannot save the DNS records; the next daemon will learn them from the other nodes");
        }
    }

    /// Reads and deletes the cache file, ignoring it unless it is recent. Drops any previous `--dns-listen` address
    /// that is not in `asked_for`.
    pub(super) fn take(data: &Path, asked_for: &[SocketAddr]) -> Self {
        let path = data.join(FILE);
        let read = || {
            let age = SystemTime::now().duration_since(fs::metadata(&path).ok()?.modified().ok()?);
            let is_fresh = age.is_ok_and(|age| age < AGE_MAX);
            if !is_fresh {
                return None;
            }
            serde_json::from_slice(&fs::read(&path).ok()?).ok()
        };

        let mut last: Self = read().unwrap_or_default();
        last.listening.retain(|address| asked_for.contains(address) || !last.asked_for.contains(address));

        // If this fails, the file will be too old at the next start.
        let _ = fs::remove_file(&path);
        last
    }

    /// Takes the DNS sockets and the sockets of published ports from the socket holder, including their queued queries
    /// and clients. Call this before opening the data directory.
    pub(super) fn sockets(&self) -> (Vec<OwnedFd>, Vec<OwnedFd>) {
        let local = |file: &OwnedFd| SockRef::from(file).local_addr().ok()?.as_socket();
        let is_dns = |file: &OwnedFd| local(file).is_some_and(|address| self.listening.contains(&address));
        self.socket_holder.map_or_default(restart::held_sockets).into_iter().partition(is_dns)
    }

    /// Starts answering the host and its containers from the cached records, beginning with queued queries.
    pub(super) async fn answer(&self, dns: &DnsServer, sockets: Vec<OwnedFd>) {
        dns.set_filters(Filters { stacks: self.stacks.clone(), withheld: self.withheld.clone() });
        dns.set_names(&self.names());
        dns.set_details(self.details());
        dns.set_containers(self.containers.clone());
        dns.set_remote_containers(self.remote_containers.clone());
        for (address, service, resolvers) in &self.clients {
            dns.set_client(*address, service, resolvers);
        }

        dns.take_over(&self.listening, sockets);
        for address in &self.listening {
            // If the node no longer has this address, no queries arrive there anyway.
            let _ = dns.listen(*address).await;
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.services.is_empty() && self.remote_containers.is_empty()
    }

    fn names(&self) -> Names {
        let addresses = |all: &Vec<_>| all.iter().map(|(v4, v6)| Addresses { v4: *v4, v6: *v6 }).collect();
        let services = self.services.iter().map(|(name, all)| (name.clone(), addresses(all))).collect();
        Names { services, networks: self.networks.clone() }
    }

    fn details(&self) -> Details {
        let services = self.details.clone().into_iter().map(|(name, last)| {
            let LastDetails { virtual_address, tasks, starting, hostnames, ports } = last;
            (name, ServiceDetails { virtual_address, tasks, starting, hostnames, ports })
        });
        Details::new(services.collect(), Vec::new())
    }

    /// Returns a views channel that, for a short time, adds the cached tasks of nodes that have not reported yet.
    pub(super) fn fill(self, mut views: watch::Receiver<Arc<Views>>) -> watch::Receiver<Arc<Views>> {
        if self.is_empty() {
            return views;
        }

        let last = self.names();
        let end = Instant::now() + USE_MAX;
        let mut reported = BTreeSet::new();
        let mut filled = move |views: &Arc<Views>| {
            let mut views = Views::clone(views);
            add_unreported(&mut views, &last, &mut reported);
            Arc::new(views)
        };

        let (sender, receiver) = watch::channel(filled(&views.borrow_and_update()));
        supervisor::spawn("cached-names", async move {
            while let Ok(Ok(())) = timeout_at(end, views.changed()).await {
                let _ = sender.send(filled(&views.borrow_and_update()));
            }
            loop {
                let current = Arc::clone(&views.borrow_and_update());
                if sender.send(current).is_err() || views.changed().await.is_err() {
                    return;
                }
            }
        });
        receiver
    }
}

/// Adds cached tasks to the names. `reported` collects the address blocks of the nodes whose tasks have been seen.
fn add_unreported(views: &mut Views, last: &Names, reported: &mut BTreeSet<u128>) {
    let block_of = |task: &Addresses| task.v6.to_bits() >> (128 - BLOCK_PREFIX_V6);
    reported.extend(views.tasks.iter().filter(|task| task.reachable).map(|task| block_of(&task.report.addresses)));
    let own = block_of(&views.routes.own.node());

    for (name, addresses) in &mut Arc::make_mut(&mut views.names).services {
        // A node that is still silent when the views have settled may be down, so its tasks are only a last resort.
        let includes_all = !views.settled || addresses.is_empty();
        let cached = last.services.get(name).into_iter().flatten();
        let unreported = cached.filter(|task| !reported.contains(&block_of(task)));
        addresses.extend(unreported.filter(|task| includes_all || block_of(task) == own));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_listen_addresses_are_dropped() {
        let data = tempfile::tempdir().unwrap();
        let [tasks, kept, left, new] =
            ["10.1.2.1:53", "127.0.0.1:53", "0.0.0.0:5353", "127.0.0.1:5353"].map(|text| text.parse().unwrap());
        let last =
            LastNames { listening: vec![tasks, kept, left], asked_for: vec![kept, left], ..LastNames::default() };
        fs::write(data.path().join(FILE), serde_json::to_vec(&last).unwrap()).unwrap();

        assert_eq!(LastNames::take(data.path(), &[kept, new]).listening, [tasks, kept]);
        assert_eq!(LastNames::take(data.path(), &[kept, new]).listening, [], "the file is only used once");
    }

    #[test]
    fn cached_tasks_are_used_until_their_node_reports() {
        let mut views = shoal_engine::testing::views();
        let [local, remote] = [0, 1].map(|number| views.blocks[&views.members[number].id].host(7));
        let mut report = views.tasks[0].clone();
        report.reachable = true;
        report.report.addresses = remote;
        views.tasks.to_mut().clear();
        views.settled = false;

        let names =
            |tasks: &[Addresses]| Names { services: [("web".to_owned(), tasks.to_vec())].into(), ..Names::default() };
        let last = names(&[local, remote]);
        let mut reported = BTreeSet::new();
        let mut fill = |views: &Views, tasks: &[Addresses]| {
            let mut views = Views { names: Arc::new(names(tasks)), ..views.clone() };
            add_unreported(&mut views, &last, &mut reported);
            Arc::unwrap_or_clone(views.names)
        };

        assert_eq!(fill(&views, &[]), last);
        views.tasks.to_mut().push(report);
        assert_eq!(fill(&views, &[remote]), names(&[remote, local]));
        views.tasks.to_mut().clear();
        assert_eq!(fill(&views, &[]), names(&[local]), "the remote task has ended since its node reported");
    }

    /// Released daemons write and read this name, and an upgrade hands the sockets over between releases.
    #[test]
    fn socket_holder_keeps_its_name_on_disk() {
        let released = r#"{"services":{},"networks":{},"listening":[],"keeper":42}"#;
        let last: LastNames = serde_json::from_str(released).unwrap();

        assert_eq!(last.socket_holder, Some(42));
        assert_eq!(serde_json::to_value(&last).unwrap()["keeper"], 42);
    }
}
