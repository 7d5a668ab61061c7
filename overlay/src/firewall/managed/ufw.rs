//! Reads ufw's rules from `iptables -S`, and writes its commands.

use std::collections::BTreeSet;

use shoal_cluster::address::Protocol;

use super::interfaces::{Interfaces, WILDCARD, covers};
use super::ports::{self, Port, PortRange};
use super::{FirewallError, run};
use crate::firewall::load_balancer::SPARE_DNS_PORT;
use crate::link::sysctl;

/// With `IPV6=no`, ufw drops all IPv6 packets, but service names also resolve to IPv6 addresses.
const ENABLE_IPV6: [&str; 2] = ["sed -i /^IPV6=/cIPV6=yes /etc/default/ufw", "ufw reload"];

#[derive(Debug, PartialEq, Eq)]
pub(in crate::firewall) struct Ufw {
    /// The filter tables of IPv4 and IPv6.
    tables: [Table; 2],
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
    /// Whether the rule applies only to some addresses or protocols.
    is_limited: bool,
    accepts: bool,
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
        Self { tables: [v4, v6].map(Table::parse) }
    }

    pub(super) fn allow_interfaces(&self, interfaces: &Interfaces) -> Vec<String> {
        let mut commands = Vec::new();
        if self.tables.iter().any(|table| !table.is_active && table.strict.contains("input")) {
            commands.extend(ENABLE_IPV6.map(str::to_owned));
        }

        for name in interfaces.own() {
            if self.lacks("forward", |rule| rule.allows(Some(name), None, None)) {
                commands.push(format!("ufw route allow in on {name}"));
            }
            if self.lacks("forward", |rule| rule.allows(None, Some(name), None)) {
                commands.push(format!("ufw route allow out on {name}"));
            }
            for port in [53, SPARE_DNS_PORT] {
                if self.lacks("input", |rule| rule.allows(Some(name), None, Some((Protocol::Udp, port)))) {
                    commands.push(format!("ufw allow in on {name} to any port {port}"));
                }
            }
            if self.tables[0].strict.contains("output")
                && self.lacks("output", |rule| rule.allows(None, Some(name), None))
            {
                commands.push(format!("ufw allow out on {name}"));
            }
        }
        commands
    }

    /// Returns `true` if a rule decides about external clients of this port.
    pub(super) fn has_rule_for(&self, port: Port) -> bool {
        let mut rules = self.tables.iter().flat_map(|table| &table.rules);
        rules.any(|rule| rule.hook == "input" && rule.names(port) && rule.from_interface.as_deref() != Some(WILDCARD))
    }

    pub(super) fn open_ports(&self, ranges: &[PortRange]) -> Vec<String> {
        if !self.tables[0].strict.contains("input") {
            return Vec::new();
        }
        ranges.iter().map(|range| format!("ufw allow {}", range.format(':'))).collect()
    }

    /// Returns the commands that let this host connect to these ports, if it needs any.
    pub(super) fn allow_outgoing(&self, ports: &[Port]) -> Vec<String> {
        let closed = ports.iter().copied().filter(|port| self.tables[0].lacks("output", |rule| rule.names(*port)));
        ports::ranges(closed).iter().map(|range| format!("ufw allow out {}", range.format(':'))).collect()
    }

    fn lacks(&self, hook: &str, is_wanted: impl Fn(&Rule) -> bool) -> bool {
        self.tables.iter().any(|table| table.lacks(hook, &is_wanted))
    }
}

impl Table {
    fn parse(text: &str) -> Self {
        let mut table = Self::default();
        for line in text.lines() {
            match line.split_whitespace().collect::<Vec<_>>().as_slice() {
                ["-P", chain, "DROP"] => table.strict.extend([chain.to_lowercase()]),
                ["-A", _, "-j", "ufw-user-input" | "ufw6-user-input"] => table.is_active = true,
                ["-A", chain, options @ ..] => {
                    let hook = chain.strip_prefix("ufw-user-").or(chain.strip_prefix("ufw6-user-"));
                    table.rules.extend(hook.map(|hook| Rule::parse(hook, options)));
                }
                _ => {}
            }
        }
        table
    }

    /// Returns `true` if a hook drops packets by default, and has no such rule.
    fn lacks(&self, hook: &str, is_wanted: impl Fn(&Rule) -> bool) -> bool {
        self.strict.contains(hook) && !self.rules.iter().any(|rule| rule.hook == hook && is_wanted(rule))
    }
}

impl Rule {
    fn parse(hook: &str, options: &[&str]) -> Self {
        let mut rule = Self { hook: hook.to_owned(), ..Self::default() };
        let mut protocol = "";
        for pair in options.windows(2) {
            match *pair {
                ["-i", name] => rule.from_interface = Some(name.to_owned()),
                ["-o", name] => rule.to_interface = Some(name.to_owned()),
                ["-s" | "-d", _] => rule.is_limited = true,
                ["-p", name] => protocol = name,
                ["--dport" | "--dports", list] => {
                    rule.ports = list.split(',').filter_map(|range| PortRange::parse(protocol, range)).collect();
                }
                ["-j", "ACCEPT"] => rule.accepts = true,
                _ => {}
            }
        }
        rule.is_limited |= !protocol.is_empty() && rule.ports.is_empty();
        rule
    }

    fn names(&self, port: Port) -> bool {
        self.ports.iter().any(|range| range.contains(port))
    }

    /// Returns `true` if the rule accepts all such packets. `None` stands for any interface or port.
    fn allows(&self, from: Option<&str>, to: Option<&str>, port: Option<Port>) -> bool {
        let interfaces_match =
            [(&self.from_interface, from), (&self.to_interface, to)].into_iter().all(|(pattern, name)| {
                pattern.as_ref().is_none_or(|pattern| name.is_some_and(|name| covers(pattern, name)))
            });
        let ports_match = self.ports.is_empty() || port.is_some_and(|port| self.names(port));
        self.accepts && !self.is_limited && interfaces_match && ports_match
    }
}
