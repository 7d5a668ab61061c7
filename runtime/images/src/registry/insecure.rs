//! Decides which registries are insecure, which means that they may use any certificate or no TLS at all.
//!
//! As in Docker, these are the registries on loopback addresses and the registries that are configured as insecure.

use std::net::IpAddr;

use ipnet::IpNet;

/// Returns `true` if the registry at `host[:port]` is insecure. Each configured entry is a `host[:port]` or a CIDR.
pub(super) fn is_insecure(host: &str, configured: &[String]) -> bool {
    let name = name_of(host);
    is_loopback(name) || configured.iter().any(|entry| host_of(entry) == host || is_in_range(name, entry))
}

/// The servers whose certificates are not checked during requests to an insecure registry.
///
/// Its token service and the targets of its redirects are still verified, unless they are on an insecure host too.
#[derive(Debug)]
pub(super) struct Unverified(pub(super) Vec<String>);

impl Unverified {
    /// Returns `true` if a host name or address is insecure on any port. A TLS verifier does not know the port.
    pub(super) fn contains(&self, name: &str) -> bool {
        let matches = |entry: &String| name_of(host_of(entry)).eq_ignore_ascii_case(name) || is_in_range(name, entry);
        is_loopback(name) || self.0.iter().any(matches)
    }
}

/// Returns `true` if `host[:port]` includes a port.
pub(super) fn has_port(host: &str) -> bool {
    host.contains(':') && !host.ends_with(']')
}

/// Removes the scheme from a configured entry. Docker accepts and ignores a scheme there.
fn host_of(entry: &str) -> &str {
    entry.split_once("://").map_or(entry, |(_, host)| host).trim_end_matches('/')
}

/// Removes the port from `host[:port]`, and the brackets from an IPv6 address.
fn name_of(host: &str) -> &str {
    let name = host.rsplit_once(':').filter(|_| has_port(host)).map_or(host, |(name, _)| name);
    name.strip_circumfix('[', ']').unwrap_or(name)
}

fn is_loopback(name: &str) -> bool {
    name == "localhost" || name.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

fn is_in_range(name: &str, range: &str) -> bool {
    match (name.parse::<IpAddr>(), range.parse::<IpNet>()) {
        (Ok(address), Ok(range)) => range.contains(&address),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn configured() -> Vec<String> {
        ["http://cache.test:5000/", "192.0.2.0/24", "2001:db8::/32"].map(str::to_owned).to_vec()
    }

    #[test]
    fn entries_are_hosts_or_ranges() {
        for host in ["cache.test:5000", "192.0.2.7", "192.0.2.7:5000", "[2001:db8::1]", "[2001:db8::1]:5000"] {
            assert!(is_insecure(host, &configured()), "{host}");
        }
        for host in ["cache.test", "198.51.100.7:5000", "192.0.2.7.example.org", "[2001:db9::1]:5000"] {
            assert!(!is_insecure(host, &configured()), "{host}");
        }
    }

    #[test]
    fn other_hosts_are_still_verified() {
        let unverified = Unverified(configured());
        for name in ["cache.test", "192.0.2.7", "2001:db8::1", "localhost", "::1"] {
            assert!(unverified.contains(name), "{name}");
        }
        for name in ["auth.example.org", "cache.test.example.org", "198.51.100.7"] {
            assert!(!unverified.contains(name), "{name}");
        }
    }
}
