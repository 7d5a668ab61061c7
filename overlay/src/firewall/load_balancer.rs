//! Generates the nftables rules that balance virtual addresses and published ports across tasks.
//!
//! There is one table per IP version. When a service changes, only the map elements of that service are rewritten.
//! See `docs/internals/design/0048-published-ports.md`.

mod buckets;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::IpAddr;

use shoal_cluster::address::{Addresses, BLOCK_PREFIX_V4, BLOCK_PREFIX_V6, Block, Pool};
use shoal_cluster::id::NodeId;
use shoal_cluster::plan::virtual_addresses;

use self::buckets::{Buckets, Selector};
use crate::firewall::rules::{TASK_GROUP, TUN_GROUP};
use crate::ingress::PublishedPort;
use crate::link::veth::RESOLVER;

/// The packet and connection mark for external clients that arrived through the tunnel. It is a high bit because
/// other software rarely uses those.
pub(crate) const CLIENT_MARK: u32 = 0x0100_0000;
/// The mark for replies that this node relays to its clients on behalf of another node.
pub(crate) const REPLY_MARK: u32 = 0x0200_0000;
/// The DNS port that a node falls back to if port 53 is in use. Queries from its tasks are redirected there.
pub const SPARE_DNS_PORT: u16 = 7954;
/// The table template. Placeholders are replaced in its comments too, and the result is passed to `nft`.
const TABLE: &str = include_str!("load_balancer.nft");
/// Deletes both tables, and succeeds even if they do not exist.
pub(crate) const REMOVE: &str =
    "add table ip shoal\ndelete table ip shoal\nadd table ip6 shoal\ndelete table ip6 shoal\n";
/// The two bucket maps, each with the rest of the lookup expression that follows the bucket number.
const TASKS: (&str, &str) = ("tasks", "FAMILY daddr map @tasks");
const HERE: (&str, &str) = ("here", "meta l4proto . th dport map @here : meta l4proto . th dport map @targets");

/// The addresses and ports through which services are reached.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VirtualServices {
    /// The services that have tasks ready for traffic.
    pub services: Vec<VirtualService>,
    /// The published ports on which this node accepts external traffic.
    pub open: BTreeSet<PublishedPort>,
    /// The subset of `open` that also accepts IPv6. Many programs listen only on IPv4.
    pub open_v6: BTreeSet<PublishedPort>,
    /// The addresses at which nodes reach each other.
    pub nodes: BTreeSet<IpAddr>,
    /// Whether this node serves DNS on [`SPARE_DNS_PORT`] because a process on the host uses port 53.
    pub uses_spare_dns_port: bool,
}

/// The load balancing settings and backends of one service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VirtualService {
    pub virtual_address: Option<Addresses>,
    /// The target port for each published port.
    pub ports: BTreeMap<PublishedPort, u16>,
    /// Whether clients are sent to tasks on the ingress node, if it has any.
    pub prefers_local: bool,
    /// Whether all connections from one address go to one task.
    pub has_sessions: bool,
    /// The tasks that are ready for traffic, each with its node.
    pub tasks: Vec<(NodeId, Addresses)>,
}

/// The backends of each virtual address or port.
type Backends<Key> = BTreeMap<Key, Buckets>;

/// The elements of both tables.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Elements {
    /// The tasks behind each virtual address.
    backends: Backends<Addresses>,
    /// The local tasks behind each pair of published port and target port.
    here: Backends<(PublishedPort, u16)>,
    /// Published ports that have tasks on any node.
    published: BTreeSet<PublishedPort>,
    /// The published ports on which this node accepts external traffic, by address family.
    open: BTreeSet<(&'static str, PublishedPort)>,
    /// The tasks of this node.
    same: BTreeSet<Addresses>,
    nodes: BTreeSet<IpAddr>,
    /// Contains port 53 if DNS queries are redirected to the spare port.
    taken: BTreeSet<u16>,
}

impl Elements {
    pub(crate) fn new(virtual_services: &VirtualServices, own: &Block) -> Self {
        let VirtualServices { services, open, open_v6, nodes, uses_spare_dns_port } = virtual_services;
        let taken = uses_spare_dns_port.then_some(53).into_iter().collect();
        let mut elements = Self { nodes: nodes.clone(), taken, ..Self::default() };

        for service in services.iter().filter(|service| !service.tasks.is_empty()) {
            let tasks: Vec<Addresses> = service.tasks.iter().map(|(_, task)| *task).collect();
            let here: Vec<Addresses> = tasks.iter().filter(|task| own.contains(task.v6.into())).copied().collect();
            elements.published.extend(service.ports.keys());
            elements.same.extend(&here);

            if !here.is_empty() {
                for (port, target) in &service.ports {
                    let buckets = Buckets::new(HERE, here.clone(), service.has_sessions, port.1.into());
                    elements.here.insert((*port, *target), buckets);
                }
            }

            if let Some(address) = service.virtual_address {
                let buckets = Buckets::new(TASKS, tasks, service.has_sessions, address.v6.to_bits() as u64);
                elements.backends.insert(address, buckets);
            }
        }

        for (family, open) in [("ip", open), ("ip6", open_v6)] {
            elements.open.extend(open.intersection(&elements.published).map(|port| (family, *port)));
        }
        elements
    }

