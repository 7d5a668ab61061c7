//! Reads ufw's rules from `iptables -S`, and writes its commands.

use std::collections::BTreeSet;

use shoal_cluster::address::Protocol;
use shoal_cluster::opening::Opening;

use super::access::Access;
use super::interfaces::{Interfaces, covers};
use super::ports::{self, Port, PortRange};
use super::{FirewallError, run};
use crate::firewall::load_balancer::SPARE_DNS_PORT;
use crate::link::sysctl;

/// Changes nothing. A dry run prints the saved rules of both IP versions in the syntax of iptables, with the ports of
/// application profiles filled in. The rule that it adds to that listing is ignored, like all rules for `lo`.
pub(super) const LIST_SAVED: &str = "ufw --dry-run allow in on lo to any port 9";

#[derive(Debug, PartialEq, Eq)]
pub(in crate::firewall) struct Ufw {
    /// The filter tables of IPv4 and IPv6.
    tables: [Table; 2],
    saved: Vec<Rule>,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Table {
    is_active: bool,
    /// The hooks at which packets are dropped by default.
    strict: BTreeSet<String>,
    rules: Vec<Rule>,
}

/// A rule that the operator has added.
#[derive(Debug, Default, PartialEq, Eq)]
struct Rule {
    hook: String,
    from_interface: Option<String>,
    to_interface: Option<String>,
    /// The destination ports. The list is empty if the rule applies to all ports.
    ports: Vec<PortRange>,
    /// The name is empty if the rule applies to all protocols.
    protocol: String,
    /// Whether the rule applies only to some addresses.
    has_addresses: bool,
    /// The addresses and interfaces, such as `on eth1 from 192.0.2.0/24`. It is empty if the rule applies to all.
    scope: String,
    accepts: bool,
}

/// The packets that one rule for our interfaces accepts. `None` stands for any interface or port.
#[derive(Clone, Copy, Debug, Default)]
struct Packets<'a> {
    hook: &'static str,
    from: Option<&'a str>,
    to: Option<&'a str>,
    port: Option<Port>,
}

/// The commands for the missing rules about our interfaces.
#[derive(Debug, Default)]
pub(super) struct InterfaceCommands {
    pub(super) safe: Vec<String>,
    /// These commands would widen or replace a rule of the operator.
    pub(super) withheld: Vec<String>,
}

impl Ufw {
    pub(super) fn of_host(ruleset: Option<&str>) -> Result<Option<Self>, FirewallError> {
        // `nft` does not list the rules of iptables-legacy.
        let is_listed = ruleset.map(|text| text.contains("chain ufw-user-input"));
        let has_legacy = std::fs::read("/proc/thread-self/net/ip_tables_names").is_ok_and(|names| !names.is_empty());
        if is_listed == Some(false) && !has_legacy {
            return Ok(None);
        }

        let v4 = match run("iptables -w 5 -S") {
            Ok(text) if Table::parse(&text).is_active => text,
            Err(error) if is_listed == Some(true) => return Err(error),
            // ufw cannot be active without a working iptables.
            _ => return Ok(None),
        };
        let v6 = if sysctl::has_ipv6() { run("ip6tables -w 5 -S")? } else { String::new() };
        Ok(Some(Self::parse(&v4, &v6)))
    }

    pub(super) fn parse(v4: &str, v6: &str) -> Self {
        Self { tables: [v4, v6].map(Table::parse), saved: Vec::new() }
    }

    pub(super) fn add_saved(&mut self, listing: &str) {
        self.saved = Table::parse(listing).rules;
    }

    /// Returns `true` for the setting `IPV6=no`.
    pub(super) fn drops_ipv6(&self) -> bool {
        !self.tables[1].is_active && self.tables[1].strict.contains("input")
    }

    pub(super) fn allow_interfaces(&self, interfaces: &Interfaces) -> InterfaceCommands {
        let mut commands = InterfaceCommands::default();
        for (packets, command) in interfaces.own().flat_map(|name| self.rules_for_interface(name)) {
            if !self.tables.iter().any(|table| table.is_active && table.lacks(packets)) {
                continue;
            }
            if self.rules(packets.hook).any(|rule| rule.restricts(packets, interfaces)) {
                commands.withheld.push(command);
            } else {
                commands.safe.push(command);
            }
        }
        commands
    }

