//! Makes the host's firewall decide on the external clients of standalone containers.
//!
//! The first packet of a connection is not translated, so it passes the input chains of all tables. If they accept it,
//! it returns through a [`Shortcut`], and only then do the [local tables](super::local) translate it. Without these
//! rules, such clients reach the daemon's proxy, so the host's firewall still applies.
//!
//! A forward rule that names an input interface would not match the packet on the shortcut. On such an interface, the
//! first packet only admits its client, and the client's next packet is translated directly.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use futures::executor::block_on;

use super::batch::{self, Fingerprint};
use super::changes::{Changes, Family, Field, Value, set_difference};
use super::foreign;
use super::forward_rules::{Selected, filtered_interfaces};
use super::local::BRIDGE_GROUP;
use super::managed::FirewallError;
use super::netlink::Netfilter;
use super::nft;
use super::rules::{SHORTCUT_GROUP, TASK_GROUP, TUN_GROUP};
use crate::ingress::routes::JUMBO_V4;
use crate::ingress::shortcut::Shortcut;
use crate::link::netlink::{LinkError, Netlink};
use crate::link::netns::Namespace;
use crate::link::notifications::Changed;

/// The interface group of the shortcut, on which only admitted clients arrive.
pub(crate) const ADMITTED_GROUP: u32 = TASK_GROUP + 5;
/// The packet mark of these clients while another firewall checks their reverse path.
pub(crate) const ADMITTED_MARK: u32 = 0x1000_0000;
/// The packet mark of a client that must send its first packet again.
pub(super) const RETRY_MARK: u32 = 0x2000_0000;

const NAME: &str = "shoal_ports";
const FAMILIES: &[libc::c_int] = &[libc::NFPROTO_IPV4, libc::NFPROTO_IPV6];
const TABLE: &str = include_str!("admission.nft");
/// Deletes the tables, and succeeds even if they do not exist.
const REMOVE: &str = "add table ip shoal_ports\ndelete table ip shoal_ports\n\
                      add table ip6 shoal_ports\ndelete table ip6 shoal_ports\n";
/// The address of the shortcut. A loopback address cannot hide any other host.
const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 79, 46, 1);

/// The number of a protocol, and a socket address of the host. An unspecified address stands for all addresses.
pub(super) type HostPort = (u8, SocketAddr);

/// Keeps the tables and the shortcut in line with the published ports. Both are created for the first port.
#[derive(Debug, Default)]
pub(super) enum Admission {
    /// An earlier daemon may have left rules, or the rules are damaged.
    #[default]
    Unknown,
    Absent,
    Loaded(Loaded),
}

#[derive(Debug)]
pub(super) struct Loaded {
    ports: BTreeSet<HostPort>,
    /// The indexes of the shortcut's ends. The rules store the index instead of the name.
    ends: [u32; 2],
    /// The interfaces by which another firewall filters forwarded packets.
    filtered: BTreeSet<Selected>,
    fingerprint: Fingerprint,
}

impl Admission {
    pub(super) fn is_known(&self) -> bool {
        !matches!(self, Self::Unknown)
    }

    /// Sets the ports. The state is unknown after a failure. This call blocks.
    pub(super) fn apply(
        &mut self,
        ports: BTreeSet<HostPort>,
        netfilter: &mut Option<Netfilter>,
    ) -> Result<(), FirewallError> {
        match self {
            Self::Absent if ports.is_empty() => return Ok(()),
            Self::Unknown if ports.is_empty() => return self.remove(),
            Self::Loaded(loaded) => {
                if loaded.ports == ports || batch::try_apply(NAME, netfilter, &changes(&loaded.ports, &ports)) {
                    loaded.ports = ports;
                    return Ok(());
                }
            }
            Self::Absent | Self::Unknown => {}
        }

        *self = Self::Unknown;
        let ends = set_shortcut()?;
        let filtered = filtered_interfaces(&nft::ruleset()?);
        nft::load(&script(&ports, &filtered))?;
        *self = Self::Loaded(Loaded { ports, ends, filtered, fingerprint: Fingerprint::read(NAME, FAMILIES) });
        Ok(())
    }

    /// Repairs the shortcut, and makes the next call of [`Self::apply`] restore the tables if that is needed.
    pub(super) fn check(&mut self, changed: &Changed) {
        let Self::Loaded(Loaded { ends, filtered, fingerprint, .. }) = self else { return };

        let is_affected = changed.has_routing() || ends.iter().any(|end| changed.has_interface(*end));
        let is_replaced = is_affected && !set_shortcut().is_ok_and(|current| current == *ends);
        let is_damaged = changed.has_packet_rules() && fingerprint.is_damaged();
        let is_missing = changed.is_empty() && !batch::has_named_table(NAME, Family::V4);
        let is_outdated = (changed.has_packet_rules() || changed.has_foreign_rules())
            && nft::ruleset().is_ok_and(|ruleset| filtered_interfaces(&ruleset) != *filtered);
        if is_replaced || is_damaged || is_missing || is_outdated {
            *self = Self::Unknown;
        }
    }

