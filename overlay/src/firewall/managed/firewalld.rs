//! Reads firewalld's rules from the listings of `nft` and `firewall-cmd`, and writes its commands.

use std::collections::BTreeSet;

use shoal_cluster::opening::{Opening, is_ipv6};

use super::access::{self, Access, Grant};
use super::interfaces::{Interfaces, covers};
use super::ports::{self, Port, PortRange};

pub(super) const LIST_SAVED: &str = "firewall-cmd --permanent --list-all-zones";

/// The prefix of the input chain of each zone and policy.
const INPUT_CHAIN: &str = "filter_IN_";
/// The zone that accepts all packets.
const TRUSTED: &str = "trusted";
/// The zones that say nothing about private networks: they are blocklists, or other programs create them.
const IGNORED_ZONES: [&str; 6] = ["block", "drop", "docker", "libvirt", "libvirt-routed", "nm-shared"];

#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::firewall) struct Firewalld {
    default_zone: String,
    /// The interface names and wildcards that are bound to a zone, each with that zone.
    bindings: Vec<(String, String)>,
    /// The zones to which addresses are bound, or to which the saved configuration binds anything.
    other_zones: BTreeSet<String>,
    /// The zones with the target `ACCEPT`.
    accepting_zones: BTreeSet<String>,
    /// The rich rules that admit selected addresses.
    grants: Vec<Grant>,
    /// The ports for which any zone has a rule.
    ports: Vec<PortRange>,
}

impl Firewalld {
    /// Returns `None` if firewalld is not running.
    pub(super) fn parse(ruleset: &str) -> Option<Self> {
        let table = ruleset.lines().skip_while(|line| !line.starts_with("table inet firewalld {"));
        let mut firewalld = Self::default();
        let mut chain = "";
        let mut last_zone = None;

        for line in table.take_while(|line| *line != "}") {
            let words: Vec<&str> = line.split_whitespace().collect();
            if let ["chain", name, "{"] = words[..] {
                chain = name;
                last_zone = None;
            } else if let Some(zone) = chain.strip_prefix(INPUT_CHAIN) {
                let matches = words.windows(3).filter(|words| words[1] == "dport");
                firewalld.ports.extend(matches.filter_map(|words| PortRange::parse(words[0], words[2])));
                firewalld.grants.extend(Grant::parse(&words));
                // This chain comes after the open ports, so a new port would bypass its denials.
                if zone.ends_with("_post") && (words.contains(&"drop") || words.contains(&"reject")) {
                    firewalld.grants.extend(Grant::parse_conditions(&words).map(Grant::inverted));
                }
                if words == ["accept"] {
                    firewalld.accepting_zones.insert(zone.to_owned());
                }
            } else if chain.starts_with("filter_INPUT") {
                // Since version 2, the target of a zone follows the jump to its chain.
                if words.last() == Some(&"accept") {
                    firewalld.accepting_zones.extend(last_zone.take());
                }
                last_zone = firewalld.read_binding(&words).or(last_zone);
            }
        }
        (!firewalld.default_zone.is_empty()).then_some(firewalld)
    }

    /// Adds the restrictions in the output of [`LIST_SAVED`]. Open ports count only when they are in force.
    pub(super) fn add_saved(&mut self, listing: &str, interfaces: &Interfaces) {
        let mut zone = "";
        for line in listing.lines() {
            let words: Vec<&str> = line.split_whitespace().collect();
            match words[..] {
                [name, ..] if !line.starts_with(char::is_whitespace) => zone = name,
                ["target:", "ACCEPT"] => self.accepting_zones.extend([zone.to_owned()]),
                ["sources:", _, ..] => self.other_zones.extend([zone.to_owned()]),
                ["interfaces:", ref names @ ..] => {
                    for &name in names.iter().filter(|name| **name != "lo") {
                        if !interfaces.is_own(name) {
                            self.other_zones.insert(zone.to_owned());
                        } else if zone != TRUSTED {
                            self.bindings.push((name.to_owned(), zone.to_owned()));
                        }
                    }
                }
                ["rule", ..] => self.grants.extend(Grant::parse_rich(&words)),
                _ => {}
            }
        }
    }

    /// Reads a rule that sends packets to the chain of their zone, and returns that zone.
    fn read_binding(&mut self, words: &[&str]) -> Option<String> {
        let [condition @ .., "goto" | "jump", target] = words else { return None };
        let zone = target.strip_prefix(INPUT_CHAIN).filter(|zone| !zone.starts_with("policy_"))?;
        match condition {
            [] => zone.clone_into(&mut self.default_zone),
            ["iifname", name] => self.bindings.push((name.trim_matches('"').to_owned(), zone.to_owned())),
            _ => self.other_zones.extend([zone.to_owned()]),
        }
        Some(zone.to_owned())
    }