    /// Returns the packets that one of our interfaces needs, each with the command that allows them.
    fn rules_for_interface<'a>(&self, name: &'a str) -> Vec<(Packets<'a>, String)> {
        let incoming = Packets { hook: "forward", from: Some(name), ..Packets::default() };
        let outgoing = Packets { hook: "forward", to: Some(name), ..Packets::default() };
        let mut rules = vec![
            (incoming, format!("ufw route allow in on {name}")),
            (outgoing, format!("ufw route allow out on {name}")),
        ];

        for port in [53, SPARE_DNS_PORT] {
            let queries = Packets { hook: "input", port: Some((Protocol::Udp, port)), ..incoming };
            rules.push((queries, format!("ufw allow in on {name} to any port {port}")));
        }
        if self.tables[0].strict.contains("output") {
            rules.push((Packets { hook: "output", ..outgoing }, format!("ufw allow out on {name}")));
        }
        rules
    }

    /// Returns what the rules of the hook `input` or `output` say about other hosts and this port.
    pub(super) fn access(&self, hook: &str, port: Port, interfaces: &Interfaces) -> Access {
        if !self.tables[0].strict.contains(hook) {
            return Access::Decided;
        }

        let mut clients = Vec::new();
        for rule in self.rules(hook) {
            let interface = rule.from_interface.as_ref().or(rule.to_interface.as_ref());
            if interface.is_some_and(|name| interfaces.is_own(name)) {
                continue;
            }

            let has_protocol = rule.protocol.is_empty() || rule.protocol == ports::name(port.0);
            let accepts_all = rule.admits_everyone() && rule.ports.is_empty() && has_protocol;
            if rule.names(port) || accepts_all {
                return Access::Decided;
            }

            // An operator who has limited 7946/tcp to a network does not expect 7946/udp to be opened for everyone.
            let has_number = rule.ports.is_empty() || rule.ports.iter().any(|range| range.has_number(port.1));
            if rule.accepts && has_number && !rule.scope.is_empty() {
                clients.push(rule.scope.as_str());
            }
        }
        Access::limited(clients).unwrap_or(Access::Closed)
    }

    /// Returns the loaded and saved rules of both IP versions, because a command without addresses changes both.
    fn rules(&self, hook: &str) -> impl Iterator<Item = &Rule> {
        self.tables.iter().flat_map(|table| &table.rules).chain(&self.saved).filter(move |rule| rule.hook == hook)
    }
}

/// Returns the commands that admit only the clients of an opening.
pub(super) fn open_restricted(opening: &Opening) -> Vec<String> {
    let protocol = ports::name(opening.protocol);
    let address = opening.address.map_or_else(|| "any".to_owned(), |address| address.to_string());
    let numbers = PortRange::from(opening).format_numbers(':');

    let command = |source: &str| format!("ufw allow proto {protocol} from {source} to {address} port {numbers}");
    match &opening.clients {
        Some(networks) => networks.iter().map(|network| command(network)).collect(),
        None => vec![command("any")],
    }
}

impl Packets<'_> {
    /// Returns `true` for the packets with which clients reach the ports of standalone containers.
    fn are_forwarded_to_containers(self) -> bool {
        self.hook == "forward" && self.to.is_some()
    }
}

impl Table {
    fn parse(text: &str) -> Self {
        let mut table = Self::default();
        for line in text.lines() {
            match line.split_whitespace().collect::<Vec<_>>().as_slice() {
                ["-P", chain, "DROP"] => table.strict.extend([chain.to_lowercase()]),
                ["-A", _, "-j", "ufw-user-input" | "ufw6-user-input"] => table.is_active = true,
                ["-A", chain, options @ ..] => table.rules.extend(Rule::in_chain(chain, options)),
                _ => {}
            }
        }
        table
    }

    /// Returns `true` if the packets are dropped by default, and no rule accepts all of them.
    fn lacks(&self, packets: Packets<'_>) -> bool {
        self.strict.contains(packets.hook) && !self.rules.iter().any(|rule| rule.accepts && rule.matches(packets))
    }
}

