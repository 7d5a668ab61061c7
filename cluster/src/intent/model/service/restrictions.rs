//! Keeps a rollback, or a client that knows no port addresses, from widening the access to a service.
//!
//! See `docs/internals/rollouts.md#restrictions`.

mod routes;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;
use core::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::intent::model::object::{NetworkSpec, ObjectName, Objects};
use crate::intent::model::service::ServiceSpec;
use crate::intent::model::service::clients::{self, ALLOW_LABEL, DEPLOY_KEYS_LABEL, TRUSTED_PROXIES_LABEL};
use crate::intent::model::service::https::options::{BASIC_AUTH_LABEL, PROXY_PROTOCOL_LABEL};
use crate::intent::model::service::https::{HTTPS_LABEL, Route};
use crate::intent::model::service::network::{Attachment, Outside, Port, Protocol, PublishMode};
use crate::limits::ATTACHMENTS_MAX;
use crate::name::Name;

/// The first format in which automatic rollbacks keep restrictions. Every node derives their result by itself.
pub(crate) const FORMAT_WITH_RESTRICTIONS: u16 = 19;

/// In the message of an update status, this precedes the restrictions that an automatic rollback keeps. Docker's
/// status has no other field for them.
pub const KEPT_SEPARATOR: &str = "; ";

/// The maximum number of restrictions that a message names. A range can have thousands of ports.
const NAMED_MAX: usize = 8;

/// A setting that stays as it is, because the other value would admit further clients.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Restriction {
    /// The port is limited to `address`, and not as in `wider`.
    Address { address: IpAddr, wider: Port },
    /// The port is not published again.
    Closed(Port),
    /// The label does not get the value `wider`. `None` stands for a missing label.
    Label { key: &'static str, kept: Option<String>, wider: Option<String> },
    /// The routes are not served again. `wider` is the label that lists them.
    Routes { closed: Vec<Route>, wider: String },
    /// The service stays on its internal networks, and does not join the networks in `wider`.
    Isolated { kept: Vec<ObjectName>, wider: Vec<ObjectName> },
}

/// What a rollback does with the networks of a service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Attachments {
    Restore,
    /// The service has only internal networks, and keeps them. Of its earlier networks, only the listed internal
    /// networks return, because the others would give it outbound access.
    KeepInternal(BTreeSet<ObjectName>),
}

impl Attachments {
    pub fn of(earlier: &ServiceSpec, current: &ServiceSpec, networks: &Objects<NetworkSpec>) -> Self {
        if !current.is_isolated(networks) || earlier.is_isolated(networks) {
            return Self::Restore;
        }
        Self::KeepInternal(earlier.internal_networks(networks).cloned().collect())
    }
}

/// The restrictions that a service keeps. The text names them, and the command that lifts them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restrictions {
    service: Name,
    kept: Vec<Restriction>,
}

impl ServiceSpec {
    /// Turns an earlier spec into the spec that a rollback from `current` restores. Every rollback comes through here.
    ///
    /// `others` are the current specs of the services that are rolled back together with this service.
    pub fn keep_restrictions(
        &mut self,
        current: &Self,
        others: &[&Self],
        attachments: &Attachments,
    ) -> Option<Restrictions> {
        // Ports and routes come first, because a label is only kept while it has something to protect.
        let mut kept = self.keep_ports(current, others);
        kept.extend(routes::keep(self, current, others));
        if let Attachments::KeepInternal(returning) = attachments {
            kept.extend(self.keep_networks(current, returning));
        }

        // A port or a route that returns from another service brings its protection along.
        for other in others.iter().filter(|other| other.name != current.name) {
            let takes_route = self.shares_route_with(other);
            if takes_route || self.shares_port_with(other) {
                kept.extend(self.keep_label(other, ALLOW_LABEL));
            }
            if takes_route {
                kept.extend(self.keep_label(other, BASIC_AUTH_LABEL));
            }
        }

        for key in [ALLOW_LABEL, BASIC_AUTH_LABEL, TRUSTED_PROXIES_LABEL, PROXY_PROTOCOL_LABEL, DEPLOY_KEYS_LABEL] {
            kept.extend(self.keep_label(current, key));
        }
        self.restrictions(kept)
    }

