//! Clients: whose questions are answered.
//!
//! Input: a source address, and the networks of this host. Output: whether it is this host, or in a network
//! that the host is attached to or an operator has named. All others are refused, so that a listener on a public
//! address tells nobody which services there are, and asks nothing for strangers.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::time::{Duration, Instant};

use nix::sys::socket::SockaddrStorage;
use parking_lot::Mutex;

/// How long the host's networks are taken to be as they were; an address that is in none makes them be read sooner.
const READ_AGAIN: Duration = Duration::from_secs(10);
const READ_SOONER: Duration = Duration::from_secs(1);
/// How often operators are told that somebody was refused.
const WARN_EVERY: Duration = Duration::from_secs(60);

/// A network, such as 192.0.2.0/24.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Network {
    address: IpAddr,
    prefix: u8,
}

impl Network {
    /// Returns `true` if an address is in it.
    fn contains(&self, address: IpAddr) -> bool {
        let bits = |address: IpAddr| match address {
            IpAddr::V4(v4) => u128::from(u32::from(v4)) << 96,
            IpAddr::V6(v6) => u128::from(v6),
        };
        let same = u32::from(self.prefix);
        self.address.is_ipv4() == address.is_ipv4() && (bits(self.address) ^ bits(address)).leading_zeros() >= same
    }
}

impl FromStr for Network {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (address, prefix) = text.split_once('/').map_or((text, None), |(address, prefix)| (address, Some(prefix)));
        let wrong = || "expected a network, such as 192.0.2.0/24 or 2001:db8::/32".to_owned();
        let address: IpAddr = address.parse().map_err(|_| wrong())?;
        let longest = if address.is_ipv4() { 32 } else { 128 };
        let prefix = prefix.map_or(Ok(longest), str::parse).map_err(|_| wrong())?;
        if prefix <= longest { Ok(Self { address, prefix }) } else { Err(wrong()) }
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix)
    }
}

/// Decides whose questions are answered.
#[derive(Debug)]
pub(crate) struct Clients {
    /// The networks that an operator named; with none, those that the host is attached to.
    named: Vec<Network>,
    attached: Mutex<Attached>,
    warned: Mutex<Option<Instant>>,
}

/// The networks of the host's interfaces, and when they were read.
#[derive(Debug, Default)]
struct Attached {
    networks: Vec<Network>,
    read: Option<Instant>,
}

impl Clients {
    pub(crate) fn new(named: Vec<Network>) -> Self {
        Self { named, attached: Mutex::default(), warned: Mutex::default() }
    }

    /// Returns `true` if a question from this address is answered, which is not of the overlay.
    pub(crate) fn allows(&self, source: IpAddr) -> bool {
        let source = source.to_canonical();
        let allowed = source.is_loopback()
            || self.named.iter().any(|network| network.contains(source))
            || self.named.is_empty() && self.attached.lock().contain(source);
        if !allowed {
            self.warn(source);
        }
        allowed
    }

    fn warn(&self, source: IpAddr) {
        let mut warned = self.warned.lock();
        if warned.is_none_or(|at| at.elapsed() >= WARN_EVERY) {
            *warned = Some(Instant::now());
            tracing::warn!(%source, "refused a DNS question; `--dns-allow` names the networks that are answered");
        }
    }
}

impl Attached {
    fn contain(&mut self, source: IpAddr) -> bool {
        let found = |networks: &[Network]| networks.iter().any(|network| network.contains(source));
        let good_for = if found(&self.networks) { READ_AGAIN } else { READ_SOONER };
        if self.read.is_none_or(|read| read.elapsed() >= good_for) {
            *self = Self { networks: attached(), read: Some(Instant::now()) };
        }
        found(&self.networks)
    }
}

/// Returns the networks of the host's interfaces.
fn attached() -> Vec<Network> {
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let ip = |address: &SockaddrStorage| {
        let v4 = address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())))
    };
    let network = |address: Option<SockaddrStorage>, mask: Option<SockaddrStorage>| {
        let prefix = match ip(&mask?)? {
            IpAddr::V4(v4) => u32::from(v4).leading_ones(),
            IpAddr::V6(v6) => u128::from(v6).leading_ones(),
        };
        Some(Network { address: ip(&address?)?, prefix: u8::try_from(prefix).ok()? })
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
    fn a_network_has_the_addresses_that_begin_like_it() {
        for (network, inside, outside) in [
            ("192.0.2.0/24", "192.0.2.255", "192.0.3.0"),
            ("192.0.2.7", "192.0.2.7", "192.0.2.6"),
            ("2001:db8::/32", "2001:db8:ffff::1", "2001:db9::1"),
            ("::1/128", "::1", "::2"),
            ("0.0.0.0/0", "203.0.113.9", "::1"),
        ] {
            let network: Network = network.parse().expect("a network");
            assert!(network.contains(ip(inside)) && !network.contains(ip(outside)), "{network}");
        }
        for wrong in ["", "192.0.2.0/33", "::/129", "192.0.2.0/", "net/8", "192.0.2.0/-1"] {
            assert!(wrong.parse::<Network>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn this_host_is_always_answered_and_others_if_they_are_near_or_named() {
        let strangers = ["203.0.113.9", "2001:db8::9", "fd12:3457::9"];
        let (near, named) = (Clients::new(Vec::new()), Clients::new(vec!["203.0.113.0/24".parse().expect("one")]));
        for clients in [&near, &named] {
            for source in ["127.0.0.1", "::1", "::ffff:127.0.0.1"] {
                assert!(clients.allows(ip(source)), "{source}");
            }
        }
        assert_eq!(strangers.map(|source| near.allows(ip(source))), [false; 3]);
        assert_eq!(strangers.map(|source| named.allows(ip(source))), [true, false, false]);
        for network in attached() {
            assert!(near.allows(network.address), "{network}");
        }
    }
}
