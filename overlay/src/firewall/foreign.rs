//! Detects other firewalls on the host that drop our traffic, and suggests commands to allow it.
//!
//! An accept in our table is not final, because a packet still passes through the chains of all other tables. Our
//! table therefore counts new connections before and after those chains. If many are lost, or no client reaches a
//! published port, a warning names the chains that drop by default. The input is `nft --terse list ruleset`.

use std::collections::{BTreeMap, BTreeSet};

use shoal_cluster::address::{Block, Pool, Protocol};

use super::admission;
use super::load_balancer::SPARE_DNS_PORT;
use super::local::BRIDGE_GROUP;
use super::managed::{Access, FirewallError, Grant, Interfaces, Managed};
use super::nft;
use crate::link::netlink::{POOL_PREFIX_V6, pool_v6};

/// The maximum number of published ports to warn about.
const NAMED_MAX: usize = 8;

/// A kind of traffic that another firewall can drop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Traffic {
    Tasks,
    TaskDns,
    Containers,
    ContainerDns,
}

impl Traffic {
    pub(super) const ALL: [Self; 4] = [Self::Tasks, Self::TaskDns, Self::Containers, Self::ContainerDns];

    pub(super) fn hook(self) -> &'static str {
        match self {
            Self::Tasks | Self::Containers => "forward",
            Self::TaskDns | Self::ContainerDns => "input",
        }
    }

    /// Returns the names of the counters for the packets that arrived and for the packets that passed all chains.
    pub(super) fn counters(self) -> [&'static str; 2] {
        match self {
            Self::Tasks => ["forward_before", "forward_after"],
            Self::TaskDns => ["names_before", "names_after"],
            Self::Containers => ["containers_before", "containers_after"],
            Self::ContainerDns => ["container_names_before", "container_names_after"],
        }
    }

    pub(super) fn counts(self, counters: &BTreeMap<String, u64>) -> [u64; 2] {
        self.counters().map(|name| counters.get(name).copied().unwrap_or_default())
    }

    fn description(self) -> &'static str {
        match self {
            Self::Tasks => "packets of tasks",
            Self::TaskDns => "DNS queries from tasks",
            Self::Containers => "packets of standalone containers",
            Self::ContainerDns => "DNS queries from standalone containers",
        }
    }
}

/// A base chain that drops packets by default, through its policy or its last rule.
#[derive(Debug)]
struct StrictChain {
    /// The family and the name of the table.
    table: String,
    name: String,
    hook: String,
    /// The chain's own rules that admit selected clients.
    grants: Vec<Grant>,
}

impl StrictChain {
    /// Returns the program that manages the chain, unless that is `nft`.
    fn iptables(&self) -> Option<&'static str> {
        match self.table.as_str() {
            "ip filter" => Some("iptables"),
            "ip6 filter" => Some("ip6tables"),
            _ => None,
        }
    }

    /// Returns the command that opens a port to all clients, or with `is_limited` to one network.
    fn open_port_command(&self, protocol: &str, port: u16, is_limited: bool) -> String {
        let Self { table, name, .. } = self;
        let source = match self.iptables() {
            _ if !is_limited => "",
            Some(_) => "-s NETWORK ",
            None if table.starts_with("ip6 ") => "ip6 saddr NETWORK ",
            None => "ip saddr NETWORK ",
        };
        match self.iptables() {
            Some(program) => format!("{program} -I {name} {source}-p {protocol} --dport {port} -j ACCEPT"),
            None => format!("nft insert rule {table} {name} {source}{protocol} dport {port} accept"),
        }
    }

    fn access(&self, port: u16) -> Access {
        if self.grants.iter().any(|grant| grant.names(port)) {
            return Access::Decided;
        }
        let grants = self.grants.iter().filter(|grant| grant.applies_to(port));
        Access::limited(grants.map(|grant| grant.clients.as_str())).unwrap_or(Access::Closed)
    }

    fn description(&self) -> String {
        format!("chain {} of table {}", self.name, self.table)
    }
}

/// A summary of the host's other firewalls.
#[derive(Debug, Default)]
pub(super) struct Listing {
    pub(super) managed: Vec<Managed>,
    strict: Vec<StrictChain>,
    /// The tables in which Docker Engine has a chain for the user's rules.
    docker_tables: BTreeSet<String>,
    /// The IPv4 and IPv6 networks of tasks.
    pools: [String; 2],
    interfaces: Interfaces,
}

