//! The standalone containers that a node has attached to cluster networks. They have no effect on the plan.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::Reports;
use super::item::{Item, ItemKey};
use crate::address::Addresses;
use crate::id::TaskId;
use crate::limits::ITEM_BYTES_MAX;
use crate::wire;
use crate::wire::extension::{self, Extensible};

/// The room that the key, the id and the addresses need in an item.
const FIXED_BYTES: usize = 128;

/// Maps each cluster network of a container to the container's lower-case DNS names there, its own name first.
pub type ContainerNetworks = BTreeMap<String, Vec<String>>;

/// Asks the agent for the addresses of a running container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerRequest {
    /// A new id is chosen whenever the networks change, so that the caller can tell when a change is in force.
    pub id: TaskId,
    /// The addresses that the container already has. It keeps them for as long as they are in the node's block.
    pub addresses: Option<Addresses>,
    pub networks: ContainerNetworks,
}

/// A request that the agent has granted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerReport {
    pub id: TaskId,
    pub addresses: Addresses,
    pub networks: ContainerNetworks,
}

impl Extensible for ContainerReport {}

/// Returns `true` if the networks and names fit into a report item.
pub fn fits(networks: &ContainerNetworks) -> bool {
    wire::encode(networks).len() + FIXED_BYTES <= ITEM_BYTES_MAX
}

impl Reports {
    /// Replaces this node's containers. Each container is a separate item, so only the differences are sent.
    pub fn report_containers(&mut self, containers: &[ContainerReport]) {
        let valid = containers.iter().filter(|container| fits(&container.networks));
        let wanted: BTreeMap<u8, _> = valid.map(|container| (container.addresses.host(), container)).collect();
        let own = self.own();
        let before = own.head();

        let gone: Vec<u8> = own.containers.keys().filter(|host| !wanted.contains_key(host)).copied().collect();
        for host in gone {
            own.withdraw(&ItemKey::Container(host));
        }
        for (host, container) in wanted {
            if own.containers.get(&host) != Some(container) {
                own.put(&Item::make(0, &ItemKey::Container(host), Some(extension::encode(container))));
            }
        }

        if own.head() != before {
            self.changes += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::address::Block;
    use crate::id::NodeId;

    #[test]
    fn oversized_container_is_not_reported() {
        let own = NodeId([1; 32]);
        let container = |host, bytes| ContainerReport {
            id: TaskId([host; 16]),
            addresses: Block::derive(&[0; 32], &own, Some(1)).host(host),
            networks: [("back".into(), ["a".repeat(bytes)].into())].into(),
        };
        let longest = (0..ITEM_BYTES_MAX).rev().find(|bytes| fits(&container(2, *bytes).networks)).unwrap();
        let mut reports = Reports::new(own, 1);

        reports.report_containers(&[container(2, longest), container(3, ITEM_BYTES_MAX)]);
        assert!(reports.of(&own).unwrap().containers.keys().eq([&2]));

        reports.report_containers(&[]);
        assert!(reports.of(&own).unwrap().containers.is_empty());
    }
}
