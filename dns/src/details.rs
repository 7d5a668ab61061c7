//! Holds the DNS data that is not part of the plan: virtual addresses, individual tasks, host names, ports and PTR.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::OnceLock;

use shoal_cluster::TaskId;
use shoal_cluster::address::{Addresses, Block};
use shoal_cluster::intent::model::service::network::Port;
use shoal_cluster::plan::names::ZONE;

/// The length of a task's short id, which is also its default host name, as in Docker.
pub const SHORT_ID_CHARS: usize = 12;

/// The DNS details of all services in the cluster.
#[derive(Debug, Default)]
pub struct Details {
    pub(crate) services: HashMap<String, ServiceDetails>,
    blocks: Vec<Block>,
    /// Maps each address to its service, and to its slot unless the address is virtual. Built on the first PTR query.
    owners: OnceLock<HashMap<IpAddr, (String, Option<u32>)>>,
    /// The tasks that have each host name or short id. Built on the first query that needs it.
    hosts: OnceLock<HashMap<String, Vec<Host>>>,
}

/// A task that can be found by its host name.
#[derive(Clone, Debug)]
pub(crate) struct Host {
    pub(crate) service: String,
    pub(crate) addresses: Addresses,
    pub(crate) is_healthy: bool,
}

/// The DNS details of one service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceDetails {
    /// The address that tasks receive instead of the addresses of this service's tasks.
    pub virtual_address: Option<Addresses>,
    /// The slot, id and addresses of each healthy task, sorted by slot.
    pub tasks: Vec<(u32, TaskId, Addresses)>,
    /// Like `tasks`, but for the tasks that have not passed their first health check yet.
    pub starting: Vec<(u32, TaskId, Addresses)>,
    /// The lowercase host names of the tasks that do not use the default.
    pub hostnames: Vec<(TaskId, String)>,
    /// The published ports.
    pub ports: Vec<Port>,
}

impl ServiceDetails {
    /// Returns the addresses of the starting tasks if `client` is one of them, and otherwise nothing.
    pub(crate) fn starting_peers(&self, client: IpAddr) -> Vec<Addresses> {
        let starting = self.starting.iter().map(|(.., addresses)| *addresses);
        let is_starting = starting.clone().any(|addresses| addresses.iter().any(|address| address == client));
        if is_starting { starting.collect() } else { Vec::new() }
    }
}

impl Details {
    /// Creates the details from services, keyed by lowercase name, and from the address blocks of all nodes.
    pub fn new(services: HashMap<String, ServiceDetails>, blocks: Vec<Block>) -> Self {
        Self { services, blocks, owners: OnceLock::new(), hosts: OnceLock::new() }
    }

    /// Removes the `outdated` services and adds the `current` ones. Returns the indexes, which are now obsolete.
    pub(crate) fn update(&mut self, outdated: &[&str], current: HashMap<String, ServiceDetails>) -> impl Sized + use<> {
        for name in outdated {
            self.services.remove(*name);
        }
        self.services.extend(current);
        (self.owners.take(), self.hosts.take())
    }

    /// Returns `true` if the address is in the block of a node.
    pub(crate) fn is_of_node(&self, address: IpAddr) -> bool {
        self.blocks.iter().any(|block| block.contains(address))
    }

    pub(crate) fn owner(&self, address: IpAddr) -> Option<&(String, Option<u32>)> {
        let all = || {
            let mut owners = HashMap::new();
            for (name, service) in &self.services {
                let tasks =
                    service.starting.iter().chain(&service.tasks).map(|(slot, _, addresses)| (Some(*slot), *addresses));
                for (slot, addresses) in tasks.chain(service.virtual_address.map(|addresses| (None, addresses))) {
                    owners.extend(addresses.iter().map(|address| (address, (name.clone(), slot))));
                }
            }
            owners
        };

        self.owners.get_or_init(all).get(&address)
    }

    /// Returns the tasks with this host name or short id. The name is lowercase and excludes the zone.
    pub(crate) fn hosts(&self, name: &str) -> &[Host] {
        self.hosts.get_or_init(|| self.index_hosts()).get(name).map_or_default(Vec::as_slice)
    }

    fn index_hosts(&self) -> HashMap<String, Vec<Host>> {
        let zone = format!(".{ZONE}");
        let mut hosts: HashMap<String, Vec<Host>> = HashMap::new();

        for (service, details) in &self.services {
            let hostnames: HashMap<&TaskId, &str> = details.hostnames.iter().map(|(id, name)| (id, &**name)).collect();
            for (tasks, is_healthy) in [(&details.tasks, true), (&details.starting, false)] {
                for (_, id, addresses) in tasks {
                    let mut short_id = id.to_string();
                    short_id.truncate(SHORT_ID_CHARS);
                    let hostname = hostnames.get(id).map(|name| name.trim_suffix(&zone));
                    let hostname = hostname.filter(|name| *name != "localhost" && *name != short_id);

                    for name in hostname.map(str::to_owned).into_iter().chain([short_id]) {
                        let host = Host { service: service.clone(), addresses: *addresses, is_healthy };
                        hosts.entry(name).or_default().push(host);
                    }
                }
            }
        }
        hosts
    }
}
