//! Services in front of their tasks: virtual addresses and published ports, as text for the program `nft`.
//!
//! Input: [`VirtualServices`]. Output: a table for each version of IP, and the elements of its maps; a change of one service
//! writes the elements of that service only. See `docs/design/0048-client-addresses.md`.

mod places;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::IpAddr;

use shoal_cluster::address::{Addresses, BLOCK_PREFIX_V4, BLOCK_PREFIX_V6, Block, Pool};
use shoal_cluster::id::NodeId;
use shoal_cluster::plan::virtual_addresses;

use self::places::{Draw, Places};
use crate::firewall::rules::{TASK_GROUP, TUN_GROUP};
use crate::ingress::PublishedPort;
use crate::link::veth::RESOLVER;

/// The bit in marks of packets and connections that says: a client outside, who came through the tunnel. The highest
/// bits are the ones that others use least.
pub(crate) const CLIENT_MARK: u32 = 0x0100_0000;
/// The same for packets that this node sends to its clients for another node.
pub(crate) const REPLY_MARK: u32 = 0x0200_0000;
/// Where a node answers names if it cannot have port 53; questions of its tasks are led there.
pub const SPARE_DNS_PORT: u16 = 7954;
/// The tables, with words for what differs.
const TABLE: &str = include_str!("load_balancer.nft");
/// Removes both, whether they are there or not.
pub(crate) const REMOVE: &str =
    "add table ip shoal\ndelete table ip shoal\nadd table ip6 shoal\ndelete table ip6 shoal\n";
/// The maps of places, each with how a rule goes on after the place.
const TASKS: (&str, &str) = ("tasks", "FAMILY daddr map @tasks");
const HERE: (&str, &str) = ("here", "meta l4proto . th dport map @here : meta l4proto . th dport map @targets");

/// By which addresses and ports services are reached.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VirtualServices {
    /// The services with tasks that answer.
    pub services: Vec<VirtualService>,
    /// The published ports at which this node takes packets from outside.
    pub open: BTreeSet<PublishedPort>,
    /// Those of them at which it takes packets of IPv6, too: many programs listen on IPv4 alone.
    pub open_v6: BTreeSet<PublishedPort>,
    /// The addresses at which nodes reach each other.
    pub nodes: BTreeSet<IpAddr>,
    /// Whether this node answers its tasks at [`SPARE_DNS_PORT`], since a process of the host has port 53.
    pub uses_spare_dns_port: bool,
}

/// How one service is reached.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VirtualService {
    /// The address that stands for all its tasks.
    pub virtual_address: Option<Addresses>,
    /// The tasks' own port behind each published one.
    pub ports: BTreeMap<PublishedPort, u16>,
    /// Whether clients get tasks of the node that they reached, if there are any.
    pub prefers_local: bool,
    /// Whether all connections from one address go to one task.
    pub has_sessions: bool,
    /// The tasks that answer, each with its node.
    pub tasks: Vec<(NodeId, Addresses)>,
}

/// Tasks that take turns.
type Behind<Key> = BTreeMap<Key, Places>;

/// The elements of both tables.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Elements {
    /// The tasks behind each virtual address.
    stand_in: Behind<Addresses>,
    /// The tasks of this node behind each published port, with their own port.
    here: Behind<(PublishedPort, u16)>,
    /// Published ports with tasks anywhere.
    published: BTreeSet<PublishedPort>,
    /// Those of them that this node takes from outside, by family.
    open: BTreeSet<(&'static str, PublishedPort)>,
    /// The tasks of this node.
    same: BTreeSet<Addresses>,
    nodes: BTreeSet<IpAddr>,
    /// Port 53, if questions are led from there to the spare port.
    taken: BTreeSet<u16>,
}

impl Elements {
    pub(crate) fn new(
        VirtualServices { services, open, open_v6, nodes, uses_spare_dns_port }: &VirtualServices,
        own: &Block,
    ) -> Self {
        let taken = uses_spare_dns_port.then_some(53).into_iter().collect();
        let mut elements = Self { nodes: nodes.clone(), taken, ..Self::default() };
        for virtual_service in services.iter().filter(|virtual_service| !virtual_service.tasks.is_empty()) {
            let tasks: Vec<Addresses> = virtual_service.tasks.iter().map(|(_, task)| *task).collect();
            let here: Vec<Addresses> = tasks.iter().filter(|task| own.contains(task.v6.into())).copied().collect();
            elements.published.extend(virtual_service.ports.keys());
            elements.same.extend(&here);
            if !here.is_empty() {
                let places = |port: u16| Places::new(HERE, here.clone(), virtual_service.has_sessions, port.into());
                elements
                    .here
                    .extend(virtual_service.ports.iter().map(|(port, target)| ((*port, *target), places(port.1))));
            }
            let places = |address: Addresses| {
                Places::new(TASKS, tasks, virtual_service.has_sessions, address.v6.to_bits() as u64)
            };
            elements.stand_in.extend(virtual_service.virtual_address.map(|address| (address, places(address))));
        }
        for (family, open) in [("ip", open), ("ip6", open_v6)] {
            elements.open.extend(open.intersection(&elements.published).map(|port| (family, *port)));
        }
        elements
    }

