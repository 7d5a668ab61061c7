//! Generates the nftables table for outbound access and network isolation from a [`Policy`].
//!
//! The base rules are fixed, and a policy change only updates set elements. The rules match our interfaces by group
//! instead of by name or address. See `docs/internals/network.md#packet-rules`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use shoal_cluster::TaskId;
use shoal_cluster::address::{Addresses, Block};
use shoal_cluster::hash::rank64;

use super::changes::{Changes, Family, Field, Value, map_difference, set_difference};
use super::load_balancer::VirtualServices;
use super::local::PUBLISHED_MARK;

/// The interface group of the host side of task links. The number is random, because groups have no registry.
pub(crate) const TASK_GROUP: u32 = 0x5ea1_9d3d;
/// The group of the node's TUN.
pub(crate) const TUN_GROUP: u32 = TASK_GROUP + 1;
/// The group of the interfaces that return new connections to the host. See [`crate::ingress::shortcut`].
pub(crate) const SHORTCUT_GROUP: u32 = TASK_GROUP + 2;
/// The table template. The kernel applies a script atomically, so the table can be replaced without a gap.
const TABLE: &str = include_str!("rules.nft");
/// Deletes the table, and succeeds even if it does not exist.
pub(crate) const REMOVE: &str = "add table inet shoal\ndelete table inet shoal\n";

/// The traffic policy that a node's firewall rules enforce.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    /// The node's block of the overlay.
    pub own: Block,
    /// The local tasks that the policy accounts for. A task may start once a policy that lists it is in force.
    pub tasks: BTreeSet<TaskId>,
    /// The services with tasks.
    pub services: Vec<ServicePolicy>,
    pub virtual_services: VirtualServices,
}

/// The traffic policy for the tasks of one service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServicePolicy {
    /// The networks that the service is attached to.
    pub networks: BTreeSet<String>,
    /// Whether all of these networks are internal, which disables outbound access.
    pub internal: bool,
    /// Whether the tasks may access the cloud metadata service.
    pub metadata: bool,
    /// The addresses of the tasks on this node.
    pub here: Vec<Addresses>,
    /// The addresses of the tasks on other nodes.
    pub elsewhere: Vec<Addresses>,
}

/// The variable contents of the table. In the kernel, each set exists once per IP version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Rules {
    gateway: BTreeSet<IpAddr>,
    metadata: BTreeSet<IpAddr>,
    internal: BTreeSet<IpAddr>,
    local: BTreeSet<IpAddr>,
    class: BTreeMap<IpAddr, u32>,
    reach: BTreeSet<(u32, IpAddr)>,
}

impl Rules {
    pub(super) fn new(policy: &Policy) -> Self {
        let here = |is_in: fn(&ServicePolicy) -> bool| {
            members(policy.services.iter().filter(|service| is_in(service)).flat_map(|service| &service.here))
        };
        Self {
            gateway: members([&policy.own.node()]),
            metadata: here(|service| service.metadata),
            internal: here(|service| service.internal),
            ..Self::isolation(&policy.services)
        }
    }

    /// Returns the rules that isolate tasks with no network in common. Tasks that may reach all local tasks are
    /// omitted, so a cluster without custom networks needs no elements.
    fn isolation(services: &[ServicePolicy]) -> Self {
        let mut alike: BTreeMap<&BTreeSet<String>, Vec<&ServicePolicy>> = BTreeMap::new();
        for service in services {
            alike.entry(&service.networks).or_default().push(service);
        }

        let here: Vec<_> = alike.iter().filter(|(_, all)| all.iter().any(|one| !one.here.is_empty())).collect();
        let mut on: BTreeMap<&String, Vec<usize>> = BTreeMap::new();
        for (number, (networks, _)) in here.iter().enumerate() {
            for network in networks.iter() {
                on.entry(network).or_default().push(number);
            }
        }
        let tasks_here = |numbers: &BTreeSet<usize>| {
            let services = numbers.iter().flat_map(|number| here[*number].1);
            members(services.flat_map(|service| &service.here))
        };

        let mut rules = Self::default();
        let mut classes = BTreeSet::new();
        for (networks, services) in &alike {
            let reached: BTreeSet<usize> = networks.iter().filter_map(|name| on.get(name)).flatten().copied().collect();
            if reached.len() == here.len() {
                continue;
            }

            let class = new_class(networks, &mut classes);
            let tasks = members(services.iter().flat_map(|service| service.here.iter().chain(&service.elsewhere)));
            rules.class.extend(tasks.into_iter().map(|task| (task, class)));
            rules.reach.extend(tasks_here(&reached).into_iter().map(|task| (class, task)));
        }

        if !rules.class.is_empty() {
            rules.local = tasks_here(&(0..here.len()).collect());
        }
        rules
    }

    /// Returns the script that creates the table, replacing any existing one.
    pub(super) fn script(&self) -> String {
        let table = TABLE.replace("LINKS", &link_groups()).replace("TASKS", &TASK_GROUP.to_string());
        let table = table.replace("PUBLISHED", &PUBLISHED_MARK.to_string()).replace("TUNNEL", &TUN_GROUP.to_string());
        REMOVE.to_owned() + &table + &Self::default().changes(self).script()
    }

    /// Returns the changes that turn the table from `self` into `next`.
    pub(super) fn changes(&self, next: &Self) -> Changes {
        let mut changes = Changes::default();
        let name = |[v4, v6]: [&'static str; 2], address: &IpAddr| if address.is_ipv4() { v4 } else { v6 };

        for (names, current, next) in [
            (["gateway4", "gateway6"], &self.gateway, &next.gateway),
            (["metadata4", "metadata6"], &self.metadata, &next.metadata),
            (["internal4", "internal6"], &self.internal, &next.internal),
            (["local4", "local6"], &self.local, &next.local),
        ] {
            for (verb, address) in set_difference(current, next) {
                changes.push(verb, Family::Inet, name(names, address), &[Field::Address(*address)], Value::None);
            }
        }

        for (verb, task, class) in map_difference(&self.class, &next.class) {
            let class = Value::Field(Field::Number(*class));
            changes.push(verb, Family::Inet, name(["class4", "class6"], task), &[Field::Address(*task)], class);
        }
        for (verb, (class, task)) in set_difference(&self.reach, &next.reach) {
            let key = [Field::Number(*class), Field::Address(*task)];
            changes.push(verb, Family::Inet, name(["reach4", "reach6"], task), &key, Value::None);
        }
        changes
    }
}

/// Returns the groups of all our interfaces, as an `nft` set.
pub(super) fn link_groups() -> String {
    format!("{{ {TASK_GROUP}, {TUN_GROUP}, {SHORTCUT_GROUP} }}")
}

/// Returns an unused class number. It depends on the networks, so that it rarely changes when other services do.
fn new_class(networks: &BTreeSet<String>, used: &mut BTreeSet<u32>) -> u32 {
    let mut class = rank64("packet-rules", &networks.iter().map(String::as_bytes).collect::<Vec<_>>()) as u32;
    while !used.insert(class) {
        class = class.wrapping_add(1);
    }
    class
}

fn members<'a>(tasks: impl IntoIterator<Item = &'a Addresses>) -> BTreeSet<IpAddr> {
    tasks.into_iter().flat_map(Addresses::iter).collect()
}

#[cfg(test)]
mod tests;
