//! Generates the nftables elements that balance virtual addresses and published ports across tasks.
//!
//! There is one table per IP version. When a task starts or stops, only a few map elements are rewritten.
//! See `docs/internals/network.md#published-ports`.

mod buckets;
mod layout;
mod services;
#[cfg(test)]
pub(super) mod tests;
mod update;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use shoal_cluster::address::{Addresses, Block};

use self::buckets::{Buckets, Target};
pub(super) use self::layout::Layout;
use self::layout::{NETMASK_V4, NETMASK_V6};
pub use self::services::{Backend, ForwardedPort, Phase, PublishedPort, VirtualService, VirtualServices};
pub(super) use self::update::Update;
use super::changes::{Chain, Changes, Family, Field, RoundRobin, Value, Verb, map_difference, set_difference};
use super::cleanup::Cleanup;
use crate::packet::{TCP, UDP};

/// The packet and connection mark for external clients that arrived through the tunnel. It is a high bit because
/// other software rarely uses those.
pub(crate) const CLIENT_MARK: u32 = 0x0100_0000;
/// The mark for packets that the daemon sends through its raw sockets.
pub(crate) const REPLY_MARK: u32 = 0x0200_0000;
/// Marks the IPv6 packets from the shortcut while other firewalls check their source address.
pub(crate) const SHORTCUT_MARK: u32 = 0x0800_0000;
/// The DNS port that a node falls back to if port 53 is in use. Queries from its tasks are redirected there.
pub const SPARE_DNS_PORT: u16 = 7954;
/// Deletes both tables, and succeeds even if they do not exist.
pub(super) const REMOVE: &str =
    "add table ip shoal\ndelete table ip shoal\nadd table ip6 shoal\ndelete table ip6 shoal\n";

/// A published port in one of the two tables.
type Port = (Family, PublishedPort);

/// The elements of both tables. `load_balancer.nft` describes each set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Elements {
    virtual_addresses: BTreeSet<Addresses>,
    tasks: BTreeMap<IpAddr, Buckets>,
    no_task: BTreeMap<IpAddr, Value>,
    /// Each local task with its virtual address. Two services can list a task address while it is being reused.
    same: BTreeSet<(IpAddr, IpAddr)>,
    down: BTreeSet<IpAddr>,
    here: BTreeMap<Port, Buckets>,
    /// The ports in `here` whose tasks are ready.
    ready_here: BTreeSet<Port>,
    /// The members of the sets of ports, each with the name of its set.
    ports: BTreeSet<(&'static str, Port)>,
    senders: BTreeSet<SocketAddr>,
    nodes: BTreeSet<IpAddr>,
    taken: BTreeSet<u16>,
    /// The networks that may use each restricted port. The daemon checks them, so they are not in the tables.
    allowed: BTreeMap<PublishedPort, Vec<IpNet>>,
    /// The address of each port that is not open on all addresses.
    bound: BTreeMap<PublishedPort, IpAddr>,
}

impl Elements {
    pub(super) fn new(virtual_services: &VirtualServices, own: &Block) -> Self {
        let VirtualServices { services, ports, nodes, down, uses_spare_dns_port } = virtual_services;
        let mut elements = Self {
            down: down.values().flat_map(|block| block.host(0).iter().collect::<Vec<_>>()).collect(),
            nodes: nodes.clone(),
            taken: uses_spare_dns_port.then_some(53).into_iter().collect(),
            ..Self::default()
        };

        for service in services {
            elements.add_service(service, own);
        }
        for (number, port) in ports {
            elements.allowed.extend(port.allowed.clone().map(|networks| (*number, networks)));
            elements.bound.extend(port.address.map(|address| (*number, address)));
            for family in [Family::V4, Family::V6] {
                elements.add_port((family, *number), port, own);
                elements.add_local_tasks((family, *number), port, own);
            }
        }
        elements
    }

    fn add_service(&mut self, service: &VirtualService, own: &Block) {
        self.virtual_addresses.insert(service.address);

        for address in service.address.iter() {
            let accepting = service.tasks.iter().filter(|(_, families)| families.contains(address));
            let tasks: Vec<Target> = accepting.filter_map(|(task, _)| target(task, Family::of(address), 0)).collect();
            let local = tasks.iter().map(|task| task.address.ip()).filter(|task| own.contains(*task));
            self.same.extend(local.map(|task| (task, address)));

            // With tasks, a packet gets none only if the rules change while it passes them.
            let waits = !tasks.is_empty() || service.waits && service.tasks.is_empty();
            self.no_task.insert(address, if waits { Value::Drop } else { Value::Jump(Chain::Fixed("refuse")) });

            if let Some(buckets) = Buckets::new(tasks, service.has_sessions, service.address.v6.to_bits() as u64) {
                self.tasks.insert(address, buckets);
            }
        }
    }

