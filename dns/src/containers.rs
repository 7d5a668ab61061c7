//! The names of standalone containers. A client resolves only the containers that share a network with it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};

use hickory_proto::rr::rdata::PTR;
use hickory_proto::rr::{Name, RData, RecordType};
use serde::{Deserialize, Serialize};

use crate::answer::ANSWER_ADDRESSES_MAX;
use crate::lookup::{reversed, without_suffix};

/// A running container on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Container {
    /// The addresses from which the container sends queries.
    pub addresses: Vec<IpAddr>,
    pub local_endpoints: Vec<Endpoint>,
    pub cluster_endpoints: Vec<Endpoint>,
    /// Lowercase aliases that only this container resolves, each with the name that it stands for.
    pub links: BTreeMap<String, String>,
    /// The resolvers for external names. If the list is empty, the default upstreams are used.
    pub resolvers: Vec<IpAddr>,
    /// Whether the container has no outbound access. Its queries are then not forwarded.
    pub is_internal: bool,
}

/// The names and addresses of a container on one network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    pub network: String,
    /// Lowercase names. Reverse lookups return the first.
    pub names: Vec<String>,
    pub addresses: Vec<IpAddr>,
}

/// All containers that the server knows.
#[derive(Debug, Default)]
pub(crate) struct Containers {
    pub(crate) here: Vec<Container>,
    pub(crate) elsewhere: Vec<Endpoint>,
    /// Maps each address of a container to its position in `here`.
    clients: HashMap<IpAddr, usize>,
    local: Index,
    cluster: Index,
}

/// A query, with the lowercase labels of its name.
#[derive(Clone, Copy)]
pub(crate) struct Question<'a> {
    pub(crate) name: &'a Name,
    pub(crate) labels: &'a [&'a str],
    pub(crate) kind: RecordType,
}

#[derive(Debug, Default)]
struct Index(HashMap<String, Zone>);

/// The containers on one network.
#[derive(Debug, Default)]
struct Zone {
    names: HashMap<String, Records>,
    owners: HashMap<IpAddr, String>,
}

#[derive(Debug, Default)]
struct Records {
    addresses: BTreeSet<IpAddr>,
    /// The round-robin counters. Each family has its own, because programs query both families at once.
    turns: [AtomicUsize; 2],
}

impl Containers {
    /// Rebuilds the indexes after `here` or `elsewhere` has changed.
    pub(crate) fn reindex(&mut self) {
        self.clients = HashMap::new();
        for (position, container) in self.here.iter().enumerate() {
            self.clients.extend(container.addresses.iter().map(|address| (*address, position)));
        }

        self.local = Index::new(self.here.iter().flat_map(|container| &container.local_endpoints));
        let attached = self.here.iter().flat_map(|container| &container.cluster_endpoints);
        self.cluster = Index::new(attached.chain(&self.elsewhere));
    }

    pub(crate) fn client(&self, address: IpAddr) -> Option<&Container> {
        self.here.get(*self.clients.get(&address)?)
    }

    /// Looks up a name among the client's links and on its local networks.
    pub(crate) fn on_local_networks(&self, client: IpAddr, question: Question<'_>) -> Option<Vec<RData>> {
        let client = self.client(client)?;
        let find = |index: &Index, endpoints: &[Endpoint], question: Question<'_>| {
            endpoints.iter().find_map(|endpoint| index.records(&endpoint.network, question))
        };

        let Some(target) = client.links.get(&question.labels.join(".")) else {
            return find(&self.local, &client.local_endpoints, question);
        };
        let labels = [target.as_str()];
        let question = Question { labels: &labels, ..question };
        find(&self.local, &client.local_endpoints, question)
            .or_else(|| find(&self.cluster, &client.cluster_endpoints, question))
    }

    pub(crate) fn on_cluster_networks(&self, networks: &[String], question: Question<'_>) -> Option<Vec<RData>> {
        networks.iter().find_map(|network| self.cluster.records(network, question))
    }
}

impl Index {
    fn new<'a>(endpoints: impl Iterator<Item = &'a Endpoint>) -> Self {
        let mut index = Self::default();
        for endpoint in endpoints {
            let zone = index.0.entry(endpoint.network.clone()).or_default();
            for name in &endpoint.names {
                zone.names.entry(name.clone()).or_default().addresses.extend(&endpoint.addresses);
            }
            if let Some(name) = endpoint.names.first() {
                zone.owners.extend(endpoint.addresses.iter().map(|address| (*address, name.clone())));
            }
        }
        index
    }

    /// Returns the records of `NAME`, `NAME.NETWORK` or a reverse name, or `None` if the network has no such name.
    fn records(&self, network: &str, Question { name, labels, kind }: Question<'_>) -> Option<Vec<RData>> {
        let zone = self.0.get(network)?;
        if kind == RecordType::PTR {
            let labels = zone.owners.get(&reversed(name)?)?.split('.').chain(network.split('.'));
            return Some(vec![RData::PTR(PTR(Name::from_labels(labels.map(str::as_bytes)).ok()?))]);
        }

        // An alias with dots may also be a public name, whose other records, such as MX, must still resolve.
        if labels.len() > 1 && !matches!(kind, RecordType::A | RecordType::AAAA | RecordType::ANY) {
            return None;
        }

        let named = |labels: &[&str]| zone.names.get(&labels.join("."));
        let records = named(labels).or_else(|| named(without_suffix(labels, network)?))?;
        let all = records.addresses.iter().map(|address| RData::from(*address));
        let mut found: Vec<RData> = all.filter(|data| [data.record_type(), RecordType::ANY].contains(&kind)).collect();

        let turn = records.turns[usize::from(kind == RecordType::A)].fetch_add(1, Ordering::Relaxed);
        let first = turn % found.len().max(1);
        found.rotate_left(first);
        found.truncate(ANSWER_ADDRESSES_MAX);
        Some(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(host: u8) -> IpAddr {
        [172, 18, 0, host].into()
    }

    fn container(host: u8, network: &str, name: &str) -> Container {
        let addresses = vec![address(host)];
        let endpoint = Endpoint { network: network.into(), names: vec![name.into()], addresses: addresses.clone() };
        Container { addresses, local_endpoints: vec![endpoint], ..Container::default() }
    }

    #[test]
    fn shared_alias_rotates_and_stays_on_its_network() {
        let here = vec![container(2, "back", "db"), container(3, "back", "db"), container(4, "front", "web")];
        let mut containers = Containers { here, ..Containers::default() };
        containers.reindex();
        let name = Name::root();
        let ask = |host, labels: &[&str], kind| {
            containers.on_local_networks(address(host), Question { name: &name, labels, kind })
        };
        let records = |hosts: [u8; 2]| Some(hosts.map(|host| RData::from(address(host))).to_vec());

        assert_eq!(ask(2, &["db"], RecordType::A), records([2, 3]));
        assert_eq!(ask(2, &["db"], RecordType::AAAA), Some(Vec::new()));
        assert_eq!(ask(2, &["db", "back"], RecordType::A), records([3, 2]));
        assert_eq!(ask(4, &["db"], RecordType::A), None);

        let question = Question { name: &name, labels: &["db"], kind: RecordType::A };
        assert_eq!(containers.on_cluster_networks(&["back".into()], question), None);
    }
}
