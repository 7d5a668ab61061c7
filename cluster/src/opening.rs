//! The rules that published ports need in the firewall of a host.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use core::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::address::Protocol;

/// A range of published ports, and the most that a firewall may admit to them.
///
/// The order of the fields makes the ports that can be joined sort next to each other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Opening {
    /// A description such as `service db`.
    pub owner: String,
    /// The host address to which the ports are limited.
    pub address: Option<IpAddr>,
    /// The networks in `shoal.allow`, or `None` if all clients may connect.
    pub clients: Option<Vec<String>>,
    pub protocol: Protocol,
    pub first: u16,
    pub last: u16,
}

impl Opening {
    /// Returns `None` if no other machine can use the port, so that a firewall needs no rule for it.
    pub fn new(owner: String, protocol: Protocol, host: SocketAddr, mut clients: Option<Vec<String>>) -> Option<Self> {
        let address = (!host.ip().is_unspecified()).then_some(host.ip());
        if let (Some(address), Some(clients)) = (address, &mut clients) {
            clients.retain(|network| is_ipv6(network) == address.is_ipv6());
        }

        let is_served = host.port() != 0 && protocol != Protocol::Sctp;
        if !is_served || host.ip().is_loopback() || clients.as_ref().is_some_and(Vec::is_empty) {
            return None;
        }
        Some(Self { owner, address, clients, protocol, first: host.port(), last: host.port() })
    }

    /// Joins neighbouring ports that differ in nothing else.
    pub fn join(openings: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let mut joined: Vec<Self> = Vec::new();
        for next in openings.into_iter().collect::<BTreeSet<_>>() {
            match joined.last_mut() {
                Some(range) if range.is_like(&next) && next.first <= range.last.saturating_add(1) => {
                    range.last = range.last.max(next.last);
                }
                _ => joined.push(next),
            }
        }
        joined
    }

    /// Returns one opening for each port.
    pub fn split(&self) -> impl Iterator<Item = Self> {
        (self.first..=self.last).map(|number| Self { first: number, last: number, ..self.clone() })
    }

    /// Returns `true` if consent to this opening includes the other. It does not if the owner or the clients differ.
    pub fn covers(&self, other: &Self) -> bool {
        self.is_like(other) && self.first <= other.first && other.last <= self.last
    }

    fn is_like(&self, other: &Self) -> bool {
        self.protocol == other.protocol
            && self.owner == other.owner
            && self.address == other.address
            && self.clients == other.clients
    }

    pub fn is_restricted(&self) -> bool {
        self.address.is_some() || self.clients.is_some()
    }

    /// Returns the ports as `80/tcp` or `8000-8010/udp`.
    pub fn ports(&self) -> String {
        let Self { first, last, .. } = self;
        let protocol = if self.protocol == Protocol::Udp { "udp" } else { "tcp" };
        if first == last { format!("{first}/{protocol}") } else { format!("{first}-{last}/{protocol}") }
    }

    /// Describes the clients that get access, such as `everyone` or `192.0.2.0/24`.
    pub fn audience(&self) -> String {
        let clients = self.clients.as_ref().map_or_else(|| "everyone".to_owned(), |networks| networks.join(", "));
        match self.address {
            Some(address) => format!("{clients} at the address {address}"),
            None => clients,
        }
    }
}

/// Returns `true` for one of the [`Opening::clients`] that is an IPv6 network.
pub fn is_ipv6(network: &str) -> bool {
    network.contains(':')
}

impl fmt::Display for Opening {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {}", self.ports(), self.owner)
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;

    fn opening(owner: &str, host: &str, clients: Option<&str>) -> Option<Opening> {
        let clients = clients.map(|list| list.split_whitespace().map(str::to_owned).collect());
        Opening::new(owner.to_owned(), Protocol::Tcp, host.parse().unwrap(), clients)
    }

    #[test]
    fn port_without_external_clients_needs_no_rule() {
        assert_eq!(opening("db", "127.0.0.1:80", None), None);
        assert_eq!(opening("db", "0.0.0.0:80", Some("")), None);
        assert_eq!(opening("db", "192.0.2.1:80", Some("2001:db8::/32")), None);
    }

    #[test]
    fn consent_covers_only_the_same_owner_and_clients() {
        let ports = ["0.0.0.0:80", "[::]:80", "0.0.0.0:81", "0.0.0.0:83"].map(|host| opening("web", host, None));
        let joined = Opening::join(ports.into_iter().flatten());
        assert_eq!(joined.iter().map(Opening::to_string).collect::<Vec<_>>(), ["80-81/tcp of web", "83/tcp of web"]);

        assert!(joined[0].split().all(|port| joined[0].covers(&port)));
        assert!(!joined[0].covers(&joined[1]));
        assert!(!joined[0].covers(&opening("db", "0.0.0.0:80", None).unwrap()));
        assert!(!opening("web", "0.0.0.0:83", Some("192.0.2.0/24")).unwrap().covers(&joined[1]));
    }
}
