//! What DNS answers while a daemon starts: what the one before it answered last.
//!
//! Input: the present views. Output: the same, with addresses for services of which nobody has told this daemon yet.
//! Without them it would deny, for a moment after each restart, names of services that run
//! (`docs/protocol.md#reports`).

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use shoal_cluster::Views;
use shoal_cluster::address::Addresses;
use shoal_cluster::plan::names::Names;
use shoal_dns::DnsServer;
use socket2::SockRef;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::restart;
use crate::api::NodeHandle;

/// The file in the data directory.
const FILE: &str = "names";
/// What was noted longer ago than this is believed no more.
const AGE_MAX: Duration = Duration::from_secs(10);
/// For how long after its start a daemon answers so: as long as it may wait for news of the others.
const USE_MAX: Duration = Duration::from_secs(5);

/// What the last daemon answered, and where.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct LastNames {
    services: BTreeMap<String, Vec<(Option<Ipv4Addr>, Ipv6Addr)>>,
    networks: BTreeMap<String, BTreeMap<String, BTreeSet<String>>>,
    listening: Vec<SocketAddr>,
    /// Those of them that `--dns-listen` named.
    #[serde(default)]
    asked_for: Vec<SocketAddr>,
    /// The tasks of this node, as the DNS server knows them. Without them it would not understand their aliases.
    #[serde(default)]
    clients: Vec<(IpAddr, String, Vec<IpAddr>)>,
    /// The process that keeps the sockets, if one does.
    #[serde(default, rename = "keeper")]
    socket_holder: Option<i32>,
}

impl LastNames {
    /// Notes them for the next daemon, and which process keeps the sockets for it.
    pub(super) fn write(data: &Path, node: &NodeHandle, dns: &DnsServer, socket_holder: Option<i32>) {
        let names = &node.views.borrow().names;
        let addresses = |all: &Vec<Addresses>| all.iter().map(|one| (one.v4, one.v6)).collect();
        let last = Self {
            services: names.services.iter().map(|(name, all)| (name.clone(), addresses(all))).collect(),
            networks: names.networks.clone(),
            listening: dns.listening(),
            asked_for: node.about.dns.iter().filter_map(|address| address.parse().ok()).collect(),
            clients: dns.clients(),
            socket_holder,
        };
        let written = serde_json::to_vec(&last).map_err(Into::into).and_then(|json| fs::write(data.join(FILE), json));
        if let Err(error) = written {
            tracing::warn!(%error, "cannot note the names: the next daemon learns them from the others");
        }
    }

    /// Reads what the last daemon noted, if that was just now, for one that is to listen on these addresses.
    pub(super) fn take(data: &Path, asked_for: &[SocketAddr]) -> Self {
        let path = data.join(FILE);
        let read = || {
            let age = SystemTime::now().duration_since(fs::metadata(&path).ok()?.modified().ok()?);
            let is_fresh = age.is_ok_and(|age| age < AGE_MAX);
            is_fresh.then(|| serde_json::from_slice(&fs::read(&path).ok()?).ok()).flatten()
        };
        let mut last: Self = read().unwrap_or_default();
        last.listening.retain(|address| asked_for.contains(address) || !last.asked_for.contains(address));
        // What stays is too old the next time.
        let _ = fs::remove_file(&path);
        last
    }

    /// Returns the sockets at which the last daemon answered, with the questions that have come since, and those of
    /// published ports. They are kept until somebody opens the data directory.
    pub(super) fn sockets(&self) -> (Vec<OwnedFd>, Vec<OwnedFd>) {
        let local = |file: &OwnedFd| SockRef::from(file).local_addr().ok()?.as_socket();
        let is_for_names = |file: &OwnedFd| local(file).is_some_and(|address| self.listening.contains(&address));
        self.socket_holder.map(restart::kept_by).unwrap_or_default().into_iter().partition(is_for_names)
    }

    /// Answers as before at once, to the host and to its containers: first what waits in these sockets.
    pub(super) async fn answer(&self, dns: &DnsServer, sockets: Vec<OwnedFd>) {
        dns.set_names(&self.names());
        for (address, service, resolvers) in &self.clients {
            dns.set_client(*address, service, resolvers);
        }
        dns.take_over(&self.listening, sockets);
        for address in &self.listening {
            // If it is not the node's any more, nobody asks there.
            let _ = dns.listen(*address).await;
        }
    }

    fn names(&self) -> Names {
        let addresses = |all: &Vec<_>| all.iter().map(|(v4, v6)| Addresses { v4: *v4, v6: *v6 }).collect();
        let services = self.services.iter().map(|(name, all)| (name.clone(), addresses(all))).collect();
        Names { services, networks: self.networks.clone() }
    }

    /// Returns the views with these names where the present ones have no address yet.
    pub(super) fn fill(self, mut views: watch::Receiver<Arc<Views>>) -> watch::Receiver<Arc<Views>> {
        if self.services.is_empty() {
            return views;
        }
        let (last, end) = (self.names(), Instant::now() + USE_MAX);
        let filled = move |views: &Arc<Views>| {
            let mut views = Views::clone(views);
            for (name, addresses) in views.names.services.iter_mut().filter(|(_, addresses)| addresses.is_empty()) {
                addresses.extend(last.services.get(name).into_iter().flatten());
            }
            Arc::new(views)
        };
        let (sender, receiver) = watch::channel(filled(&views.borrow_and_update()));
        tokio::spawn(async move {
            while let Ok(Ok(())) = timeout_at(end, views.changed()).await {
                let _ = sender.send(filled(&views.borrow_and_update()));
            }
            loop {
                let present = Arc::clone(&views.borrow_and_update());
                if sender.send(present).is_err() || views.changed().await.is_err() {
                    return;
                }
            }
        });
        receiver
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_that_the_next_daemon_is_not_to_listen_on_are_left() {
        let data = tempfile::tempdir().unwrap();
        let [tasks, kept, left, new] =
            ["10.1.2.1:53", "127.0.0.1:53", "0.0.0.0:5353", "127.0.0.1:5353"].map(|text| text.parse().unwrap());
        let last =
            LastNames { listening: vec![tasks, kept, left], asked_for: vec![kept, left], ..LastNames::default() };
        fs::write(data.path().join(FILE), serde_json::to_vec(&last).unwrap()).unwrap();
        assert_eq!(LastNames::take(data.path(), &[kept, new]).listening, [tasks, kept]);
        assert_eq!(LastNames::take(data.path(), &[kept, new]).listening, [], "it was for one start");
    }
}