impl Rule {
    /// Returns `None` for ufw's own rules.
    fn in_chain(chain: &str, options: &[&str]) -> Option<Self> {
        let name = chain.strip_prefix("ufw-").or(chain.strip_prefix("ufw6-")).unwrap_or(chain);
        if let Some(hook) = name.strip_prefix("user-") {
            return Self::parse(hook, options);
        }

        // Operators also admit networks in before.rules and after.rules, or directly with iptables.
        if !matches!(name, "INPUT" | "before-input" | "after-input") {
            return None;
        }
        let rule = Self::parse("input", options)?;
        let selects_clients =
            options.iter().any(|option| matches!(*option, "-s" | "-i" | "--match-set" | "--src-range"));
        (rule.accepts && selects_clients).then_some(rule)
    }

    /// Returns `None` if the rule decides nothing about TCP and UDP from other hosts.
    fn parse(hook: &str, options: &[&str]) -> Option<Self> {
        let mut rule = Self { hook: hook.to_owned(), ..Self::default() };
        let mut scope = Vec::new();
        let mut target = "";
        for pair in options.windows(2) {
            match *pair {
                ["-i", name] => {
                    rule.from_interface = Some(name.to_owned());
                    scope.push(format!("on {name}"));
                }
                ["-o", name] => {
                    rule.to_interface = Some(name.to_owned());
                    scope.push(format!("on {name}"));
                }
                [option @ ("-s" | "-d" | "--match-set" | "--src-range"), addresses] => {
                    rule.has_addresses = true;
                    scope.push(format!("{} {addresses}", if option == "-d" { "to" } else { "from" }));
                }
                ["-p", name] => name.clone_into(&mut rule.protocol),
                ["--dport" | "--dports", list] => {
                    rule.ports = list.split(',').filter_map(|range| PortRange::parse(&rule.protocol, range)).collect();
                }
                ["-j" | "-g", name] => target = name,
                _ => {}
            }
        }

        let only_records = matches!(target, "" | "LOG" | "RETURN") || target.contains("-logging-");
        let is_local = rule.from_interface.as_deref() == Some("lo");
        if only_records || is_local || !matches!(rule.protocol.as_str(), "" | "tcp" | "udp") {
            return None;
        }
        // Any other chain may accept the packet, as the chain of `ufw limit` does.
        rule.accepts = !matches!(target, "DROP" | "REJECT");
        rule.scope = scope.join(" ");
        Some(rule)
    }

    fn names(&self, port: Port) -> bool {
        self.ports.iter().any(|range| range.contains(port))
    }

    /// Returns `true` if the rule accepts packets whatever their addresses and interfaces are.
    fn admits_everyone(&self) -> bool {
        self.accepts && self.scope.is_empty()
    }

    fn is_from_own_interface(&self, interfaces: &Interfaces) -> bool {
        self.from_interface.as_ref().is_some_and(|name| interfaces.is_own(name))
    }

    /// Returns `true` if the rule applies to all of the packets.
    fn matches(&self, packets: Packets<'_>) -> bool {
        let interfaces = [(&self.from_interface, packets.from), (&self.to_interface, packets.to)];
        let interfaces_match = interfaces.into_iter().all(|(pattern, name)| {
            pattern.as_ref().is_none_or(|pattern| name.is_some_and(|name| covers(pattern, name)))
        });
        let has_all_ports = self.ports.is_empty() && self.protocol.is_empty();
        let ports_match = has_all_ports || packets.port.is_some_and(|port| self.names(port));
        self.hook == packets.hook && !self.has_addresses && interfaces_match && ports_match
    }

    /// Returns `true` if a new rule that accepts all of the packets would undo this rule.
    fn restricts(&self, packets: Packets<'_>, interfaces: &Interfaces) -> bool {
        let sides = [(&self.from_interface, packets.from), (&self.to_interface, packets.to)];
        let names_interface = sides.into_iter().any(|(pattern, name)| {
            pattern.as_deref().zip(name).is_some_and(|(pattern, name)| covers(pattern, name) || covers(name, pattern))
        });

        // ufw replaces a rule that has the same conditions. A narrower denial still applies, because it comes first.
        if !self.accepts {
            return names_interface && self.matches(packets);
        }

        // Clients reach the ports of standalone containers by forwarding, so such a rule selects their clients too.
        let selects_clients = packets.are_forwarded_to_containers()
            && self.to_interface.is_none()
            && !self.is_from_own_interface(interfaces);
        let has_port = self.ports.is_empty() || packets.port.is_none_or(|port| self.names(port));
        (names_interface || selects_clients) && has_port && !self.matches(packets)
    }
}
