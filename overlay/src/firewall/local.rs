//! The tables for local networks and for the published ports of standalone containers.
//!
//! `nft` creates the tables once, and all later changes are sent over netlink.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use shoal_sys::error_chain::chain;

use super::admission::{ADMITTED_GROUP, Admission, RETRY_MARK};
use super::batch::Fingerprint;
use super::changes::{Changes, Family, Field, Value, map_difference, set_difference};
use super::load_balancer::SPARE_DNS_PORT;
use super::managed::FirewallError;
use super::netlink::Netfilter;
use super::rules::{TASK_GROUP, link_groups};
use super::{batch, conntrack, nft};
use crate::link::notifications::Changed;
use crate::link::sysctl;
use crate::link::veth::RESOLVER;
use crate::packet::{TCP, UDP};

/// The interface group of bridges.
pub(crate) const BRIDGE_GROUP: u32 = TASK_GROUP + 3;
/// The interface group of the ports of bridges.
pub(crate) const PORT_GROUP: u32 = TASK_GROUP + 4;
/// The conntrack mark of the connections that the table for tasks must let pass: to the published ports of containers,
/// and from chosen containers to the cloud metadata service.
pub(super) const PUBLISHED_MARK: u32 = 0x0400_0000;

pub(super) const NAME: &str = "shoal_local";
const FAMILIES: &[libc::c_int] = &[libc::NFPROTO_INET, libc::NFPROTO_BRIDGE];
const TABLES: &str = include_str!("local.nft");
/// Deletes the tables, and succeeds even if they do not exist.
const REMOVE: &str = "add table inet shoal_local\ndelete table inet shoal_local\n\
                      add table bridge shoal_local\ndelete table bridge shoal_local\n";

/// The variable contents of the tables.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalPolicy {
    /// The bridges, by interface index.
    pub bridges: BTreeMap<u32, BridgePolicy>,
    pub ports: BTreeSet<PortForward>,
    /// The addresses of the containers that may access the cloud metadata service.
    pub metadata: BTreeSet<IpAddr>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BridgePolicy {
    /// The first IPv4 address of the bridge. DNS queries are redirected to [`SPARE_DNS_PORT`] on this address.
    pub resolver: IpAddr,
    pub is_internal: bool,
    /// Whether the containers are kept from reaching each other.
    pub is_isolated: bool,
    pub masquerades: bool,
}

/// A DNAT rule. Both addresses have the same IP version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortForward {
    pub is_udp: bool,
    /// An unspecified address stands for all addresses of the host.
    pub host: SocketAddr,
    pub container: SocketAddr,
}

impl PortForward {
    fn protocol(self) -> u8 {
        if self.is_udp { UDP } else { TCP }
    }
}

/// The tables could not be loaded or removed. They are unchanged.
#[derive(Debug, thiserror::Error)]
#[error("cannot change the firewall rules for containers: {0}")]
pub struct RulesError(String);

/// Keeps the tables in line with a [`LocalPolicy`]. The tables remain when this is dropped.
#[derive(Debug, Default)]
pub struct LocalFirewall {
    /// The socket stays open, because closing it waits for the kernel to free the deleted elements.
    netfilter: Option<Netfilter>,
    loaded: Option<LocalPolicy>,
    fingerprint: Fingerprint,
    admission: Admission,
    admission_error: Option<FirewallError>,
}

impl LocalFirewall {
    /// Returns `true` if this policy was the last to be applied.
    pub fn has(&self, policy: &LocalPolicy) -> bool {
        self.loaded.as_ref() == Some(policy) && self.admission.is_known()
    }

    /// Fails if the kernel does not forward the external clients of the last policy.
    pub fn check_admission(&self) -> Result<(), RulesError> {
        let Some(error) = &self.admission_error else { return Ok(()) };
        Err(RulesError(format!("{}; containers do not see the addresses of their clients", chain(error))))
    }

    /// Applies a policy. This call blocks.
    pub fn apply(&mut self, next: LocalPolicy) -> Result<(), RulesError> {
        // The daemon's proxy serves the clients if this fails, so containers can still start. It comes first, so that
        // no client reaches the proxy while the tables of an earlier daemon are replaced.
        let ports = next.ports.iter().map(|port| (port.protocol(), port.host)).collect();
        self.admission_error = self.admission.apply(ports, &mut self.netfilter).err();

        let current = self.loaded.take().filter(|current| *current == next || self.change(&current.changes(&next)));
        if current.is_none() {
            nft::load(&next.script()).map_err(|error| RulesError(error.to_string()))?;
            self.fingerprint = Fingerprint::read(NAME, FAMILIES);
        }

        // A UDP client that keeps sending would otherwise stay with its previous destination.
        let current = current.unwrap_or_default();
        let changed = current.ports.symmetric_difference(&next.ports).filter(|port| port.is_udp);
        let ports: BTreeSet<u16> = changed.map(|port| port.host.port()).collect();
        if !ports.is_empty()
            && let Err(error) = conntrack::delete_flows_to_host(&ports)
        {
            tracing::warn!(%error, "cannot clean up the conntrack table, so UDP clients may not reach a container");
        }

        self.loaded = Some(next);
        Ok(())
    }

