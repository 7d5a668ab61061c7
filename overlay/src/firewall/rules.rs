//! Packet rules: what the node's own nftables table holds, as text for the program `nft`.
//!
//! Input: a [`Policy`]. Output: a table of fixed rules, and the elements of its sets; another policy changes elements
//! only. Links of ours are known by their group, so no rule has a name or an address in it. See
//! `docs/design/0047-packet-rules.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::IpAddr;

use shoal_cluster::address::{Addresses, Block};
use shoal_cluster::hash::rank64;

use crate::firewall::load_balancer::VirtualServices;

/// The group of the host's ends of tasks' links; the number is drawn at random, since groups have no owners.
pub(crate) const TASK_GROUP: u32 = 0x5ea1_9d3d;
/// The group of the node's TUN.
pub(crate) const TUN_GROUP: u32 = TASK_GROUP + 1;
/// Replaces the table as a whole: the kernel takes all of one input or nothing.
const TABLE: &str = include_str!("rules.nft");
/// Removes the table, whether there is one or not.
pub(crate) const REMOVE: &str = "add table inet shoal\ndelete table inet shoal\n";

/// Makes the chain for packets of tasks that reach some tasks here and others not.
const CHAIN: &str = "\
add set inet shoal reach_NUMBER_4 { type ipv4_addr; }
add set inet shoal reach_NUMBER_6 { type ipv6_addr; }
add chain inet shoal reach_NUMBER
add rule inet shoal reach_NUMBER ip daddr @reach_NUMBER_4 return
add rule inet shoal reach_NUMBER ip6 daddr @reach_NUMBER_6 return
add rule inet shoal reach_NUMBER drop
";
/// Removes it, once no element leads there.
const NO_CHAIN: &str = "\
flush chain inet shoal reach_NUMBER
delete chain inet shoal reach_NUMBER
delete set inet shoal reach_NUMBER_4
delete set inet shoal reach_NUMBER_6
";

/// What the tasks of a node may do, as packet rules have it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    /// The node's block of the overlay.
    pub own: Block,
    /// The services with tasks.
    pub services: Vec<ServicePolicy>,
    /// By which addresses and ports they are reached.
    pub virtual_services: VirtualServices,
}

/// What the tasks of one service may do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServicePolicy {
    /// The networks that they are on.
    pub networks: BTreeSet<String>,
    /// Whether none of these has a way out of the shoal.
    pub internal: bool,
    /// Whether they may ask for the metadata of the cloud that their host is in.
    pub metadata: bool,
    /// The addresses of those on this node.
    pub here: Vec<Addresses>,
    /// The addresses of those on other nodes.
    pub elsewhere: Vec<Addresses>,
}

/// What the table has beyond its fixed rules. Each set has a twin for the other version of IP.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Rules {
    sets: BTreeMap<&'static str, Elements>,
    /// The tasks here that others reach which do not reach all of them, by the number of the chain for their packets.
    reach: BTreeMap<u64, Elements>,
}

type Elements = BTreeMap<IpAddr, Verdict>;

/// What an address stands for in its set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// It is in the set.
    Member,
    /// Its packets are dropped.
    Drop,
    /// The chain of this number decides.
    Ask(u64),
}

impl Rules {
    pub(crate) fn new(policy: &Policy) -> Self {
        let here = |is_in: fn(&ServicePolicy) -> bool| {
            members(policy.services.iter().filter(|service| is_in(service)).flat_map(|service| &service.here))
        };
        let mut rules = Self::parting(&policy.services);
        rules.sets.insert("gateway", members([&policy.own.node()]));
        rules.sets.insert("metadata", here(|service| service.metadata));
        rules.sets.insert("internal", here(|service| service.internal));
        rules
    }

    /// Returns what parts tasks that share no network. Those that reach all tasks here are left out, so that a shoal
    /// without networks has nothing of it.
    fn parting(services: &[ServicePolicy]) -> Self {
        let mut alike: BTreeMap<&BTreeSet<String>, Vec<&ServicePolicy>> = BTreeMap::new();
        services.iter().for_each(|service| alike.entry(&service.networks).or_default().push(service));
        let here: Vec<_> = alike.iter().filter(|(_, all)| all.iter().any(|one| !one.here.is_empty())).collect();
        let mut on: BTreeMap<&String, Vec<usize>> = BTreeMap::new();
        for (number, (networks, _)) in here.iter().enumerate() {
            networks.iter().for_each(|network| on.entry(network).or_default().push(number));
        }
        let tasks_here = |numbers: &BTreeSet<usize>| {
            let services = numbers.iter().flat_map(|number| here[*number].1);
            members(services.flat_map(|service| &service.here))
        };
        let (mut reach, mut apart) = (BTreeMap::new(), Elements::new());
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

    /// Returns what makes the whole table, whatever there is.
    pub(crate) fn load(&self) -> String {
        let links = format!("{{ {TASK_GROUP}, {TUN_GROUP} }}");
        let table = TABLE.replace("LINKS", &links).replace("TASKS", &TASK_GROUP.to_string());
        REMOVE.to_owned() + &table + &Self::default().change(self)
    }

    /// Returns what turns a table with these elements into one with the next; nothing if they are the same.
    pub(crate) fn change(&self, next: &Self) -> String {
        let (mut text, none) = (String::new(), Elements::new());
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

/// Writes what makes the elements of a set and of its twin those that are wanted.
fn write_change(text: &mut String, set: &str, present: &Elements, wanted: &Elements) {
    let gone = present.iter().filter(|(address, verdict)| wanted.get(address) != Some(verdict));
    write_elements(text, "delete", set, gone.map(|(address, _)| (address, &Verdict::Member)));
    let new = wanted.iter().filter(|(address, verdict)| present.get(address) != Some(verdict));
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