    fn bound_zone(&self, interface: &str) -> Option<&str> {
        self.bindings.iter().find(|(pattern, _)| covers(pattern, interface)).map(|(_, zone)| zone.as_str())
    }

    /// An interface that the operator has bound to another zone stays there.
    pub(super) fn allow_interfaces(&self, interfaces: &Interfaces) -> Vec<String> {
        let unbound = interfaces.own().filter(|name| self.default_zone != TRUSTED && self.bound_zone(name).is_none());
        unbound.flat_map(|name| commands(TRUSTED, &format!("--add-interface={name}"))).collect()
    }

    pub(super) fn access(&self, port: Port, interfaces: &Interfaces) -> Access {
        let mut zones = self.uplink_zones(interfaces);
        if self.ports.iter().any(|range| range.contains(port)) || zones.iter().all(|zone| self.accepts_all(zone)) {
            return Access::Decided;
        }

        let bindings = self.bindings.iter().filter(|(name, _)| name != "lo" && !interfaces.is_own(name));
        let bound_zones = bindings.map(|(_, zone)| zone).chain(&self.other_zones).map(String::as_str);
        zones.extend(bound_zones.filter(|zone| !IGNORED_ZONES.contains(zone)));

        let accepting = zones.iter().filter(|zone| self.accepts_all(zone));
        let mut clients: Vec<String> = accepting.map(|zone| format!("in the zone {zone}")).collect();
        let grants = self.grants.iter().filter(|grant| grant.applies_to(port.1));
        clients.extend(grants.map(|grant| grant.clients.clone()));

        match Access::limited(clients.iter().map(String::as_str)) {
            Some(limited) => limited,
            None if zones.len() > 1 => Access::Unclear(access::list(zones)),
            None => Access::Closed,
        }
    }

    fn accepts_all(&self, zone: &str) -> bool {
        zone == TRUSTED || self.accepting_zones.contains(zone)
    }

    fn uplink_zones(&self, interfaces: &Interfaces) -> BTreeSet<&str> {
        let mut zones: BTreeSet<&str> =
            interfaces.uplinks.iter().map(|name| self.bound_zone(name).unwrap_or(&self.default_zone)).collect();
        if zones.is_empty() {
            zones.insert(&self.default_zone);
        }
        zones
    }

    /// Returns the commands for ports that are [`Access::Closed`], which means that there is only one zone.
    pub(super) fn open_ports(&self, ranges: &[PortRange], interfaces: &Interfaces) -> Vec<String> {
        let zones = self.uplink_zones(interfaces);
        let options: Vec<String> = ranges.iter().map(|range| format!("--add-port={}", range.format('-'))).collect();
        zones.into_iter().flat_map(|zone| commands(zone, &options.join(" "))).collect()
    }

    /// Like [`Self::open_ports`], but admits only the clients of an opening.
    pub(super) fn open_restricted(&self, opening: &Opening, interfaces: &Interfaces) -> Vec<String> {
        let family = |is_ipv6| if is_ipv6 { "family=ipv6" } else { "family=ipv4" };
        let sources: Vec<String> = match &opening.clients {
            Some(all) => all.iter().map(|one| format!("{} source address={one}", family(is_ipv6(one)))).collect(),
            None => opening.address.iter().map(|address| family(address.is_ipv6()).to_owned()).collect(),
        };
        let destination = opening.address.map_or_else(String::new, |address| format!(" destination address={address}"));

        let ports = rich_ports(opening);
        let options: Vec<String> = sources
            .iter()
            .map(|source| format!("--add-rich-rule 'rule {source}{destination} {ports} accept'"))
            .collect();
        self.uplink_zones(interfaces).into_iter().flat_map(|zone| commands(zone, &options.join(" "))).collect()
    }

    /// Returns the commands that record the decision to keep ports closed.
    pub(super) fn deny(&self, opening: &Opening, interfaces: &Interfaces) -> Vec<String> {
        let option = format!("--add-rich-rule 'rule {} reject'", rich_ports(opening));
        self.uplink_zones(interfaces).into_iter().flat_map(|zone| commands(zone, &option)).collect()
    }
}

fn rich_ports(opening: &Opening) -> String {
    format!("port port={} protocol={}", PortRange::from(opening).format_numbers('-'), ports::name(opening.protocol))
}

/// Changes the permanent and the running configuration. A reload would discard the operator's temporary rules.
fn commands(zone: &str, options: &str) -> [String; 2] {
    [format!("firewall-cmd --permanent --zone={zone} {options}"), format!("firewall-cmd --zone={zone} {options}")]
}