impl Listing {
    /// Lists the rules in the caller's network namespace. This call blocks.
    pub(super) fn of_host(pool: Pool, own: &Block) -> Result<Self, FirewallError> {
        Self::with_pools([pool.to_string(), format!("{}/{POOL_PREFIX_V6}", pool_v6(own))])
    }

    fn with_pools(pools: [String; 2]) -> Result<Self, FirewallError> {
        let text = nft::ruleset()?;
        Ok(Self {
            managed: Managed::find(Some(&text))?,
            interfaces: Interfaces::read(&[])?,
            ..Self::read(&text, pools)
        })
    }

    fn read(text: &str, pools: [String; 2]) -> Self {
        let mut listing = Self { pools, ..Self::default() };
        let mut table = "";
        let mut chain = "";
        // The base chain that is being read, and whether it drops by default.
        let mut base: Option<(StrictChain, bool)> = None;

        for line in text.lines() {
            let words: Vec<&str> = line.split_whitespace().collect();
            match words[..] {
                ["table", ..] => table = line.trim_start_matches("table ").trim_end_matches(" {"),
                ["chain", "DOCKER-USER", "{"] => listing.docker_tables.extend([table.to_owned()]),
                ["chain", name, "{"] => chain = name,
                ["type", "filter", "hook", hook, .., "policy", policy] if !is_known(table) => {
                    let read =
                        StrictChain { table: table.into(), name: chain.into(), hook: hook.into(), grants: Vec::new() };
                    base = Some((read, policy == "drop;"));
                }
                ["}"] => listing.strict.extend(base.take().and_then(|(read, drops)| drops.then_some(read))),
                _ => {
                    if let Some((read, drops)) = &mut base {
                        read.grants.extend(Grant::parse(&words));
                        *drops |= drops_everything(&words);
                    }
                }
            }
        }
        listing
    }

    /// Returns a warning for each blocked published port. `knocked` is the listing of our `knocked` sets.
    pub(super) fn closed_ports(&self, knocked: &str) -> Vec<String> {
        let ports = listed_ports(knocked);
        ports.into_iter().flat_map(|(port, protocol)| self.closed_port(protocol, port)).take(NAMED_MAX).collect()
    }

    /// Names each firewall that may have blocked the clients, because the counters do not show which one did. A
    /// firewall with a rule for the port is left out, because the blocked clients may be unwanted.
    fn closed_port(&self, protocol: &str, number: u16) -> Vec<String> {
        let closes = |cause: &str| {
            format!("another firewall of this host closes the published port {number}/{protocol} ({cause})")
        };
        let for_everyone =
            |cause: &str, command: String| format!("{}: to open it to everyone, type `{command}`", closes(cause));
        let for_some = |cause: &str, command: String| {
            format!(
                "{}: all recent clients were blocked. Name the clients that may use the port, even if another rule \
                 admits them already, with `{command}`",
                closes(cause)
            )
        };

        let port = (if protocol == "tcp" { Protocol::Tcp } else { Protocol::Udp }, number);
        let mut warnings = Vec::new();
        for firewall in &self.managed {
            let name = firewall.name();
            warnings.extend(match firewall.access(port, &self.interfaces) {
                Access::Decided => None,
                Access::Closed => Some(for_everyone(name, firewall.open_port_command(port, &self.interfaces))),
                Access::Limited(_) | Access::Unclear(_) => Some(for_some(name, firewall.admit_command(port))),
            });
        }

        let has_ufw = self.managed.iter().any(|firewall| matches!(firewall, Managed::Ufw(_)));
        let inputs = self.strict.iter().filter(|chain| chain.hook == "input");
        let custom = inputs.filter(|chain| !has_ufw || chain.iptables().is_none());
        // Each IP version may have its own chain, so the most deliberate rule of any chain counts.
        if let Some(chain) = custom.min_by_key(|chain| chain.access(number)) {
            let cause = chain.description();
            warnings.extend(match chain.access(number) {
                Access::Decided => None,
                Access::Closed => Some(for_everyone(&cause, chain.open_port_command(protocol, number, false))),
                Access::Limited(_) | Access::Unclear(_) => {
                    Some(for_some(&cause, chain.open_port_command(protocol, number, true)))
                }
            });
        }
        warnings
    }