    fn add_port(&mut self, key: Port, port: &ForwardedPort, own: &Block) {
        let (family, (protocol, _)) = key;
        let is_open = port.is_held && if family == Family::V4 { port.open.v4 } else { port.open.v6 };
        let candidates = port.candidates(own, family == Family::V4);
        let is_local = !candidates.is_empty() && candidates.iter().all(|task| own.contains(task.addresses.v6.into()));

        for (set, is_member) in [
            ("published", true),
            ("held", port.is_held),
            ("open", is_open),
            ("limited", port.address.is_some()),
            // The daemon checks the client's address against the allowed networks.
            ("direct", is_open && is_local && protocol == TCP && port.allowed.is_none()),
        ] {
            if is_member {
                self.ports.insert((set, key));
            }
        }
    }

    fn add_local_tasks(&mut self, key: Port, port: &ForwardedPort, own: &Block) {
        let (family, (protocol, number)) = key;
        if protocol == UDP {
            let staying = port.backends.iter().filter(|backend| backend.phase != Phase::Stopping);
            let senders = staying.filter_map(|backend| Some(target(&backend.addresses, family, number)?.address));
            self.senders.extend(senders.filter(|sender| own.contains(sender.ip())));
        }

        let tasks = |is_ready: bool| {
            let backends = port.backends.iter().filter(|backend| backend.is_ready() == is_ready);
            let listening = backends.filter(|backend| backend.listening().any(|at| Family::of(at) == family));
            let targets = listening.filter_map(|backend| target(&backend.addresses, family, backend.port));
            let local = targets.filter(|task| own.contains(task.address.ip()));
            Buckets::new(local.collect(), port.has_sessions, number.into())
        };

        let ready = tasks(true);
        if ready.is_some() {
            self.ready_here.insert(key);
        }
        if let Some(buckets) = ready.or_else(|| tasks(false)) {
            self.here.insert(key, buckets);
        }
    }

    pub(super) fn virtual_addresses(&self) -> &BTreeSet<Addresses> {
        &self.virtual_addresses
    }

    /// Returns the tasks behind an address, or `None` if it is not a virtual address.
    pub(super) fn tasks_behind(&self, address: IpAddr) -> Option<impl Iterator<Item = IpAddr>> {
        let tasks = self.tasks.get(&address).into_iter().flat_map(|buckets| buckets.tasks.iter());
        self.no_task.contains_key(&address).then(|| tasks.map(|task| task.address.ip()))
    }

    /// Returns `true` if `task` is a local task behind `port` and is ready for traffic.
    pub(super) fn is_ready_behind(&self, port: PublishedPort, task: SocketAddr) -> bool {
        let key = (Family::of(task.ip()), port);
        let ready = self.here.get(&key).filter(|_| self.ready_here.contains(&key));
        ready.is_some_and(|buckets| buckets.tasks.iter().any(|target| target.address == task))
    }

    /// Returns `true` if the rules forward a client with this address, instead of leaving it to the daemon's proxy.
    pub(super) fn is_open(&self, client: IpAddr, port: PublishedPort) -> bool {
        self.ports.contains(&("open", (Family::of(client), port))) && !self.nodes.contains(&client)
    }

    pub(super) fn allows(&self, client: IpAddr, port: PublishedPort) -> bool {
        self.allowed.get(&port).is_none_or(|networks| networks.iter().any(|network| network.contains(&client)))
    }

    /// Returns `true` unless a port is limited to another address of the host.
    pub(super) fn is_on(&self, address: IpAddr, port: PublishedPort) -> bool {
        self.bound.get(&port).is_none_or(|bound| *bound == address)
    }

    /// Returns `true` if a task's outbound datagrams may leave the host with this source port.
    pub(super) fn may_send_from(&self, task: IpAddr, port: u16) -> bool {
        let is_open = self.ports.contains(&("open", (Family::of(task), (UDP, port))));
        !is_open || self.senders.contains(&SocketAddr::new(task, port))
    }

    /// Returns `true` if an address belongs to the block of a node that is down.
    pub(super) fn is_down(&self, address: IpAddr) -> bool {
        self.down.contains(&match address {
            IpAddr::V4(address) => IpAddr::V4(address & NETMASK_V4),
            IpAddr::V6(address) => IpAddr::V6(address & NETMASK_V6),
        })
    }

