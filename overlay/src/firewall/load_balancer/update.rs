//! Derives the next elements from the services and ports that have changed, and copies the others.

use std::collections::BTreeMap;
use std::net::IpAddr;

use shoal_cluster::address::{Addresses, Block};

use super::{Elements, VirtualService, VirtualServices};
use crate::firewall::changes::{Changes, Verb, map_difference};
use crate::firewall::cleanup::Cleanup;

/// The elements of the changed services and ports, before and after a change. Both sides also have all elements that
/// belong to no service or port.
#[derive(Debug)]
pub(in crate::firewall) struct Update {
    pub(super) before: Elements,
    pub(super) after: Elements,
}

impl Update {
    /// `loaded` must be the elements of `earlier`.
    pub(in crate::firewall) fn new(
        loaded: &Elements,
        earlier: &VirtualServices,
        next: &VirtualServices,
        own: &Block,
    ) -> Self {
        let mut before = without_services(earlier);
        let mut after = without_services(next);

        let [earlier_services, next_services] = without_common_ends(&earlier.services, &next.services).map(by_address);
        for (verb, _, service) in map_difference(&earlier_services, &next_services) {
            let side = if verb == Verb::Add { &mut after } else { &mut before };
            side.services.push(VirtualService::clone(service));
        }
        for (verb, number, port) in map_difference(&earlier.ports, &next.ports) {
            let side = if verb == Verb::Add { &mut after } else { &mut before };
            side.ports.insert(*number, port.clone());
        }

        let mut update = Self { before: Elements::new(&before, own), after: Elements::new(&after, own) };
        update.before.keep_buckets_of(loaded);
        update.after.keep_buckets_of(loaded);
        update
    }

    /// Returns all elements after the update, and the changes that turn `loaded` into them.
    pub(in crate::firewall) fn apply_to(&self, loaded: &Elements) -> (Elements, Changes) {
        let mut next = loaded.clone();
        next.remove(&self.before);
        next.insert(self.after.clone());

        let mut changes = loaded.shared_changes(&next);
        self.before.change_services(&self.after, &mut changes);
        self.before.change_ports(&self.after, &mut changes);
        (next, changes)
    }

    /// See [`Elements::cleanup_after`].
    pub(in crate::firewall) fn cleanup(&self, has_clients: impl FnMut(IpAddr) -> bool) -> Option<Cleanup> {
        self.after.cleanup_after(&self.before, has_clients)
    }

    /// Returns `true` if a UDP port is open that was not open before.
    pub(in crate::firewall) fn opens_udp_port(&self) -> bool {
        self.after.udp_ports().any(|member| member.0 == "open" && !self.before.ports.contains(member))
    }
}

impl Elements {
    /// Removes the elements of the services and ports in `part`.
    fn remove(&mut self, part: &Self) {
        for address in &part.virtual_addresses {
            self.virtual_addresses.remove(address);
        }
        for address in part.no_task.keys() {
            self.no_task.remove(address);
            self.tasks.remove(address);
        }
        for port in part.here.keys() {
            self.here.remove(port);
            self.ready_here.remove(port);
        }
        for member in &part.ports {
            self.ports.remove(member);
        }

        self.same.retain(|pair| !part.same.contains(pair));
        self.senders.retain(|sender| !part.senders.contains(sender));
        self.allowed.retain(|port, _| !part.allowed.contains_key(port));
        self.bound.retain(|port, _| !part.bound.contains_key(port));
    }

    /// Adds the elements of the services and ports in `part`, and replaces the elements that belong to none.
    fn insert(&mut self, part: Self) {
        self.virtual_addresses.extend(part.virtual_addresses);
        self.tasks.extend(part.tasks);
        self.no_task.extend(part.no_task);
        self.same.extend(part.same);
        self.here.extend(part.here);
        self.ready_here.extend(part.ready_here);
        self.ports.extend(part.ports);
        self.senders.extend(part.senders);
        self.allowed.extend(part.allowed);
        self.bound.extend(part.bound);

        self.down = part.down;
        self.nodes = part.nodes;
        self.taken = part.taken;
    }
}

fn without_services(all: &VirtualServices) -> VirtualServices {
    VirtualServices {
        services: Vec::new(),
        ports: BTreeMap::new(),
        nodes: all.nodes.clone(),
        down: all.down.clone(),
        uses_spare_dns_port: all.uses_spare_dns_port,
    }
}

/// Services keep their order, so this usually leaves only the service that has changed.
fn without_common_ends<'a>(one: &'a [VirtualService], other: &'a [VirtualService]) -> [&'a [VirtualService]; 2] {
    let start = one.iter().zip(other).take_while(|(one, other)| one == other).count();
    let one = &one[start..];
    let other = &other[start..];

    let end = one.iter().rev().zip(other.iter().rev()).take_while(|(one, other)| one == other).count();
    [&one[..one.len() - end], &other[..other.len() - end]]
}

fn by_address(services: &[VirtualService]) -> BTreeMap<Addresses, &VirtualService> {
    services.iter().map(|service| (service.address, service)).collect()
}