    /// Returns `true` if a return from `current` to this spec would escape an address, an allow list or an internal
    /// network, which cannot be kept on the host network.
    pub fn escapes_restrictions_of(&self, current: &Self, networks: &Objects<NetworkSpec>) -> bool {
        let is_restricted = current.labels.contains_key(ALLOW_LABEL)
            || current.is_isolated(networks)
            || current.endpoint.ports.iter().any(|port| port.address().is_some());
        self.task.container.host_network && !current.task.container.host_network && is_restricted
    }

    /// Gives each port without an address the address that it has in `current`. Use this for a spec from a client
    /// that cannot write addresses. Such a client opens a port with a name that ends with `@0.0.0.0`.
    pub fn keep_port_addresses(&mut self, current: &Self) -> Option<Restrictions> {
        if self.task.container.host_network {
            return None;
        }

        let counterparts = Counterparts::new(self, current, &[]);
        let mut kept = Vec::new();
        for port in self.endpoint.ports.iter_mut().filter(|port| !names_address(port)) {
            if let Some(counterpart) = counterparts.of(port) {
                kept.extend(keep_address(port, counterpart));
            }
        }
        self.restrictions(kept)
    }

    /// Returns `true` if the tasks have no outbound access. Without attachments, they use the default network.
    fn is_isolated(&self, networks: &Objects<NetworkSpec>) -> bool {
        !self.networks.is_empty() && self.internal_networks(networks).count() == self.networks.len()
    }

    fn internal_networks(&self, networks: &Objects<NetworkSpec>) -> impl Iterator<Item = &ObjectName> {
        let names = self.networks.iter().map(|attachment| &attachment.network);
        names.filter(|name| networks.get(*name).is_some_and(|network| network.spec.internal))
    }

    fn keep_networks(&mut self, current: &Self, returning: &BTreeSet<ObjectName>) -> Option<Restriction> {
        if self.task.container.host_network || self.networks == current.networks {
            return None;
        }

        let wider = self.networks.iter().map(|attachment| attachment.network.clone()).collect();
        self.networks.retain(|attachment| returning.contains(&attachment.network));
        for attachment in &current.networks {
            self.join(attachment);
        }
        let kept = self.networks.iter().map(|attachment| attachment.network.clone()).collect();
        Some(Restriction::Isolated { kept, wider })
    }

    /// Adds an attachment, unless the service is on that network already or has no room for another one.
    pub(crate) fn join(&mut self, attachment: &Attachment) {
        if self.networks.len() < ATTACHMENTS_MAX && self.networks.iter().all(|own| own.network != attachment.network) {
            self.networks.push(attachment.clone());
        }
    }

    fn shares_port_with(&self, other: &Self) -> bool {
        let theirs = other.endpoint.published();
        self.endpoint.ports.iter().filter_map(Port::outside).any(|outside| theirs.contains_key(&outside))
    }

    fn shares_route_with(&self, other: &Self) -> bool {
        let theirs: Vec<_> = other.https_routes().into_iter().flatten().map(|(route, _)| route).collect();
        self.https_routes().into_iter().flatten().any(|(route, _)| theirs.contains(&route))
    }

    /// Gives a label its value in `current`, unless this spec's value is at least as narrow.
    fn keep_label(&mut self, current: &Self, key: &'static str) -> Option<Restriction> {
        if !self.admits_more(current, key) {
            return None;
        }

        let kept = current.labels.get(key).cloned();
        let wider = match &kept {
            Some(value) => self.labels.insert(key.into(), value.clone()),
            None => self.labels.remove(key),
        };
        Some(Restriction::Label { key, kept, wider })
    }