    /// Returns the cleanup that the tracked connections need after the tables have changed from `earlier` to `self`.
    /// `has_clients` may return `false` for a virtual address that no tracked connection has as its destination.
    pub(super) fn cleanup_after(&self, earlier: &Self, mut has_clients: impl FnMut(IpAddr) -> bool) -> Option<Cleanup> {
        if !self.down.is_subset(&earlier.down) {
            return Some(Cleanup::Reset);
        }
        if !self.has_udp_ports_of(earlier) || !self.keeps_tcp_ports_of(earlier) {
            return Some(Cleanup::Now);
        }
        if earlier.no_task.keys().any(|address| !self.keeps_service_of(earlier, *address) && has_clients(*address)) {
            return Some(Cleanup::Now);
        }

        // A client may have sent to a virtual address before the address led anywhere.
        let new = self.no_task.keys().filter(|address| !earlier.no_task.contains_key(address));
        let with_first_task = self.tasks.keys().filter(|address| !earlier.tasks.contains_key(address));
        new.chain(with_first_task).any(|address| has_clients(*address)).then_some(Cleanup::Later)
    }

    /// Returns `true` if a virtual address still exists and has all tasks that it has in `earlier`.
    fn keeps_service_of(&self, earlier: &Self, address: IpAddr) -> bool {
        let Some(tasks) = self.tasks_behind(address) else { return false };
        let tasks: BTreeSet<IpAddr> = tasks.collect();
        earlier.tasks_behind(address).into_iter().flatten().all(|task| tasks.contains(&task))
    }

    /// Any change of a UDP port counts, because it also affects flows that were not translated.
    fn has_udp_ports_of(&self, earlier: &Self) -> bool {
        let is_udp = |(_, (protocol, _)): &Port| *protocol == UDP;
        let here = [self, earlier].map(|elements| elements.here.iter().filter(|(port, _)| is_udp(port)));
        let ready = [self, earlier].map(|elements| elements.ready_here.iter().filter(|port| is_udp(port)));
        let allowed = [self, earlier].map(|elements| elements.allowed.iter().filter(|(port, _)| port.0 == UDP));
        let bound = [self, earlier].map(|elements| elements.bound.iter().filter(|(port, _)| port.0 == UDP));

        let has_same_tasks = are_equal(here) && are_equal(ready);
        if !has_same_tasks {
            return false;
        }

        let has_same_access = are_equal(allowed) && are_equal(bound) && self.udp_ports().eq(earlier.udp_ports());
        // A removed node becomes an external client, whose flows `is_open` selects. A new node makes no flow obsolete.
        has_same_access && self.senders == earlier.senders && earlier.nodes.is_subset(&self.nodes)
    }

    fn udp_ports(&self) -> impl Iterator<Item = &(&'static str, Port)> {
        self.ports.iter().filter(|(_, (_, (protocol, _)))| *protocol == UDP)
    }

    /// Only the node of a task translates a TCP port, so a port that had no local task has no obsolete connections.
    fn keeps_tcp_ports_of(&self, earlier: &Self) -> bool {
        earlier.here.iter().filter(|((_, (protocol, _)), _)| *protocol == TCP).all(|(key, buckets)| {
            let (_, port) = *key;
            let is_same = self.here.get(key) == Some(buckets)
                && self.ready_here.contains(key) == earlier.ready_here.contains(key);
            let keeps_tasks = is_same || buckets.tasks.iter().all(|task| self.is_ready_behind(port, task.address));
            keeps_tasks
                && self.allowed.get(&port) == earlier.allowed.get(&port)
                && self.bound.get(&port) == earlier.bound.get(&port)
        })
    }

    /// Keeps the tasks in the buckets that they have in `loaded`, so that a change rewrites only a few elements.
    pub(super) fn keep_buckets_of(&mut self, loaded: &Self) {
        for (address, buckets) in &mut self.tasks {
            if let Some(previous) = loaded.tasks.get(address) {
                buckets.keep_order_of(previous);
            }
        }
        for (port, buckets) in &mut self.here {
            if let Some(previous) = loaded.here.get(port) {
                buckets.keep_order_of(previous);
            }
        }
    }

    /// Returns the script that creates both tables, replacing any existing ones.
    pub(super) fn script(&self, layout: &Layout) -> String {
        REMOVE.to_owned() + &layout.tables() + &Self::default().changes(self).script()
    }

    /// Returns the changes that turn the tables from `self` into `next`.
    pub(super) fn changes(&self, next: &Self) -> Changes {
        let mut changes = self.shared_changes(next);
        self.change_services(next, &mut changes);
        self.change_ports(next, &mut changes);
        changes
    }