    /// Returns the virtual addresses.
    pub(crate) fn virtual_addresses(&self) -> BTreeSet<Addresses> {
        self.stand_in.keys().copied().collect()
    }

    /// Returns the tasks that answered by these elements, and by the next do not.
    pub(crate) fn gone(&self, next: &Self) -> BTreeSet<Addresses> {
        let mut gone = missing(&self.stand_in, &next.stand_in);
        gone.append(&mut missing(&self.here, &next.here));
        gone
    }

    /// Returns what makes both tables anew, whatever there is; `tun` is the interface of the tunnel.
    pub(crate) fn load(&self, own: &Block, pool: Pool, tun: &str) -> String {
        let block = own.v4.unwrap_or(pool.network());
        let v4 = [
            ("FAMILY", "ip".to_owned()),
            ("BLOCK", format!("{block}/{BLOCK_PREFIX_V4}")),
            ("GATEWAY", block.to_string()),
        ];
        let v6 = [
            ("FAMILY", "ip6".to_owned()),
            ("BLOCK", format!("{}/{BLOCK_PREFIX_V6}", own.v6)),
            ("GATEWAY", virtual_addresses::network_v6(own).0.to_string()),
        ];
        let names = own.node().v4.map(|node| {
            let rule =
                format!("add rule ip shoal translate iifgroup {TASK_GROUP} meta l4proto {{ tcp, udp }} ip daddr");
            format!(
                "{rule} {{ {RESOLVER}, {node} }} th dport @taken dnat to {node}:{SPARE_DNS_PORT}\n\
                 {rule} {RESOLVER} th dport 53 dnat to {node}\n"
            )
        });
        let same = [
            ("LINKS", format!("{{ {TASK_GROUP}, {TUN_GROUP} }}")),
            ("TUN", format!("{tun:?}")),
            ("REPLY", REPLY_MARK.to_string()),
            ("UNMARK", (!CLIENT_MARK).to_string()),
            ("MARK", CLIENT_MARK.to_string()),
        ];
        let table = |words: &[(&str, String)]| {
            words.iter().chain(&same).fold(TABLE.to_owned(), |text, (word, is)| text.replace(word, is))
        };
        REMOVE.to_owned() + &table(&v4) + &table(&v6) + &names.unwrap_or_default() + &Self::default().change(self)
    }

    /// Returns what turns tables with these elements into those with the next; nothing if they are the same.
    pub(crate) fn change(&self, next: &Self) -> String {
        let mut changes = Changes::default();
        changes.of_maps(&self.stand_in, &next.stand_in, |changes, address, tasks, verb| {
            for address in address.iter() {
                changes.add(verb, family(address), "draw_tasks", &address.to_string(), &format!("goto {}", tasks.draw));
            }
            for (turn, task) in tasks.iter() {
                if let (Some(address), Some(task)) = (address.v4, task.v4) {
                    changes.add(verb, "ip", "tasks", &format!("{turn} . {address}"), &task.to_string());
                }
                changes.add(verb, "ip6", "tasks", &format!("{turn} . {}", address.v6), &task.v6.to_string());
            }
        });
        changes.of_maps(&self.here, &next.here, |changes, ((protocol, port), target), tasks, verb| {
            for family in ["ip", "ip6"] {
                changes.add(verb, family, "targets", &format!("{protocol} . {port}"), &target.to_string());
                changes.add(
                    verb,
                    family,
                    "draw_here",
                    &format!("{protocol} . {port}"),
                    &format!("goto {}", tasks.draw),
                );
            }
            for (turn, task) in tasks.iter() {
                let key = format!("{turn} . {protocol} . {port}");
                if let Some(task) = task.v4 {
                    changes.add(verb, "ip", "here", &key, &task.to_string());
                }
                changes.add(verb, "ip6", "here", &key, &task.v6.to_string());
            }
        });
        changes.of_sets(&self.published, &next.published, |changes, (protocol, port), verb| {
            for family in ["ip", "ip6"] {
                changes.add(verb, family, "published", &format!("{protocol} . {port}"), "");
            }
        });
        changes.of_sets(&self.open, &next.open, |changes, (family, (protocol, port)), verb| {
            changes.add(verb, family, "open", &format!("{protocol} . {port}"), "");
        });
        changes.of_sets(&self.same, &next.same, |changes, task, verb| {
            for address in task.iter() {
                changes.add(verb, family(address), "same", &format!("{address} . {address}"), "");
            }
        });
        changes.of_sets(&self.nodes, &next.nodes, |changes, address, verb| {
            changes.add(verb, family(*address), "nodes", &address.to_string(), "");
        });
        changes.of_sets(&self.taken, &next.taken, |changes, port, verb| {
            changes.add(verb, "ip", "taken", &port.to_string(), "");
        });
        let (present, wanted) = (self.draws(), next.draws());
        let (new, old) = (wanted.difference(&present).map(Draw::add), present.difference(&wanted).map(Draw::delete));
        new.chain([changes.text()]).chain(old).collect()
    }

