//! What the operator's rules say about a port. Only a port that is [`Access::Closed`] may be opened for everyone.

use super::ports::{PortRange, SSH};

/// The maximum number of rules or zones that one message names.
const NAMED_MAX: usize = 4;

/// The variants are ordered from the most deliberate rules to the least.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::firewall) enum Access {
    /// A rule names the port, or the firewall accepts all ports. Even a rule that closes the port is a decision.
    Decided,
    /// Rules admit selected addresses or interfaces, as the text describes. Only real packets can show whether
    /// anybody else needs the port.
    Limited(String),
    /// Nobody reaches the port, but it could belong in any of the zones that the text lists.
    Unclear(String),
    /// Nobody reaches the port, and the rules do not distinguish between its clients.
    Closed,
}

impl Access {
    /// Returns `None` if no clients are described.
    pub(in crate::firewall) fn limited<'a>(clients: impl IntoIterator<Item = &'a str>) -> Option<Self> {
        let text = list(clients);
        (!text.is_empty()).then_some(Self::Limited(text))
    }
}

/// Joins the first few distinct names.
pub(super) fn list<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let mut names: Vec<&str> = names.into_iter().collect();
    names.sort_unstable();
    names.dedup();
    if names.len() > NAMED_MAX {
        names.truncate(NAMED_MAX);
        names.push("and more");
    }
    names.join(", ")
}

/// A rule that accepts connections only for selected addresses or interfaces.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::firewall) struct Grant {
    /// A description such as `from 192.0.2.0/24` or `on eth1`.
    pub(in crate::firewall) clients: String,
    /// The list is empty if the rule applies to all ports, or to ports that the listing does not show.
    ports: Vec<PortRange>,
}

impl Grant {
    /// Parses a rule in the listing of `nft`.
    pub(in crate::firewall) fn parse(words: &[&str]) -> Option<Self> {
        if words.contains(&"accept") { Self::parse_conditions(words) } else { None }
    }

    /// Parses a rule in the listing of `nft`, whatever its verdict is.
    pub(super) fn parse_conditions(words: &[&str]) -> Option<Self> {
        if words.iter().any(|word| word.contains("icmp")) {
            return None;
        }

        let sources = values_of(words, "saddr");
        let mut interfaces = [values_of(words, "iifname"), values_of(words, "iif")].concat();
        interfaces.retain(|name| *name != "lo");
        let selectors = [("from", sources), ("on", interfaces), ("to", values_of(words, "daddr"))];
        let (preposition, values) = selectors.into_iter().find(|(_, values)| !values.is_empty())?;
        let clients = format!("{preposition} {}", list(values));

        // Only the numbers are compared, so the protocol does not matter.
        let ports = values_of(words, "dport").into_iter().filter_map(|range| PortRange::parse("tcp", range));
        Some(Self { clients, ports: ports.collect() })
    }

    /// Parses a rich rule of firewalld. Returns `None` if an open port would not undo it.
    pub(super) fn parse_rich(words: &[&str]) -> Option<Self> {
        let value = |key: &str| words.iter().find_map(|word| word.strip_prefix(key)).map(|text| text.trim_matches('"'));
        let selects = words.contains(&"accept") && (words.contains(&"source") || words.contains(&"destination"));
        // Denials come before the open ports, unless they have a positive priority.
        let is_late = value("priority=").is_some_and(|priority| !priority.starts_with(['-', '0']));
        let denies_late = is_late && (words.contains(&"drop") || words.contains(&"reject"));
        if !(selects || denies_late) || words.iter().any(|word| word.contains("icmp")) {
            return None;
        }

        // The listing does not show the ports of a service.
        let ssh = SSH.to_string();
        let range = match value("name=") {
            Some("ssh") => Some(ssh.as_str()),
            _ if words.contains(&"source-port") => None,
            _ => value("port="),
        };
        let ports = range.and_then(|range| PortRange::parse("tcp", range));
        Some(Self { clients: "by a saved rich rule".to_owned(), ports: ports.into_iter().collect() })
    }

    /// Turns the conditions of a denial into a description of the remaining clients.
    pub(super) fn inverted(self) -> Self {
        Self { clients: format!("not {}", self.clients), ..self }
    }

    pub(in crate::firewall) fn names(&self, number: u16) -> bool {
        self.ports.iter().any(|range| range.has_number(number))
    }

    pub(in crate::firewall) fn applies_to(&self, number: u16) -> bool {
        self.ports.is_empty() || self.names(number)
    }
}

/// Returns the value or the set that follows a keyword of `nft`.
fn values_of<'a>(words: &[&'a str], keyword: &str) -> Vec<&'a str> {
    let Some(position) = words.iter().position(|word| *word == keyword) else { return Vec::new() };
    let values: Vec<&str> = match &words[position + 1..] {
        ["{", set @ ..] => set.iter().copied().take_while(|word| *word != "}").collect(),
        ["!=", ..] => vec!["all but some"],
        rest => rest.iter().copied().take(1).collect(),
    };
    values.into_iter().map(|value| value.trim_matches([',', '"'])).collect()
}
