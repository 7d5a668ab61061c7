//! The networks, aliases and published ports of a service.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::dotted::DottedName;
use super::{SpecError, port_ranges};
pub use crate::address::Protocol;
use crate::intent::model::object::ObjectName;
use crate::limits::{ATTACHMENTS_MAX, BASE_PORTS_MAX, NAME_BYTES_MAX, PORTS_MAX};
use crate::name::Name;

/// The first format in which a port can be limited to any host address. Earlier releases know only loopback addresses,
/// and would open the port to everyone.
pub const FORMAT_WITH_PORT_ADDRESSES: u16 = 19;

/// A service's attachment to one network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    pub network: ObjectName,
    /// Additional DNS names of the service on this network.
    pub aliases: Vec<Name>,
    /// Additional DNS names that contain dots.
    #[serde(with = "crate::wire::extension::outside_base", default)]
    pub dotted_aliases: Vec<DottedName>,
}

impl Attachment {
    /// Creates an attachment without dotted aliases.
    pub fn new(network: ObjectName, aliases: Vec<Name>) -> Self {
        Self { network, aliases, dotted_aliases: Vec::new() }
    }

    /// Returns all aliases as they were written.
    pub fn all_aliases(&self) -> impl Iterator<Item = &str> {
        self.aliases.iter().map(Name::as_str).chain(self.dotted_aliases.iter().map(DottedName::as_str))
    }
}

/// Describes how clients reach a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    pub mode: EndpointMode,
    /// The published ports.
    #[serde(with = "port_ranges::base")]
    pub ports: Vec<Port>,
}

/// The protocol and number of a published port, as external clients see it.
pub type Outside = (Protocol, u16);

/// Determines which addresses the service's DNS name resolves to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum EndpointMode {
    /// One virtual address that balances over all tasks.
    #[default]
    Vip,
    /// The addresses of all tasks.
    DnsRr,
}

/// A published port of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Port {
    /// An optional name, which may be empty. It can end with a host address, see [`split_port_name`].
    pub name: String,
    pub protocol: Protocol,
    /// The port on which the tasks listen. Never 0.
    pub target: u16,
    /// The external port. 0 asks the node that writes the spec to choose a port. SCTP ports stay 0 and are not opened.
    pub published: u16,
    pub mode: PublishMode,
}

/// Determines the nodes on which a published port is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PublishMode {
    /// Every node accepts connections and forwards them to a task on any node.
    Ingress,
    /// Only nodes that run a task accept connections, each for its own task.
    Host,
}

impl Endpoint {
    /// Returns the mode of each port that this endpoint publishes.
    pub fn published(&self) -> BTreeMap<Outside, PublishMode> {
        self.ports.iter().filter_map(|port| Some((port.outside()?, port.mode))).collect()
    }

    /// Returns `true` if any port is published in host mode, which limits the service to one task per node.
    pub fn is_on_hosts(&self) -> bool {
        self.ports.iter().any(|port| port.mode == PublishMode::Host)
    }
}

impl Endpoint {
    /// Returns the published ports on which a task always listens. Servers for FTP and media open the ports of a range
    /// on demand, so those are left out.
    pub fn steady_ports(&self) -> Vec<&Port> {
        /// This many consecutive ports count as a range.
        const RANGE_PORTS_MIN: usize = 4;

        let mut ports: Vec<&Port> = self.ports.iter().filter(|port| port.outside().is_some()).collect();
        ports.sort_by_key(|port| (port.protocol, port.target));
        let runs = ports.chunk_by(|one, next| one.protocol == next.protocol && next.target - one.target == 1);
        runs.filter(|run| run.len() < RANGE_PORTS_MIN).flatten().copied().collect()
    }
}

impl super::Service {
    /// Returns the ports of the tasks to which the newest spec sends clients, from published ports and HTTPS routes.
    pub fn client_ports(&self) -> impl Iterator<Item = (Protocol, u16)> {
        let published = self.spec.endpoint.steady_ports().into_iter().map(|port| (port.protocol, port.target));
        published.chain(self.https_claims().map(|(_, target, _)| (Protocol::Tcp, target.port)))
    }
}

impl Port {
    /// Returns the external port, or `None` if it has no number or uses SCTP, which nodes do not open.
    pub fn outside(&self) -> Option<Outside> {
        (self.published != 0 && self.protocol != Protocol::Sctp).then_some((self.protocol, self.published))
    }

    /// Returns the host address to which the port is limited, or `None` if it is open on all addresses.
    pub fn address(&self) -> Option<IpAddr> {
        split_port_name(&self.name).1
    }

    /// Limits the port to a host address, or opens it on all addresses. The rest of its name stays.
    pub fn set_address(&mut self, address: Option<IpAddr>) {
        self.name = join_port_name(split_port_name(&self.name).0, address);
    }
}

/// Splits a port's name such as `sql@127.0.0.1` into the name itself and the host address.
///
/// Docker's API has no field for the address. Unlike a label, the name stays with its port in every update, merge and
/// rollback, so none of them can make the port public by accident.
pub fn split_port_name(text: &str) -> (&str, Option<IpAddr>) {
    if let Some((name, address)) = text.rsplit_once('@')
        && let Ok(address) = address.parse::<IpAddr>()
    {
        let address = address.to_canonical();
        return (name, (!address.is_unspecified()).then_some(address));
    }
    (text, None)
}