    /// Removes the tables and the shortcut if they exist. This call blocks.
    pub(super) fn remove(&mut self) -> Result<(), FirewallError> {
        *self = Self::Unknown;
        if [Family::V4, Family::V6].into_iter().any(|family| batch::has_named_table(NAME, family)) {
            nft::load(REMOVE)?;
        }
        block_on(Namespace::own()?.run(|| async { Shortcut::CONTAINERS.remove(&Netlink::open()?).await }))?;

        *self = Self::Absent;
        Ok(())
    }
}

fn set_shortcut() -> Result<[u32; 2], LinkError> {
    block_on(Namespace::own()?.run(|| async { Shortcut::CONTAINERS.set(&Netlink::open()?, Some(ADDRESS)).await }))
}

/// Returns `true` if another firewall may be keeping all clients from some port.
pub(super) fn has_knocked(netfilter: &mut Netfilter) -> io::Result<bool> {
    Ok(batch::has_elements(NAME, netfilter, Family::V4, "knocked")?
        || batch::has_elements(NAME, netfilter, Family::V6, "knocked")?)
}

/// Returns the published ports at which all recent clients were blocked, in the format of `nft`. This call blocks.
pub(super) fn knocked() -> String {
    let mut knocked = String::new();
    for family in ["ip", "ip6"] {
        // The tables do not exist until a container publishes a port.
        let list = |set| nft::run(&["list", "set", family, NAME, set], "").unwrap_or_default();
        let blocked = list("knocked");
        let blocked = foreign::listed_ports(&blocked);
        if blocked.is_empty() {
            continue;
        }

        // The element of a port outlives its container.
        let published = list("any_address") + &list("one_address");
        let ports = &blocked & &foreign::listed_ports(&published);
        knocked.extend(ports.into_iter().map(|(port, protocol)| format!(" {protocol} . {port} ")));
    }
    knocked
}

/// Forgets on which ports clients were blocked.
pub(super) fn forget_knocked() {
    // The sets may not exist, and their elements also expire.
    let _ = nft::load(&format!("flush set ip {NAME} knocked\nflush set ip6 {NAME} knocked\n"));
}

fn script(ports: &BTreeSet<HostPort>, filtered: &BTreeSet<Selected>) -> String {
    let shortcut = Shortcut::CONTAINERS;
    let own = format!("{{ {TASK_GROUP}, {TUN_GROUP}, {SHORTCUT_GROUP}, {BRIDGE_GROUP}, {ADMITTED_GROUP} }}");
    let template = TABLE.replace("OWN", &own).replace("SENDER", &format!("{:?}", shortcut.sender));

    let mut script = REMOVE.to_owned();
    for (family, address, unroutable, peer) in [
        ("ip", "ipv4_addr", "169.254.0.0/16", JUMBO_V4.to_string()),
        ("ip6", "ipv6_addr", "fe80::/10", shortcut.peer_v6.to_string()),
    ] {
        let table = template.replace("FAMILY", family).replace("ADDRESS", address);
        script += &table.replace("UNROUTABLE", unroutable).replace("PEER", &peer);
        for condition in filtered.iter().map(Selected::condition) {
            script +=
                &format!("add rule {family} {NAME} filtered {condition} meta mark set meta mark or {RETRY_MARK}\n");
        }
    }

    // firewalld's reverse path filter has the priority `filter + 10`, and looks the source up with the packet's mark.
    for (chain, priority, change) in [
        ("before_source_check", 5, format!("or {ADMITTED_MARK}")),
        ("after_source_check", 15, format!("and {}", !ADMITTED_MARK)),
    ] {
        script += &format!(
            "add chain ip6 {NAME} {chain} {{ type filter hook prerouting priority filter + {priority}; }}\n\
             add rule ip6 {NAME} {chain} iifgroup {ADMITTED_GROUP} meta mark set meta mark {change}\n"
        );
    }
    script + &changes(&BTreeSet::new(), ports).script_for(NAME)
}

fn changes(current: &BTreeSet<HostPort>, next: &BTreeSet<HostPort>) -> Changes {
    let mut changes = Changes::default();
    for (verb, (protocol, host)) in set_difference(current, next) {
        let key = [Field::Address(host.ip()), Field::Protocol(*protocol), Field::Port(host.port())];
        let (set, key) =
            if host.ip().is_unspecified() { ("any_address", &key[1..]) } else { ("one_address", &key[..]) };
        changes.push(verb, Family::of(host.ip()), set, key, Value::None);
    }
    changes
}

#[cfg(test)]
mod tests;