    /// Returns warnings about the dropped traffic, each with a command that fixes the problem.
    pub(super) fn warnings(&self, blocked: &BTreeSet<Traffic>) -> Vec<String> {
        let incomplete = self.managed.iter().find(|firewall| firewall.can_allow_interfaces(&self.interfaces));

        let mut warnings = Vec::new();
        for traffic in blocked {
            let drops = format!("another firewall of this host drops {}", traffic.description());
            let strict: Vec<_> = self.strict.iter().filter(|chain| chain.hook == traffic.hook()).collect();

            if let Some(firewall) = incomplete {
                warnings.push(format!("{drops} ({}): type `shoal doctor --fix-firewall`", firewall.name()));
            } else if strict.is_empty() {
                warnings.push(format!("{drops}: `nft list ruleset` and `iptables-save` show which"));
            } else {
                for chain in strict {
                    warnings.push(format!("{drops} ({}): type `{}`", chain.description(), self.allow(*traffic, chain)));
                }
            }
        }
        warnings
    }

    /// Returns the commands that allow traffic through a chain of another table.
    fn allow(&self, traffic: Traffic, chain: &StrictChain) -> String {
        let StrictChain { table, name, .. } = chain;
        let is_dns = matches!(traffic, Traffic::TaskDns | Traffic::ContainerDns);
        let name = if !is_dns && self.docker_tables.contains(table) { "DOCKER-USER" } else { name };
        let port = if traffic == Traffic::TaskDns { 53 } else { SPARE_DNS_PORT };

        let mut rules = Vec::new();
        for [from, to] in self.selectors(traffic, chain) {
            rules.extend(match (is_dns, chain.iptables()) {
                (false, _) => vec![from, to],
                (true, Some(_)) => {
                    vec![format!("{from} -p udp --dport {port}"), format!("{from} -p tcp --dport {port}")]
                }
                (true, None) => vec![format!("{from} th dport {port}")],
            });
        }

        let commands = rules.iter().map(|rule| match chain.iptables() {
            Some(program) => format!("{program} -I {name} {rule} -j ACCEPT"),
            None => format!("nft insert rule {table} {name} {rule} accept"),
        });
        commands.collect::<Vec<_>>().join(" && ")
    }

    /// Returns the matches for packets from and to tasks or containers, in the syntax of the chain's program.
    fn selectors(&self, traffic: Traffic, chain: &StrictChain) -> Vec<[String; 2]> {
        if matches!(traffic, Traffic::Containers | Traffic::ContainerDns) {
            let words = if chain.iptables().is_some() {
                ["-m devgroup --src-group", "-m devgroup --dst-group"]
            } else {
                ["iifgroup", "oifgroup"]
            };
            return vec![words.map(|word| format!("{word} {BRIDGE_GROUP}"))];
        }

        let mut selectors = Vec::new();
        let table_family = chain.table.split(' ').next().unwrap_or_default();
        for (family, pool) in ["ip", "ip6"].into_iter().zip(&self.pools) {
            if table_family == family && chain.iptables().is_some() {
                selectors.push([format!("-s {pool}"), format!("-d {pool}")]);
            } else if table_family == family || !matches!(table_family, "ip" | "ip6") {
                selectors.push([format!("{family} saddr {pool}"), format!("{family} daddr {pool}")]);
            }
        }
        selectors
    }
}

/// Returns `true` for our own tables and for firewalld's, including the table that drops packets during a reload.
/// None of them needs custom rules.
pub(super) fn is_known(table: &str) -> bool {
    table.split(' ').nth(1).is_some_and(|name| name.starts_with("firewalld") || name.starts_with("shoal"))
}

/// Returns `true` for a rule that drops or rejects packets, and has no condition.
fn drops_everything(words: &[&str]) -> bool {
    match words {
        ["counter", "packets", _, "bytes", _, rest @ ..] => drops_everything(rest),
        ["log", rest @ ..] => rest.iter().any(|word| matches!(*word, "drop" | "reject")),
        [verdict, ..] => matches!(*verdict, "drop" | "reject"),
        [] => false,
    }
}

/// Forgets on which published ports clients were blocked.
pub(super) fn forget_closed_ports() {
    // The sets do not exist outside a cluster, and their elements also expire.
    let _ = nft::load("flush set ip shoal knocked\nflush set ip6 shoal knocked\n");
    admission::forget_knocked();
}