    fn keep_ports(&mut self, current: &Self, others: &[&Self]) -> Vec<Restriction> {
        // Such tasks open their ports themselves, whatever the spec says.
        if self.task.container.host_network || current.task.container.host_network {
            return Vec::new();
        }

        let counterparts = Counterparts::new(self, current, others);
        let routed = routes_without_password(current, self);

        // An update that exchanges all ports, as for an image that listens elsewhere, has closed none on purpose.
        let is_exchanged = self.endpoint.ports.iter().all(|port| counterparts.of(port).is_none())
            && self.endpoint.ports.len() <= current.endpoint.ports.len() + routed.len();
        let narrowest = current.endpoint.ports.iter().find(|port| port.address().is_some());

        let mut kept = Vec::new();
        self.endpoint.ports.retain_mut(|port| {
            if let Some(counterpart) = counterparts.of(port) {
                kept.extend(keep_address(port, counterpart));
                return true;
            }
            if is_exchanged {
                kept.extend(narrowest.and_then(|narrowest| keep_address(port, narrowest)));
                return true;
            }

            let is_routed = port.protocol == Protocol::Tcp && routed.contains(&port.target);
            let stays_closed = port.outside().is_some() && !is_routed;
            if stays_closed {
                kept.push(Restriction::Closed(port.clone()));
            }
            !stays_closed
        });
        kept
    }

    /// Returns `true` if this spec's value of a label admits or trusts a client that `current` does not.
    fn admits_more(&self, current: &Self, key: &str) -> bool {
        let has_routes = self.labels.contains_key(HTTPS_LABEL);
        let is_exposed = has_routes || !self.endpoint.ports.is_empty();
        // The options of routes are removed together with the last route, which restricts nothing.
        let both_have_routes = has_routes && current.labels.contains_key(HTTPS_LABEL);

        match (key, current.labels.get(key), self.labels.get(key)) {
            (ALLOW_LABEL, Some(now), earlier) => is_exposed && earlier.is_none_or(|list| !clients::covers(now, list)),
            // Nothing shows whether another secret has fewer users.
            (BASIC_AUTH_LABEL, Some(now), earlier) => has_routes && earlier != Some(now),
            (TRUSTED_PROXIES_LABEL | PROXY_PROTOCOL_LABEL, now, Some(earlier)) => {
                both_have_routes && now.is_none_or(|list| !clients::covers(list, earlier))
            }
            (DEPLOY_KEYS_LABEL, None, Some(_)) => true,
            _ => false,
        }
    }

    fn restrictions(&self, kept: Vec<Restriction>) -> Option<Restrictions> {
        (!kept.is_empty()).then(|| Restrictions { service: self.name.clone(), kept })
    }
}

/// Finds the port that currently does the job of a port in the next spec.
struct Counterparts<'a> {
    by_number: BTreeMap<Outside, &'a Port>,
    /// The ports whose numbers the next spec lacks, by protocol and target.
    renumbered: BTreeMap<(Protocol, u16), &'a Port>,
}

impl<'a> Counterparts<'a> {
    fn new(next: &ServiceSpec, current: &'a ServiceSpec, others: &[&'a ServiceSpec]) -> Self {
        // The service's own ports come last, so that they replace the ports of others.
        let ports = others.iter().flat_map(|other| &other.endpoint.ports).chain(&current.endpoint.ports);
        let by_number = ports.filter_map(|port| Some((port.outside()?, port))).collect();

        let staying = next.endpoint.published();
        let mut renumbered: BTreeMap<_, &Port> = BTreeMap::new();
        for port in &current.endpoint.ports {
            if port.outside().is_some_and(|outside| !staying.contains_key(&outside)) {
                let known = renumbered.entry((port.protocol, port.target)).or_insert(port);
                if known.address().is_none() {
                    *known = port;
                }
            }
        }
        Self { by_number, renumbered }
    }

    fn of(&self, port: &Port) -> Option<&'a Port> {
        let same_number = port.outside().and_then(|outside| self.by_number.get(&outside));
        same_number.or_else(|| self.renumbered.get(&(port.protocol, port.target))).copied()
    }
}

/// Gives a port the address of its counterpart, unless the port's own address is at least as narrow.
fn keep_address(port: &mut Port, counterpart: &Port) -> Option<Restriction> {
    let address = counterpart.address()?;
    if port.address().is_some_and(|own| own == address || own.is_loopback()) {
        return None;
    }

    let wider = port.clone();
    // The port's own name may be too long to take an address.
    port.name.clone_from(&counterpart.name);
    Some(Restriction::Address { address, wider })
}

/// Unlike [`Port::address`], this is also `true` for `0.0.0.0`.
fn names_address(port: &Port) -> bool {
    port.name.rsplit_once('@').is_some_and(|(_, address)| address.parse::<IpAddr>().is_ok())
}