/// Returns the name of a port that is limited to a host address. This is the inverse of [`split_port_name`].
pub fn join_port_name(name: &str, address: Option<IpAddr>) -> String {
    match address {
        Some(address) => format!("{name}@{address}"),
        None => name.to_string(),
    }
}

/// Validates the number of networks, aliases and ports, and rejects duplicates.
pub(super) fn check(networks: &[Attachment], endpoint: &Endpoint) -> Result<(), SpecError> {
    let aliases = networks.iter().map(|attachment| attachment.all_aliases().count()).max().unwrap_or_default();
    for (what, count, limit) in [
        ("networks", networks.len(), ATTACHMENTS_MAX),
        ("aliases", aliases, ATTACHMENTS_MAX),
        ("ports", endpoint.ports.len(), PORTS_MAX),
    ] {
        if count > limit {
            let reason = format!("too many ({count}); a service may have at most {limit}");
            return Err(SpecError::Option { what, reason });
        }
    }

    let mut seen = BTreeSet::new();
    for attachment in networks {
        if !seen.insert(&attachment.network) {
            let reason = format!("{} is listed twice", attachment.network);
            return Err(SpecError::Option { what: "network", reason });
        }
    }

    check_ports(endpoint)
}

fn check_ports(endpoint: &Endpoint) -> Result<(), SpecError> {
    let bad = |reason: String| Err(SpecError::Option { what: "port", reason });
    let mut seen = BTreeSet::new();
    for port in &endpoint.ports {
        if port.target == 0 || port.name.len() > NAME_BYTES_MAX {
            return bad(format!(
                "a target port must not have the number 0, and its name may have at most {NAME_BYTES_MAX} bytes"
            ));
        }
        if port.published != 0 && !seen.insert((port.published, port.protocol)) {
            return bad(format!(
                "{} is published twice, and a port can have only one target and one address: remove one of the two, \
                 or give it another number",
                port.published
            ));
        }
        if endpoint.mode == EndpointMode::DnsRr && port.mode == PublishMode::Ingress {
            return bad("endpoint mode dnsrr requires ports to be published with mode=host".to_string());
        }
    }

    Ok(())
}

/// Returns an upper bound on the size of the text in the networks and ports, in bytes.
pub(super) fn weight(networks: &[Attachment], endpoint: &Endpoint) -> usize {
    let names = |attachment: &Attachment| {
        let aliases = attachment.all_aliases().map(|alias| alias.len() + 8).sum::<usize>();
        attachment.network.as_str().len() + aliases + 8
    };

    let ranges = port_ranges::beyond_base(&endpoint.ports);
    let stored = endpoint.ports.iter().take(BASE_PORTS_MAX).chain(ranges.iter().map(|range| &range.first));
    networks.iter().map(names).sum::<usize>() + stored.map(|port| port.name.len() + 16).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;

    fn port(target: u16, published: u16, mode: PublishMode) -> Port {
        Port { name: String::new(), protocol: Protocol::Tcp, target, published, mode }
    }

    #[test]
    fn address_is_stored_in_the_name() {
        let mut port = Port { name: "me@home".to_string(), ..port(80, 8080, PublishMode::Ingress) };
        for text in ["127.0.0.1", "100.64.0.5", "fd00::5", ""] {
            let address = text.parse().ok();
            port.set_address(address);
            assert_eq!(split_port_name(&port.name), ("me@home", address));
        }

        assert_eq!(split_port_name("sql@0.0.0.0"), ("sql", None));
        assert_eq!(split_port_name("@::ffff:192.0.2.1"), ("", Some([192, 0, 2, 1].into())));
    }

    #[test]
    fn invalid_ports_and_networks_are_rejected() {
        let endpoint = |ports| Endpoint { mode: EndpointMode::Vip, ports };
        let one = port(80, 8080, PublishMode::Ingress);
        assert!(check(&[], &endpoint(vec![one.clone(), port(80, 0, PublishMode::Ingress)])).is_ok());
        assert!(check(&[], &endpoint(vec![one.clone(), port(81, 8080, PublishMode::Host)])).is_err());
        let udp = Port { protocol: Protocol::Udp, ..one.clone() };
        assert!(check(&[], &endpoint(vec![one.clone(), udp])).is_ok());
        assert!(check(&[], &endpoint(vec![port(0, 1, PublishMode::Host)])).is_err());

        let without_vip = Endpoint { mode: EndpointMode::DnsRr, ports: vec![one] };
        assert!(check(&[], &without_vip).unwrap_err().to_string().contains("mode=host"));

        let on = |name: &str| Attachment::new(ObjectName::new(name).unwrap(), Vec::new());
        assert!(check(&[on("a"), on("b")], &Endpoint::default()).is_ok());
        assert!(check(&[on("a"), on("a")], &Endpoint::default()).is_err());
        let many: Vec<Attachment> = (0..=ATTACHMENTS_MAX).map(|number| on(&format!("n{number}"))).collect();
        assert!(check(&many, &Endpoint::default()).unwrap_err().to_string().contains("too many"));
    }
}