/// Returns a warning for each port of a standalone container at which a firewall has blocked all recent clients. In a
/// cluster, the node reports these ports by itself. This call blocks.
pub fn closed_container_ports() -> Result<Vec<String>, FirewallError> {
    let knocked = admission::knocked();
    if knocked.is_empty() {
        return Ok(Vec::new());
    }
    Ok(Listing::with_pools(Default::default())?.closed_ports(&knocked))
}

/// Returns the number and the protocol of each port in the listing of a set.
pub(super) fn listed_ports(listing: &str) -> BTreeSet<(u16, &str)> {
    let words: Vec<&str> = listing.split([',', ' ', '\t', '\n']).filter(|word| !word.is_empty()).collect();
    let ports = words.windows(3).filter_map(|words| match *words {
        [protocol @ ("tcp" | "udp"), ".", port] => Some((port.parse().ok()?, protocol)),
        _ => None,
    });
    ports.collect()
}

/// Tracks whether traffic passes the other firewalls.
#[derive(Debug, Default)]
pub(super) struct DropDetector {
    counters: BTreeMap<String, u64>,
    pub(super) blocked: BTreeSet<Traffic>,
}

impl DropDetector {
    /// Compares the counters with their previous values. Returns `true` if traffic is being dropped.
    pub(super) fn update(&mut self, counters: &BTreeMap<String, u64>) -> bool {
        for traffic in Traffic::ALL {
            let [before, after] = traffic.counts(counters);
            let [last_before, last_after] = traffic.counts(&self.counters);
            let came = before.saturating_sub(last_before);
            let passed = after.saturating_sub(last_after);

            // Allow for packets that are between the two counters when the counters are read.
            if came > 0 && (passed == 0 || came > passed + passed / 8 + 2) {
                self.blocked.insert(traffic);
            } else if passed > 0 || before == 0 {
                self.blocked.remove(&traffic);
            }
        }

        self.counters.clone_from(counters);
        !self.blocked.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = "table inet shoal {
\tchain forward {
\t\ttype filter hook forward priority filter - 10; policy accept;
\t}
}
";
    const DOCKER: &str = "table ip filter {
\tchain DOCKER-USER {
\t}
\tchain FORWARD {
\t\ttype filter hook forward priority filter; policy drop;
\t}
\tchain INPUT {
\t\ttype filter hook input priority filter; policy accept;
\t}
}
";

    impl DropDetector {
        /// Returns the warnings for the counts before and after a hook, and the tables of other firewalls.
        fn check(&mut self, traffic: Traffic, counts: [u64; 2], others: &str) -> Vec<String> {
            let pools = ["10.64.0.0/10".to_owned(), "fd12:3456::/32".to_owned()];
            let is_blocked = self.update(&traffic.counters().map(str::to_owned).into_iter().zip(counts).collect());
            let warnings = Listing::read(&(TABLE.to_owned() + others), pools).warnings(&self.blocked);
            assert_eq!(is_blocked, !warnings.is_empty());
            warnings
        }
    }

    #[test]
    fn warns_while_many_packets_are_dropped() {
        let mut drop_detector = DropDetector::default();
        assert_eq!(drop_detector.check(Traffic::Tasks, [0, 0], DOCKER), [""; 0], "no traffic yet");
        let warnings = drop_detector.check(Traffic::Tasks, [2, 0], DOCKER);
        assert_eq!(
            warnings,
            ["another firewall of this host drops packets of tasks (chain FORWARD of table ip filter): type \
              `iptables -I DOCKER-USER -s 10.64.0.0/10 -j ACCEPT && iptables -I DOCKER-USER -d 10.64.0.0/10 -j ACCEPT`"]
        );
        assert_eq!(drop_detector.check(Traffic::Tasks, [2, 0], DOCKER), warnings, "no new traffic");
        assert_eq!(drop_detector.check(Traffic::Tasks, [4, 1], DOCKER), [""; 0]);
        assert_eq!(drop_detector.check(Traffic::Tasks, [1, 1], DOCKER), [""; 0], "the table was recreated");
        assert_eq!(drop_detector.check(Traffic::Tasks, [11, 6], DOCKER), warnings, "only one IP version passes");
    }

    #[test]
    fn each_firewall_has_its_own_command() {
        let chain = |table: &str, chain: &str, hook: &str, policy: &str| {
            format!(
                "table {table} {{\n\tchain {chain} {{\n\t\ttype filter hook {hook} priority 0; policy {policy};\n\t}}\n}}\n"
            )
        };
        for (others, command) in [
            (chain("inet mine", "strict", "forward", "drop"), "strict ip6 daddr fd12:3456::/32 accept`"),
            (chain("ip6 filter", "FORWARD", "forward", "drop"), "`ip6tables -I FORWARD -s fd12:3456::/32 -j ACCEPT &&"),
            (
                chain("inet mine", "strict", "forward", "drop"),
                "`nft insert rule inet mine strict ip saddr 10.64.0.0/10 accept &&",
            ),
            (String::new(), "`nft list ruleset` and `iptables-save` show which"),
        ] {
            let warnings = DropDetector::default().check(Traffic::Tasks, [1, 0], &others);
            assert!(warnings.len() == 1 && warnings[0].contains(command), "{warnings:?}");
        }
    }

    #[test]
    fn blocked_clients_never_lead_to_a_wider_rule() {
        let warnings = |table: &str, rule: &str| {
            let text = format!(
                "table {table} {{\nchain INPUT {{\ntype filter hook input priority 0; policy drop;\n\
                 iif \"lo\" accept\nip saddr 192.0.2.1 tcp dport 22 accept\n{rule}\n}}\n\
                 chain FORWARD {{\niifname \"docker0\" accept\n}}\n}}\n"
            );
            Listing::read(&text, Default::default()).closed_ports("elements = { tcp . 5432 expires 9m }").concat()
        };

        for (table, rule, command) in [
            ("inet mine", "", "everyone, type `nft insert rule inet mine INPUT tcp dport 5432 accept`"),
            ("inet mine", "iifname \"eth1\" accept", "INPUT ip saddr NETWORK tcp dport 5432 accept`"),
            ("ip filter", "ip saddr 192.0.2.0/24 counter accept", "INPUT -s NETWORK -p tcp --dport 5432 -j ACCEPT`"),
        ] {
            assert!(warnings(table, rule).ends_with(command), "{}", warnings(table, rule));
        }
        assert_eq!(warnings("inet mine", "ip saddr { 192.0.2.1, 192.0.2.7 } tcp dport { 80, 5432 } accept"), "");
    }

    /// Returns a table whose input chain accepts by default, and ends with this rule.
    fn ending_with(table: &str, rule: &str) -> String {
        format!("table {table} {{\nchain in {{\ntype filter hook input priority 0; policy accept;\n{rule}\n}}\n}}\n")
    }

    #[test]
    fn final_drop_closes_ports_like_a_policy() {
        for (table, rule, count) in [
            ("inet mine", "counter packets 3 bytes 180 drop", 1),
            ("inet mine", "log prefix \"denied \" reject with icmpx admin-prohibited", 1),
            ("inet mine", "ip saddr 203.0.113.9 drop", 0),
            ("inet firewalld", "reject with icmpx admin-prohibited", 0),
            ("inet firewalld_policy_drop", "drop", 0),
        ] {
            let warnings = Listing::read(&ending_with(table, rule), Default::default()).closed_ports("tcp . 5432");
            assert_eq!(warnings.len(), count, "{table}: {rule}: {warnings:?}");
        }
    }

    #[test]
    fn managed_firewall_does_not_hide_a_custom_chain() {
        let firewalld = "table inet firewalld {\n chain filter_INPUT_ZONES {\n\
                         ip saddr 192.0.2.0/24 goto filter_IN_trusted\n goto filter_IN_public\n }\n}\n";
        let mut listing = Listing::read(&ending_with("inet mine", "drop"), Default::default());
        listing.managed = Managed::find(Some(firewalld)).unwrap();

        let warnings = listing.closed_ports("tcp . 5432").concat();
        assert!(warnings.contains("(firewalld)") && warnings.contains("(chain in of table inet mine)"), "{warnings}");
    }

    #[test]
    fn dns_queries_are_counted_separately() {
        let input =
            "table ip filter {\n\tchain INPUT {\n\t\ttype filter hook input priority filter; policy drop;\n\t}\n}\n";
        assert_eq!(
            DropDetector::default().check(Traffic::TaskDns, [3, 0], input),
            ["another firewall of this host drops DNS queries from tasks (chain INPUT of table ip filter): type \
              `iptables -I INPUT -s 10.64.0.0/10 -p udp --dport 53 -j ACCEPT && \
              iptables -I INPUT -s 10.64.0.0/10 -p tcp --dport 53 -j ACCEPT`"]
        );
    }
}