/// Returns the target ports that everyone reaches through a route in `current`, but through no route in `earlier`.
/// Such a route has taken the place of a published port.
fn routes_without_password(current: &ServiceSpec, earlier: &ServiceSpec) -> BTreeSet<u16> {
    if current.labels.contains_key(BASIC_AUTH_LABEL) {
        return BTreeSet::new();
    }
    &route_targets(current) - &route_targets(earlier)
}

fn route_targets(spec: &ServiceSpec) -> BTreeSet<u16> {
    spec.https_routes().into_iter().flatten().map(|(_, target)| target.port).collect()
}

impl Restriction {
    fn describe(&self) -> String {
        match self {
            Self::Address { address, wider } if wider.published == 0 => {
                format!("the port for {}/{} on {address}", wider.target, protocol_word(wider))
            }
            Self::Address { address, wider } => {
                format!("port {}/{} on {address}", wider.published, protocol_word(wider))
            }
            Self::Closed(port) => format!("port {}/{} closed", port.published, protocol_word(port)),
            Self::Label { key, kept: Some(value), .. } => format!("{key}={value:.200}"),
            Self::Label { key, kept: None, .. } => format!("{key} unset"),
            Self::Routes { closed, .. } => {
                let routes: Vec<String> = closed.iter().take(NAMED_MAX).map(Route::to_string).collect();
                format!("{} closed", routes.join(" and "))
            }
            Self::Isolated { .. } => "only internal networks".into(),
        }
    }

    /// Returns the option of `service update` that lifts the restriction.
    fn flag(&self) -> String {
        match self {
            Self::Address { wider, .. } => {
                let Port { published, target, .. } = wider;
                let published = if *published == 0 { String::new() } else { format!("{published}:") };
                let protocol = protocol_word(wider);
                format!("--publish-rm {published}{target}/{protocol} --publish-add {}", publish_value(wider))
            }
            Self::Closed(port) => format!("--publish-add {}", publish_value(port)),
            Self::Label { key, wider: Some(value), .. } => format!("--label-add '{key}={value}'"),
            Self::Label { key, wider: None, .. } => format!("--label-rm {key}"),
            Self::Routes { wider, .. } => format!("--label-add '{HTTPS_LABEL}={wider}'"),
            Self::Isolated { kept, wider } => {
                let left = kept.iter().filter(|name| !wider.contains(name)).map(|name| format!("--network-rm {name}"));
                let joined = wider.iter().filter(|name| !kept.contains(name));
                Vec::from_iter(left.chain(joined.map(|name| format!("--network-add {name}")))).join(" ")
            }
        }
    }
}

fn protocol_word(port: &Port) -> &'static str {
    match port.protocol {
        Protocol::Tcp => "tcp",
        Protocol::Udp => "udp",
        Protocol::Sctp => "sctp",
    }
}

fn publish_value(port: &Port) -> String {
    let Port { published, target, .. } = port;
    let protocol = protocol_word(port);
    match (port.mode, port.address()) {
        (PublishMode::Ingress, None) => format!("{published}:{target}/{protocol}"),
        (PublishMode::Ingress, Some(address)) => {
            format!("'{}:{target}/{protocol}'", SocketAddr::new(address, *published))
        }
        (PublishMode::Host, address) => {
            let address = address.map_or_default(|address| format!(",host_ip={address}"));
            format!("mode=host,published={published},target={target},protocol={protocol}{address}")
        }
    }
}

impl fmt::Display for Restrictions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let service = &self.service;
        let named = self.kept.iter().take(NAMED_MAX);
        let mut settings = Vec::from_iter(named.clone().map(Restriction::describe)).join(", ");
        let mut flags = Vec::from_iter(named.map(Restriction::flag)).join(" ");
        if self.kept.len() > NAMED_MAX {
            settings = format!("{settings} and {} more restrictions", self.kept.len() - NAMED_MAX);
            flags.push_str(" ...");
        }
        write!(
            f,
            "service {service} keeps {settings}: to admit more clients, run `shoal service update {flags} {service}`"
        )
    }
}

#[cfg(test)]
mod tests;