    /// Returns the changes to the chains and elements that do not belong to a single service or port.
    fn shared_changes(&self, next: &Self) -> Changes {
        let current_chains = self.chains();
        let next_chains = next.chains();
        let mut changes = Changes {
            new_chains: next_chains.difference(&current_chains).copied().collect(),
            old_chains: current_chains.difference(&next_chains).copied().collect(),
            ..Changes::default()
        };

        let local_tasks = |elements: &Self| elements.same.iter().map(|(task, _)| *task).collect::<BTreeSet<_>>();
        for (verb, task) in set_difference(&local_tasks(self), &local_tasks(next)) {
            changes.push(verb, Family::of(*task), "same", &[Field::Address(*task); 2], Value::None);
        }

        for (set, current, next) in [("down", &self.down, &next.down), ("nodes", &self.nodes, &next.nodes)] {
            for (verb, address) in set_difference(current, next) {
                changes.push(verb, Family::of(*address), set, &[Field::Address(*address)], Value::None);
            }
        }
        for (verb, port) in set_difference(&self.taken, &next.taken) {
            changes.push(verb, Family::V4, "taken", &[Field::Port(*port)], Value::None);
        }
        changes
    }

    fn change_services(&self, next: &Self, changes: &mut Changes) {
        for (verb, address, buckets) in map_difference(&self.tasks, &next.tasks) {
            let family = Family::of(*address);
            let other = if verb == Verb::Add { &self.tasks } else { &next.tasks }.get(address);
            let address = Field::Address(*address);
            if other.is_none_or(|other| other.chain != buckets.chain) {
                changes.push(verb, family, "pick_task", &[address], Value::Jump(buckets.chain));
            }

            for (bucket, task) in buckets.differing_from(other) {
                let task = Value::Field(Field::Address(task.ip()));
                changes.push(verb, family, "tasks", &[Field::Number(bucket), address], task);
            }
        }

        for (verb, address, verdict) in map_difference(&self.no_task, &next.no_task) {
            changes.push(verb, Family::of(*address), "no_task", &[Field::Address(*address)], *verdict);
        }
    }

    fn change_ports(&self, next: &Self, changes: &mut Changes) {
        for (verb, key, buckets) in map_difference(&self.here, &next.here) {
            let other = if verb == Verb::Add { &self.here } else { &next.here }.get(key);
            let (family, (protocol, port)) = *key;
            let protocol = Field::Protocol(protocol);
            let port = Field::Port(port);
            if other.is_none_or(|other| other.chain != buckets.chain) {
                changes.push(verb, family, "pick_here", &[protocol, port], Value::Jump(buckets.chain));
            }

            for (bucket, task) in buckets.differing_from(other) {
                let key = [Field::Number(bucket), protocol, port];
                changes.push(verb, family, "here", &key, Value::Field(Field::Address(task.ip())));
                changes.push(verb, family, "targets", &key, Value::Field(Field::Port(task.port())));
            }
        }

        for (verb, sender) in set_difference(&self.senders, &next.senders) {
            let key = [Field::Address(sender.ip()), Field::Port(sender.port())];
            changes.push(verb, Family::of(sender.ip()), "senders", &key, Value::None);
        }
        for (verb, &(protocol, port), &address) in map_difference(&self.bound, &next.bound) {
            let key = [Field::Address(address), Field::Protocol(protocol), Field::Port(port)];
            changes.push(verb, Family::of(address), "bound", &key, Value::None);
        }
        for (verb, &(set, (family, (protocol, port)))) in set_difference(&self.ports, &next.ports) {
            changes.push(verb, family, set, &[Field::Protocol(protocol), Field::Port(port)], Value::None);
        }
    }

    fn chains(&self) -> BTreeSet<RoundRobin> {
        let mut chains = BTreeSet::new();
        for buckets in self.tasks.values().chain(self.here.values()) {
            if let Chain::RoundRobin(chain) = buckets.chain {
                chains.insert(chain);
            }
        }
        chains
    }
}

fn are_equal<Item: PartialEq>([one, other]: [impl Iterator<Item = Item>; 2]) -> bool {
    one.eq(other)
}

/// Returns a task as a target in one address family, if it has an address in that family.
fn target(task: &Addresses, family: Family, port: u16) -> Option<Target> {
    let address = task.iter().find(|address| Family::of(*address) == family)?;
    Some(Target { address: SocketAddr::new(address, port), identity: task.v6 })
}
