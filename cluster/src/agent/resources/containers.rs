//! Assigns overlay addresses to standalone containers, from the same host numbers that tasks use.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use super::block::HostNumbers;
use crate::address::Block;
use crate::reports::containers::{ContainerReport, ContainerRequest};

/// The containers of this node that are attached to cluster networks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Containers {
    requests: Vec<ContainerRequest>,
    has_changed: bool,
}

impl Containers {
    /// Replaces the requests. A repeated request keeps the addresses that it was assigned.
    pub(crate) fn replace(&mut self, mut requests: Vec<ContainerRequest>) {
        for request in &mut requests {
            if let Some(known) = self.requests.iter().find(|known| known.id == request.id) {
                request.addresses = known.addresses;
            }
        }

        self.has_changed |= self.requests != requests;
        self.requests = requests;
    }

    /// Returns all containers that have addresses, if anything has changed since the last call.
    pub(crate) fn poll(&mut self) -> Option<Vec<ContainerReport>> {
        let report = |request: &ContainerRequest| {
            Some(ContainerReport { id: request.id, addresses: request.addresses?, networks: request.networks.clone() })
        };
        core::mem::take(&mut self.has_changed).then(|| self.requests.iter().filter_map(report).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Returns the host numbers of the containers.
    pub(super) fn hosts(&self) -> impl Iterator<Item = u8> {
        self.requests.iter().filter_map(|request| Some(request.addresses?.host()))
    }

    /// Gives addresses to the containers that have none, or whose addresses are `used` or outside the block.
    pub(super) fn assign(&mut self, block: Block, hosts: &mut HostNumbers, mut used: BTreeSet<u8>) {
        for request in &mut self.requests {
            let lost = request.addresses.take_if(|own| *own != block.host(own.host()) || !used.insert(own.host()));
            self.has_changed |= lost.is_some();
        }

        for request in self.requests.iter_mut().filter(|request| request.addresses.is_none()) {
            let Some(host) = hosts.take(&used) else { return };
            used.insert(host);
            request.addresses = Some(block.host(host));
            self.has_changed = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{NodeId, TaskId};

    #[test]
    fn only_free_addresses_in_the_block_are_kept() {
        let [block, lost] = [1, 2].map(|number| Block::derive(&[0; 32], &NodeId([1; 32]), Some(number)));
        let known = [None, Some(block.host(3)), Some(block.host(2)), Some(lost.host(9))];
        let request = |(id, addresses)| ContainerRequest { id: TaskId([id; 16]), addresses, networks: [].into() };
        let requests: Vec<_> = (0..).zip(known).map(request).collect();

        let mut containers = Containers::default();
        containers.replace(requests.clone());
        containers.assign(block, &mut HostNumbers::default(), [2].into());
        let assigned: Vec<_> = containers.poll().unwrap().iter().map(|report| report.addresses).collect();
        assert_eq!(assigned, [4, 3, 5, 6].map(|host| block.host(host)));

        containers.replace(requests);
        assert_eq!(containers.poll(), None);
    }
}
