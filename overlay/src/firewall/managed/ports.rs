//! Port ranges in the rules and commands of other firewalls.

use shoal_cluster::address::Protocol;
use shoal_cluster::opening::Opening;

pub(super) type Port = (Protocol, u16);

/// Many hosts limit the clients of SSH. Such a rule says nothing about other ports.
pub(super) const SSH: u16 = 22;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PortRange {
    protocol: Protocol,
    first: u16,
    last: u16,
}

impl PortRange {
    /// Parses `80`, `80-90` or `80:90`.
    pub(super) fn parse(protocol: &str, text: &str) -> Option<Self> {
        let protocol = [Protocol::Tcp, Protocol::Udp].into_iter().find(|known| name(*known) == protocol)?;
        let (first, last) = text.split_once(['-', ':']).unwrap_or((text, text));
        Some(Self { protocol, first: first.parse().ok()?, last: last.parse().ok()? })
    }

    pub(super) fn first(self) -> Port {
        (self.protocol, self.first)
    }

    pub(super) fn contains(self, (protocol, number): Port) -> bool {
        self.protocol == protocol && self.has_number(number)
    }

    pub(super) fn has_number(self, number: u16) -> bool {
        (self.first..=self.last).contains(&number)
    }

    pub(super) fn format(self, separator: char) -> String {
        format!("{}/{}", self.format_numbers(separator), name(self.protocol))
    }

    pub(super) fn format_numbers(self, separator: char) -> String {
        let Self { first, last, .. } = self;
        if first == last { first.to_string() } else { format!("{first}{separator}{last}") }
    }
}

impl From<&Opening> for PortRange {
    fn from(opening: &Opening) -> Self {
        Self { protocol: opening.protocol, first: opening.first, last: opening.last }
    }
}

pub(super) fn name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "tcp",
        Protocol::Udp => "udp",
        Protocol::Sctp => "sctp",
    }
}

/// Joins sorted ports into ranges. Port 0 and SCTP are left out, because nothing is served on them.
pub(super) fn ranges(ports: impl IntoIterator<Item = Port>) -> Vec<PortRange> {
    let mut ranges: Vec<PortRange> = Vec::new();
    for (protocol, number) in ports {
        if number == 0 || protocol == Protocol::Sctp {
            continue;
        }
        match ranges.last_mut() {
            Some(range) if range.contains((protocol, number - 1)) => range.last = number,
            _ => ranges.push(PortRange { protocol, first: number, last: number }),
        }
    }
    ranges
}
