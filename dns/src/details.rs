//! Holds the DNS data that is not part of the plan: virtual addresses, individual tasks, ports and reverse lookups.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::OnceLock;

use shoal_cluster::TaskId;
use shoal_cluster::address::{Addresses, Block};
use shoal_cluster::intent::model::service::network::Port;

/// The DNS details of all services in the cluster.
#[derive(Debug, Default)]
pub struct Details {
    pub(crate) services: HashMap<String, ServiceDetails>,
    blocks: Vec<Block>,
    /// Maps each address to its service, and to its slot unless the address is virtual. Built on the first PTR query.
    owners: OnceLock<HashMap<IpAddr, (String, Option<u32>)>>,
}

/// The DNS details of one service.
#[derive(Clone, Debug, Default)]
pub struct ServiceDetails {
    /// The address that tasks receive instead of the addresses of this service's tasks.
    pub virtual_address: Option<Addresses>,
    /// The slot, id and addresses of each healthy task, sorted by slot.
    pub tasks: Vec<(u32, TaskId, Addresses)>,
    /// The published ports.
    pub ports: Vec<Port>,
}

impl Details {
    /// Creates the details from services, keyed by lowercase name, and from the address blocks of all nodes.
    pub fn new(services: HashMap<String, ServiceDetails>, blocks: Vec<Block>) -> Self {
        Self { services, blocks, owners: OnceLock::new() }
    }

    /// Returns `true` if the address is in the block of a node.
    pub(crate) fn is_of_node(&self, address: IpAddr) -> bool {
        self.blocks.iter().any(|block| block.contains(address))
    }

    pub(crate) fn owner(&self, address: IpAddr) -> Option<&(String, Option<u32>)> {
        let all = || {
            let mut owners = HashMap::new();
            for (name, service) in &self.services {
                let tasks = service.tasks.iter().map(|(slot, _, addresses)| (Some(*slot), *addresses));
                for (slot, addresses) in tasks.chain(service.virtual_address.map(|addresses| (None, addresses))) {
                    owners.extend(addresses.iter().map(|address| (address, (name.clone(), slot))));
                }
            }
            owners
        };

        self.owners.get_or_init(all).get(&address)
    }
}