    fn draws(&self) -> BTreeSet<Draw> {
        self.stand_in.values().chain(self.here.values()).map(|places| places.draw).collect()
    }
}

/// Returns the tasks that were behind something, and are no more.
fn missing<Key: Ord>(present: &Behind<Key>, next: &Behind<Key>) -> BTreeSet<Addresses> {
    let changed = present.iter().filter(|(key, tasks)| next.get(key) != Some(tasks));
    let left = changed.flat_map(|(key, tasks)| {
        let stay: BTreeSet<_> = next.get(key).into_iter().flat_map(|places| &places.tasks).collect();
        tasks.tasks.iter().filter(move |task| !stay.contains(task))
    });
    left.copied().collect()
}

fn family(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "ip" } else { "ip6" }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Verb {
    // Those that go have to go before others take their place.
    Delete,
    Add,
}

/// Elements to write, by what is done to which set of which family.
#[derive(Debug, Default)]
struct Changes(BTreeMap<(Verb, &'static str, &'static str), String>);

impl Changes {
    fn add(&mut self, verb: Verb, family: &'static str, set: &'static str, key: &str, value: &str) {
        let text = self.0.entry((verb, family, set)).or_default();
        // Writing to a String cannot fail.
        let _ = match verb {
            Verb::Add if !value.is_empty() => write!(text, "{key} : {value}, "),
            Verb::Add | Verb::Delete => write!(text, "{key}, "),
        };
    }

    fn of_maps<Key: Ord>(
        &mut self,
        present: &Behind<Key>,
        next: &Behind<Key>,
        write: impl Fn(&mut Self, &Key, &Places, Verb),
    ) {
        for (key, tasks) in present.iter().filter(|(key, tasks)| next.get(key) != Some(tasks)) {
            write(self, key, tasks, Verb::Delete);
        }
        for (key, tasks) in next.iter().filter(|(key, tasks)| present.get(key) != Some(tasks)) {
            write(self, key, tasks, Verb::Add);
        }
    }

    fn of_sets<Key: Ord>(
        &mut self,
        present: &BTreeSet<Key>,
        next: &BTreeSet<Key>,
        write: impl Fn(&mut Self, &Key, Verb),
    ) {
        present.difference(next).for_each(|key| write(self, key, Verb::Delete));
        next.difference(present).for_each(|key| write(self, key, Verb::Add));
    }

    fn text(self) -> String {
        let line = |((verb, family, set), elements): ((Verb, &str, &str), String)| {
            let verb = if verb == Verb::Add { "add" } else { "delete" };
            format!("{verb} element {family} shoal {set} {{ {elements}}}\n")
        };
        self.0.into_iter().map(line).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task(host: u8) -> Addresses {
        Addresses { v4: Some([10, 64, 0, host].into()), v6: [0xfd00, 0, 0, 0, 0, 0, 0, host.into()].into() }
    }

    fn elements(tasks: &[u8]) -> Elements {
        let virtual_service = VirtualService {
            virtual_address: Some(task(200)),
            ports: [((6, 8080), 80)].into(),
            prefers_local: false,
            has_sessions: false,
            tasks: tasks.iter().map(|host| (NodeId([1; 32]), task(*host))).collect(),
        };
        let other = VirtualService {
            virtual_address: Some(task(201)),
            tasks: virtual_service.tasks.clone(),
            ..VirtualService::default()
        };
        let services = vec![virtual_service, other];
        let virtual_services =
            VirtualServices { services, open: [(6, 8080), (6, 9)].into(), ..VirtualServices::default() };
        Elements::new(&virtual_services, &Block { v4: task(0).v4, v6: task(0).v6 })
    }

    #[test]
    fn tasks_take_even_turns_and_a_change_writes_what_goes_first() {
        let text = Elements::default().change(&elements(&[2, 3]));
        let turns = |task: &str| text.matches(&format!("10.64.0.200 : {task}")).count();
        assert_eq!([turns("10.64.0.2,"), turns("10.64.0.3,")], [1, 1], "{text}");
        assert!(text.contains("add element ip shoal open { 6 . 8080, }"), "a port without tasks is not taken: {text}");
        assert_eq!(elements(&[2]).change(&elements(&[2])), "");
        let change = elements(&[2]).change(&elements(&[2, 3]));
        let deleted = change.rfind("delete element").expect("turns");
        assert!(deleted < change.find("add element").expect("turns"), "{change}");
        assert_eq!(elements(&[2, 3]).gone(&elements(&[2, 4])), [task(3)].into());
        let many: Vec<u8> = (2..199).collect();
        assert_eq!(elements(&[2]).change(&elements(&many)).matches("10.64.0.200 : 10.").count(), many.len());
    }

    #[test]
    fn both_tables_say_what_differs_in_their_own_words() {
        let text = elements(&[2]).load(&Block { v4: task(0).v4, v6: task(0).v6 }, Pool::default(), "shoal0");
        for word in ["FAMILY", "BLOCK", "GATEWAY", "LINKS", "TUN", "MARK", "REPLY"] {
            assert!(!text.contains(word), "{word}");
        }
        assert!(text.contains("ip6 daddr != fd00::/80"), "{text}");
    }
}