    /// Restores IP forwarding, and makes the next call of [`Self::apply`] restore the tables if they are damaged.
    /// `changed` is empty for a periodic check.
    pub fn check(&mut self, changed: &Changed) {
        if self.loaded.is_some()
            && let Err(error) = sysctl::enable_forwarding()
        {
            tracing::warn!(%error, "containers have no outbound access");
        }

        self.admission.check(changed);
        let is_damaged = changed.has_packet_rules() && self.fingerprint.is_damaged();
        let is_missing = changed.is_empty() && !batch::has_named_table(NAME, Family::Inet);
        if (is_damaged || is_missing) && self.loaded.take().is_some() {
            tracing::warn!("another program removed the firewall rules for containers: restoring them");
        }
    }

    /// Removes the tables if they exist. This call blocks.
    pub fn remove(&mut self) -> Result<(), RulesError> {
        *self = Self::default();
        self.admission.remove().map_err(|error| RulesError(chain(&error)))?;
        nft::load(REMOVE).map_err(|error| RulesError(error.to_string()))
    }

    /// Applies changes over netlink. Returns `false` if that fails, in which case the tables must be created again.
    fn change(&mut self, changes: &Changes) -> bool {
        batch::try_apply(NAME, &mut self.netfilter, changes)
    }
}

impl LocalPolicy {
    fn script(&self) -> String {
        let words = [
            ("BRIDGES", BRIDGE_GROUP.to_string()),
            ("PORTS", PORT_GROUP.to_string()),
            ("ADMITTED", ADMITTED_GROUP.to_string()),
            ("RETRY", RETRY_MARK.to_string()),
            ("LINKS", link_groups()),
            ("RESOLVER", RESOLVER.to_string()),
            ("DNS_PORT", SPARE_DNS_PORT.to_string()),
            ("UNMARK", (!PUBLISHED_MARK).to_string()),
            ("MARK", PUBLISHED_MARK.to_string()),
        ];
        let tables = words.iter().fold(TABLES.to_owned(), |text, (word, value)| text.replace(word, value));
        REMOVE.to_owned() + &tables + &Self::default().changes(self).script_for(NAME)
    }

    fn changes(&self, next: &Self) -> Changes {
        let mut changes = Changes::default();

        for (verb, index, bridge) in map_difference(&self.bridges, &next.bridges) {
            let index = Field::Interface(*index);
            for (set, is_member, key) in [
                ("same", !bridge.is_isolated, &[index, index][..]),
                ("internal", bridge.is_internal, &[index]),
                ("masqueraded", bridge.masquerades, &[index]),
                ("resolvers", true, &[Field::Address(bridge.resolver)]),
            ] {
                if is_member {
                    changes.push(verb, Family::Inet, set, key, Value::None);
                }
            }
        }

        for (verb, address) in set_difference(&self.metadata, &next.metadata) {
            let set = if address.is_ipv4() { "metadata4" } else { "metadata6" };
            changes.push(verb, Family::Inet, set, &[Field::Address(*address)], Value::None);
        }

        for (verb, port @ PortForward { host, container, .. }) in set_difference(&self.ports, &next.ports) {
            let key = [Field::Address(host.ip()), Field::Protocol(port.protocol()), Field::Port(host.port())];
            let (addresses, ports, key) = match (host.ip().is_unspecified(), host.is_ipv4()) {
                (true, true) => ("any_address4", "any_port4", &key[1..]),
                (true, false) => ("any_address6", "any_port6", &key[1..]),
                (false, true) => ("one_address4", "one_port4", &key[..]),
                (false, false) => ("one_address6", "one_port6", &key[..]),
            };
            changes.push(verb, Family::Inet, addresses, key, Value::Field(Field::Address(container.ip())));
            changes.push(verb, Family::Inet, ports, key, Value::Field(Field::Port(container.port())));
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::firewall::testing::in_new_namespace;

    #[test]
    #[ignore = "needs root"]
    fn netlink_deletes_the_elements_that_nft_added() {
        in_new_namespace(|| {
            let resolver = [172, 17, 0, 1].into();
            let bridge = BridgePolicy { resolver, is_internal: true, is_isolated: false, masquerades: true };
            let ports = ["0.0.0.0:80", "192.0.2.1:81", "[::]:80", "[2001:db8::1]:81"].map(|host| {
                let host: SocketAddr = host.parse().unwrap();
                let container = if host.is_ipv4() { "172.17.0.2:8080" } else { "[fd00::2]:8080" };
                PortForward { is_udp: true, host, container: container.parse().unwrap() }
            });
            let policy =
                LocalPolicy { bridges: [(7, bridge)].into(), ports: ports.into(), metadata: [resolver].into() };

            let mut firewall = LocalFirewall::default();
            firewall.apply(policy.clone()).unwrap();
            assert!(firewall.change(&policy.changes(&LocalPolicy::default())));
            assert!(firewall.change(&LocalPolicy::default().changes(&policy)));

            firewall.remove().unwrap();
            assert_eq!(nft::run(&["list", "tables"], "").unwrap(), "");
        });
    }
}
