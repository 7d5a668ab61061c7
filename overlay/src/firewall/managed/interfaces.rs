//! The interface names that the rules of other firewalls refer to.

use std::collections::BTreeSet;
use std::net::IpAddr;

use futures::executor::block_on;
use rtnetlink::packet_route::link::LinkAttribute;

use crate::firewall::admission::ADMITTED_GROUP;
use crate::firewall::local::BRIDGE_GROUP;
use crate::firewall::rules::{SHORTCUT_GROUP, TUN_GROUP};
use crate::link::netlink::{LinkError, Netlink, name_of};
use crate::link::netns::Namespace;
use crate::link::{routing, veth};

/// Matches all our interfaces that have a default name.
pub(super) const WILDCARD: &str = "sh+";

#[derive(Debug, Default)]
pub(in crate::firewall) struct Interfaces {
    /// Our interfaces that the user has given another name.
    renamed: BTreeSet<String>,
    /// An interface of another program that the wildcard matches too.
    pub(super) similar: Option<String>,
    /// The interfaces on which clients and other nodes connect.
    pub(super) uplinks: BTreeSet<String>,
}

impl Interfaces {
    /// Lists the interfaces in the caller's network namespace. This call blocks.
    pub(in crate::firewall) fn read(nodes: &[IpAddr]) -> Result<Self, LinkError> {
        let links = block_on(Namespace::own()?.run(|| async { Netlink::open()?.links().await }))?;
        let groups = [TUN_GROUP, SHORTCUT_GROUP, BRIDGE_GROUP, ADMITTED_GROUP].map(LinkAttribute::Group);

        let mut interfaces = Self { uplinks: routing::uplinks(nodes), ..Self::default() };
        for link in &links {
            let name = name_of(link);
            if groups.iter().any(|group| link.attributes.contains(group)) {
                interfaces.add_own(name);
            } else if name.starts_with(veth::PREFIX) && !veth::is_host_name(name) {
                interfaces.similar = Some(name.to_owned());
            }
        }
        Ok(interfaces)
    }

    pub(super) fn add_own(&mut self, name: &str) {
        // We create no interface with other characters, and the name becomes part of a command.
        let is_valid = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if is_valid && !name.starts_with(veth::PREFIX) {
            self.renamed.insert(name.to_owned());
        }
    }

    /// Returns the names and wildcards that together match all our interfaces.
    pub(super) fn own(&self) -> impl Iterator<Item = &str> {
        [WILDCARD].into_iter().chain(self.renamed.iter().map(String::as_str))
    }

    /// Returns `true` if a name or a wildcard in a rule matches only our interfaces.
    pub(super) fn is_own(&self, pattern: &str) -> bool {
        self.own().any(|own| covers(own, pattern)) && self.similar.as_deref() != Some(pattern)
    }
}

/// Returns `true` if a name or a wildcard in a rule matches an interface.
pub(super) fn covers(pattern: &str, interface: &str) -> bool {
    match pattern.strip_suffix(['+', '*']) {
        Some(prefix) => interface.starts_with(prefix),
        None => pattern == interface,
    }
}
