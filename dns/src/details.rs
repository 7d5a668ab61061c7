//! Details: what is answered besides the addresses of running tasks.
//!
//! Virtual addresses, single tasks, ports, and whose an address is. They are no part of the plan.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::OnceLock;

use shoal_cluster::TaskId;
use shoal_cluster::address::{Addresses, Block};
use shoal_cluster::intent::model::service::network::Port;

/// The details of a shoal.
#[derive(Debug, Default)]
pub struct Details {
    pub(crate) services: HashMap<String, ServiceDetails>,
    blocks: Vec<Block>,
    /// The service of each address, and the slot unless the address is virtual. Made when somebody asks.
    owners: OnceLock<HashMap<IpAddr, (String, Option<u32>)>>,
}

/// The details of one service.
#[derive(Clone, Debug, Default)]
pub struct ServiceDetails {
    /// What tasks are told in place of the addresses of its tasks.
    pub virtual_address: Option<Addresses>,
    /// The tasks that answer, in order of slot.
    pub tasks: Vec<(u32, TaskId, Addresses)>,
    /// The ports that it publishes.
    pub ports: Vec<Port>,
}

impl Details {
    /// Makes them of services by their names in lower case, and of the blocks of all nodes.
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
