//! Generates the nftables table for outbound access and network isolation from a [`Policy`].
//!
//! The base rules are fixed, and a policy change mostly updates set elements. The rules match our interfaces by group
//! instead of by name or address. See `docs/internals/design/0047-packet-rules.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::IpAddr;

use shoal_cluster::address::{Addresses, Block};
use shoal_cluster::hash::rank64;

use crate::firewall::load_balancer::VirtualServices;

/// The interface group of the host side of task links. The number is random, because groups have no registry.
pub(crate) const TASK_GROUP: u32 = 0x5ea1_9d3d;
/// The group of the node's TUN.
pub(crate) const TUN_GROUP: u32 = TASK_GROUP + 1;
/// The table template. The kernel applies a script atomically, so the table can be replaced without a gap.
const TABLE: &str = include_str!("rules.nft");
/// Deletes the table, and succeeds even if it does not exist.
pub(crate) const REMOVE: &str = "add table inet shoal\ndelete table inet shoal\n";

/// Creates the chain for tasks that may reach only some of the local tasks.
const CHAIN: &str = "\
add set inet shoal reach_NUMBER_4 { type ipv4_addr; }
add set inet shoal reach_NUMBER_6 { type ipv6_addr; }
add chain inet shoal reach_NUMBER
add rule inet shoal reach_NUMBER ip daddr @reach_NUMBER_4 return
add rule inet shoal reach_NUMBER ip6 daddr @reach_NUMBER_6 return
add rule inet shoal reach_NUMBER drop
";
/// Deletes that chain. No element may refer to it any more.
const NO_CHAIN: &str = "\
flush chain inet shoal reach_NUMBER
delete chain inet shoal reach_NUMBER
delete set inet shoal reach_NUMBER_4
delete set inet shoal reach_NUMBER_6
";

/// The traffic policy that a node's firewall rules enforce.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    /// The node's block of the overlay.
    pub own: Block,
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
pub(crate) struct Rules {
    sets: BTreeMap<&'static str, Elements>,
    /// For each `reach_` chain, the local tasks that it allows as destinations.
    reach: BTreeMap<u64, Elements>,
}

type Elements = BTreeMap<IpAddr, Verdict>;

/// The value of an address in a set or map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// The address is a plain set member.
    Member,
    /// Packets from the address are dropped.
    Drop,
    /// The `reach_` chain with this number decides.
    Ask(u64),
}

impl Rules {
    pub(crate) fn new(policy: &Policy) -> Self {
        let here = |is_in: fn(&ServicePolicy) -> bool| {
            members(policy.services.iter().filter(|service| is_in(service)).flat_map(|service| &service.here))
        };
        let mut rules = Self::isolation(&policy.services);
        rules.sets.insert("gateway", members([&policy.own.node()]));
        rules.sets.insert("metadata", here(|service| service.metadata));
        rules.sets.insert("internal", here(|service| service.internal));
        rules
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

        let mut reach = BTreeMap::new();
        let mut apart = Elements::new();
        for (networks, services) in &alike {
            let reached: BTreeSet<usize> = networks.iter().filter_map(|name| on.get(name)).flatten().copied().collect();
            let verdict = match reached.len() {
                all if all == here.len() => continue,
                0 => Verdict::Drop,
                _ => {
                    let chain = rank64("packet-rules", &networks.iter().map(String::as_bytes).collect::<Vec<_>>());
                    reach.insert(chain, tasks_here(&reached));
                    Verdict::Ask(chain)
                }
            };
            let tasks = services.iter().flat_map(|service| service.here.iter().chain(&service.elsewhere));
            apart.extend(tasks.flat_map(Addresses::iter).map(|address| (address, verdict)));
        }

        let parted = if apart.is_empty() { Elements::new() } else { tasks_here(&(0..here.len()).collect()) };
        Self { sets: [("parted", parted), ("apart", apart)].into(), reach }
    }

    /// Returns the script that recreates the table from scratch.
    pub(crate) fn load(&self) -> String {
        let links = format!("{{ {TASK_GROUP}, {TUN_GROUP} }}");
        let table = TABLE.replace("LINKS", &links).replace("TASKS", &TASK_GROUP.to_string());
        REMOVE.to_owned() + &table + &Self::default().change(self)
    }

    /// Returns the script that changes the table from `self` to `next`. It is empty if nothing differs.
    pub(crate) fn change(&self, next: &Self) -> String {
        let mut text = String::new();
        let none = Elements::new();

        for (chain, wanted) in &next.reach {
            if !self.reach.contains_key(chain) {
                text += &CHAIN.replace("NUMBER", &chain.to_string());
            }
            write_change(&mut text, &format!("reach_{chain}_"), self.reach.get(chain).unwrap_or(&none), wanted);
        }

        for (set, wanted) in &next.sets {
            write_change(&mut text, set, self.sets.get(set).unwrap_or(&none), wanted);
        }

        for chain in self.reach.keys().filter(|chain| !next.reach.contains_key(chain)) {
            text += &NO_CHAIN.replace("NUMBER", &chain.to_string());
        }
        text
    }
}

fn members<'a>(tasks: impl IntoIterator<Item = &'a Addresses>) -> Elements {
    tasks.into_iter().flat_map(Addresses::iter).map(|address| (address, Verdict::Member)).collect()
}

/// Appends the commands that change the IPv4 and IPv6 variants of `set` from `current` to `wanted`.
fn write_change(text: &mut String, set: &str, current: &Elements, wanted: &Elements) {
    let gone = current.iter().filter(|(address, verdict)| wanted.get(address) != Some(verdict));
    write_elements(text, "delete", set, gone.map(|(address, _)| (address, &Verdict::Member)));
    let new = wanted.iter().filter(|(address, verdict)| current.get(address) != Some(verdict));
    write_elements(text, "add", set, new);
}

fn write_elements<'a>(
    text: &mut String,
    verb: &str,
    set: &str,
    elements: impl Iterator<Item = (&'a IpAddr, &'a Verdict)>,
) {
    let (v4, v6): (Vec<_>, Vec<_>) = elements.partition(|(address, _)| address.is_ipv4());
    for (version, elements) in [(4, v4), (6, v6)].into_iter().filter(|(_, elements)| !elements.is_empty()) {
        let element = |(address, verdict): (&IpAddr, &Verdict)| match verdict {
            Verdict::Member => address.to_string(),
            Verdict::Drop => format!("{address} : drop"),
            Verdict::Ask(chain) => format!("{address} : goto reach_{chain}"),
        };
        let elements: Vec<String> = elements.into_iter().map(element).collect();
        // Writing to a String cannot fail.
        let _ = writeln!(text, "{verb} element inet shoal {set}{version} {{ {} }}", elements.join(", "));
    }
}

#[cfg(test)]
mod tests;
