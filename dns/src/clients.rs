//! Decides which clients outside the overlay may use the DNS server.
//!
//! The host itself is always allowed. Other clients must be in a network given with `--dns-allow` or, without that
//! option, in a network that the host is attached to. All other clients are refused, so that a listener on a public
//! address neither reveals service names nor acts as an open resolver.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use nix::sys::socket::SockaddrStorage;
use parking_lot::Mutex;

/// How long the list of the host's networks is cached. The shorter time applies when a client is not in the list.
const CACHE_TTL: Duration = Duration::from_secs(10);
const CACHE_TTL_ON_MISS: Duration = Duration::from_secs(1);
/// A refused client is logged at most once per interval.
const WARN_EVERY: Duration = Duration::from_mins(1);

/// The error of [`parse_network`].
#[derive(Debug, thiserror::Error)]
#[error("expected a network, such as 192.0.2.0/24 or 2001:db8::/32")]
pub struct InvalidNetwork;

/// Parses a network in CIDR notation, or a single address.
pub fn parse_network(text: &str) -> Result<IpNet, InvalidNetwork> {
    text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from)).map_err(|_| InvalidNetwork)
}

/// The access list of the DNS server.
#[derive(Debug)]
pub(crate) struct Clients {
    /// The configured networks. If this is empty, the networks that the host is attached to are allowed.
    configured: Vec<IpNet>,
    attached: Mutex<Attached>,
    warned: Mutex<Option<Instant>>,
}

/// A cache of the networks of the host's interfaces.
#[derive(Debug, Default)]
struct Attached {
    networks: Vec<IpNet>,
    read: Option<Instant>,
}

impl Clients {
    pub(crate) fn new(configured: Vec<IpNet>) -> Self {
        Self { configured, attached: Mutex::default(), warned: Mutex::default() }
    }

    /// Returns `true` if a client outside the overlay may send queries from this address.
    pub(crate) fn allows(&self, source: IpAddr) -> bool {
        let source = source.to_canonical();
        let allowed = source.is_loopback()
            || self.configured.iter().any(|network| network.contains(&source))
            || self.configured.is_empty() && self.attached.lock().contain(source);

        if !allowed {
            self.warn(source);
        }
        allowed
    }

    fn warn(&self, source: IpAddr) {
        let mut warned = self.warned.lock();
        if warned.is_none_or(|at| at.elapsed() >= WARN_EVERY) {
            *warned = Some(Instant::now());
            tracing::warn!(%source, "refused a DNS query; use `--dns-allow` to allow the client's network");
        }
    }
}

impl Attached {
    fn contain(&mut self, source: IpAddr) -> bool {
        let found = |networks: &[IpNet]| networks.iter().any(|network| network.contains(&source));
        let ttl = if found(&self.networks) { CACHE_TTL } else { CACHE_TTL_ON_MISS };
        if self.read.is_none_or(|read| read.elapsed() >= ttl) {
            *self = Self { networks: attached(), read: Some(Instant::now()) };
        }
        found(&self.networks)
    }
}

/// Returns the networks of the host's interfaces.
fn attached() -> Vec<IpNet> {
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let ip = |address: &SockaddrStorage| {
        let v4 = address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())))
    };
    let network = |address: Option<SockaddrStorage>, mask: Option<SockaddrStorage>| {
        IpNet::with_netmask(ip(&address?)?, ip(&mask?)?).ok()
    };
    interfaces.filter_map(|interface| network(interface.address, interface.netmask)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    #[test]
    fn network_matches_by_prefix() {
        for (network, inside, outside) in [
            ("192.0.2.0/24", "192.0.2.255", "192.0.3.0"),
            ("192.0.2.7", "192.0.2.7", "192.0.2.6"),
            ("2001:db8::/32", "2001:db8:ffff::1", "2001:db9::1"),
            ("::1/128", "::1", "::2"),
            ("0.0.0.0/0", "203.0.113.9", "::1"),
        ] {
            let network = parse_network(network).expect("a network");
            assert!(network.contains(&ip(inside)) && !network.contains(&ip(outside)), "{network}");
        }
        for invalid in ["", "192.0.2.0/33", "::/129", "192.0.2.0/", "net/8", "192.0.2.0/-1"] {
            assert!(parse_network(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn only_local_or_listed_clients_are_allowed() {
        let remote = ["203.0.113.9", "2001:db8::9", "fd12:3457::9"];
        let default = Clients::new(Vec::new());
        let configured = Clients::new(vec!["203.0.113.0/24".parse().expect("a network")]);

        for clients in [&default, &configured] {
            for source in ["127.0.0.1", "::1", "::ffff:127.0.0.1"] {
                assert!(clients.allows(ip(source)), "{source}");
            }
        }

        assert_eq!(remote.map(|source| default.allows(ip(source))), [false; 3]);
        assert_eq!(remote.map(|source| configured.allows(ip(source))), [true, false, false]);
        for network in attached() {
            assert!(default.allows(network.addr()), "{network}");
        }
    }
}