    pub(crate) fn virtual_addresses(&self) -> BTreeSet<Addresses> {
        self.backends.keys().copied().collect()
    }

    /// Returns the tasks that are backends in `self` but no longer in `next`.
    pub(crate) fn gone(&self, next: &Self) -> BTreeSet<Addresses> {
        let mut gone = missing(&self.backends, &next.backends);
        gone.append(&mut missing(&self.here, &next.here));
        gone
    }

    /// Returns the script that recreates both tables from scratch. `tun` is the name of the tunnel interface.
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

    /// Returns the script that changes the tables from `self` to `next`. It is empty if nothing differs.
    pub(crate) fn change(&self, next: &Self) -> String {
        let mut changes = Changes::default();
        changes.diff_maps(&self.backends, &next.backends, |changes, address, tasks, verb| {
            for address in address.iter() {
                changes.add(
                    verb,
                    family(address),
                    "draw_tasks",
                    &address.to_string(),
                    &format!("goto {}", tasks.selector),
                );
            }
            for (turn, task) in tasks.iter() {
                if let (Some(address), Some(task)) = (address.v4, task.v4) {
                    changes.add(verb, "ip", "tasks", &format!("{turn} . {address}"), &task.to_string());
                }
                changes.add(verb, "ip6", "tasks", &format!("{turn} . {}", address.v6), &task.v6.to_string());
            }
        });

        changes.diff_maps(&self.here, &next.here, |changes, ((protocol, port), target), tasks, verb| {
            for family in ["ip", "ip6"] {
                changes.add(verb, family, "targets", &format!("{protocol} . {port}"), &target.to_string());
                changes.add(
                    verb,
                    family,
                    "draw_here",
                    &format!("{protocol} . {port}"),
                    &format!("goto {}", tasks.selector),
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

        changes.diff_sets(&self.published, &next.published, |changes, (protocol, port), verb| {
            for family in ["ip", "ip6"] {
                changes.add(verb, family, "published", &format!("{protocol} . {port}"), "");
            }
        });
        changes.diff_sets(&self.open, &next.open, |changes, (family, (protocol, port)), verb| {
            changes.add(verb, family, "open", &format!("{protocol} . {port}"), "");
        });
        changes.diff_sets(&self.same, &next.same, |changes, task, verb| {
            for address in task.iter() {
                changes.add(verb, family(address), "same", &format!("{address} . {address}"), "");
            }
        });
        changes.diff_sets(&self.nodes, &next.nodes, |changes, address, verb| {
            changes.add(verb, family(*address), "nodes", &address.to_string(), "");
        });
        changes.diff_sets(&self.taken, &next.taken, |changes, port, verb| {
            changes.add(verb, "ip", "taken", &port.to_string(), "");
        });

        let current = self.selectors();
        let wanted = next.selectors();
        let new = wanted.difference(&current).map(Selector::add);
        let old = current.difference(&wanted).map(Selector::delete);
        new.chain([changes.text()]).chain(old).collect()
    }

    fn selectors(&self) -> BTreeSet<Selector> {
        self.backends.values().chain(self.here.values()).map(|buckets| buckets.selector).collect()
    }
}

/// Returns the tasks that were removed from any key.
fn missing<Key: Ord>(current: &Backends<Key>, next: &Backends<Key>) -> BTreeSet<Addresses> {
    let changed = current.iter().filter(|(key, tasks)| next.get(key) != Some(tasks));
    let left = changed.flat_map(|(key, tasks)| {
        let stay: BTreeSet<_> = next.get(key).into_iter().flat_map(|buckets| &buckets.tasks).collect();
        tasks.tasks.iter().filter(move |task| !stay.contains(task))
    });
    left.copied().collect()
}

fn family(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "ip" } else { "ip6" }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Verb {
    // Deletions sort first, so that an element can be replaced.
    Delete,
    Add,
}

/// Pending element changes, grouped by verb, address family and set.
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

    fn diff_maps<Key: Ord>(
        &mut self,
        current: &Backends<Key>,
        next: &Backends<Key>,
        write: impl Fn(&mut Self, &Key, &Buckets, Verb),
    ) {
        for (key, tasks) in current.iter().filter(|(key, tasks)| next.get(key) != Some(tasks)) {
            write(self, key, tasks, Verb::Delete);
        }
        for (key, tasks) in next.iter().filter(|(key, tasks)| current.get(key) != Some(tasks)) {
            write(self, key, tasks, Verb::Add);
        }
    }

    fn diff_sets<Key: Ord>(
        &mut self,
        current: &BTreeSet<Key>,
        next: &BTreeSet<Key>,
        write: impl Fn(&mut Self, &Key, Verb),
    ) {
        for key in current.difference(next) {
            write(self, key, Verb::Delete);
        }
        for key in next.difference(current) {
            write(self, key, Verb::Add);
        }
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
    fn balances_evenly_and_deletes_first() {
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
    fn all_placeholders_are_replaced() {
        let text = elements(&[2]).load(&Block { v4: task(0).v4, v6: task(0).v6 }, Pool::default(), "shoal0");
        for word in ["FAMILY", "BLOCK", "GATEWAY", "LINKS", "TUN", "MARK", "REPLY"] {
            assert!(!text.contains(word), "{word}");
        }
        assert!(text.contains("ip6 daddr != fd00::/80"), "{text}");
    }
}
