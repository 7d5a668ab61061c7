//! What the operator's rules say about a port. Only a port that is [`Access::Closed`] may be opened for everyone.

use super::ports::PortRange;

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

/// A rule in the listing of `nft` that accepts connections from selected addresses or interfaces.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::firewall) struct Grant {
    /// A description such as `from 192.0.2.0/24` or `on eth1`.
    pub(in crate::firewall) clients: String,
    /// The list is empty if the rule applies to all ports, or to ports that the listing does not show.
    ports: Vec<PortRange>,
}

impl Grant {
    pub(in crate::firewall) fn parse(words: &[&str]) -> Option<Self> {
        if !words.contains(&"accept") || words.iter().any(|word| word.contains("icmp")) {
            return None;
        }

        let sources = values_of(words, "saddr");
        let mut interfaces = [values_of(words, "iifname"), values_of(words, "iif")].concat();
        interfaces.retain(|name| *name != "lo");
        let clients = match (sources.is_empty(), interfaces.is_empty()) {
            (false, _) => format!("from {}", list(sources)),
            (true, false) => format!("on {}", list(interfaces)),
            (true, true) => return None,
        };

        // Only the numbers are compared, so the protocol does not matter.
        let ports = values_of(words, "dport").into_iter().filter_map(|range| PortRange::parse("tcp", range));
        Some(Self { clients, ports: ports.collect() })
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
