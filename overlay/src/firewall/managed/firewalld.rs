//! Reads firewalld's rules from the listing of `nft`, and writes its commands.

use std::collections::BTreeSet;

use super::interfaces::{Interfaces, covers};
use super::ports::{Port, PortRange};

/// The prefix of the input chain of each zone and policy.
const INPUT_CHAIN: &str = "filter_IN_";
/// The zone that accepts all packets.
const TRUSTED: &str = "trusted";

#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::firewall) struct Firewalld {
    default_zone: String,
    /// The interface names and wildcards that are bound to a zone, each with that zone.
    bindings: Vec<(String, String)>,
    /// The ports for which any zone has a rule.
    ports: Vec<PortRange>,
}

impl Firewalld {
    /// Returns `None` if firewalld is not running.
    pub(super) fn parse(ruleset: &str) -> Option<Self> {
        let table = ruleset.lines().skip_while(|line| !line.starts_with("table inet firewalld {"));
        let mut firewalld = Self::default();
        let mut chain = "";

        for line in table.take_while(|line| *line != "}") {
            let words: Vec<&str> = line.split_whitespace().collect();
            if let ["chain", name, "{"] = words[..] {
                chain = name;
            } else if chain.starts_with(INPUT_CHAIN) {
                let matches = words.windows(3).filter(|words| words[1] == "dport");
                firewalld.ports.extend(matches.filter_map(|words| PortRange::parse(words[0], words[2])));
            } else if chain.starts_with("filter_INPUT") {
                firewalld.read_binding(&words);
            }
        }
        (!firewalld.default_zone.is_empty()).then_some(firewalld)
    }

    /// Reads a rule that sends packets to the chain of their zone.
    fn read_binding(&mut self, words: &[&str]) {
        let [condition @ .., "goto" | "jump", target] = words else { return };
        let Some(zone) = target.strip_prefix(INPUT_CHAIN).filter(|zone| !zone.starts_with("policy_")) else { return };
        match condition {
            [] => zone.clone_into(&mut self.default_zone),
            ["iifname", name] => self.bindings.push((name.trim_matches('"').to_owned(), zone.to_owned())),
            _ => {}
        }
    }

    fn bound_zone(&self, interface: &str) -> Option<&str> {
        self.bindings.iter().find(|(pattern, _)| covers(pattern, interface)).map(|(_, zone)| zone.as_str())
    }

    /// An interface that the operator has bound to another zone stays there.
    pub(super) fn allow_interfaces(&self, interfaces: &Interfaces) -> Vec<String> {
        let unbound = interfaces.own().filter(|name| self.default_zone != TRUSTED && self.bound_zone(name).is_none());
        unbound.flat_map(|name| commands(TRUSTED, &format!("--add-interface={name}"))).collect()
    }

    pub(super) fn has_rule_for(&self, port: Port) -> bool {
        self.ports.iter().any(|range| range.contains(port))
    }

    pub(super) fn open_ports(&self, ranges: &[PortRange], interfaces: &Interfaces) -> Vec<String> {
        let mut zones: BTreeSet<&str> =
            interfaces.uplinks.iter().map(|name| self.bound_zone(name).unwrap_or(&self.default_zone)).collect();
        if zones.is_empty() {
            zones.insert(&self.default_zone);
        }
        zones.remove(TRUSTED);

        let options: Vec<String> = ranges.iter().map(|range| format!("--add-port={}", range.format('-'))).collect();
        zones.into_iter().flat_map(|zone| commands(zone, &options.join(" "))).collect()
    }
}

/// Changes the permanent and the running configuration. A reload would discard the operator's temporary rules.
fn commands(zone: &str, options: &str) -> [String; 2] {
    [format!("firewall-cmd --permanent --zone={zone} {options}"), format!("firewall-cmd --zone={zone} {options}")]
}
