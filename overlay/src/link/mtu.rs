//! The MTU of a task's link and of its routes.
//!
//! An MTU above the default applies only to the cluster's own addresses. Other destinations keep the default, because
//! their paths rarely carry jumbo frames, and a task does not learn the path MTU to the clients of a published port.

use std::net::Ipv6Addr;

use ipnet::{Ipv4Net, Ipv6Net};
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteMetric};
use shoal_cluster::address::Pool;

use crate::MTU;

/// The length of the prefix that all IPv6 addresses in a cluster share.
const CLUSTER_PREFIX_V6: u8 = 32;

#[derive(Clone, Copy, Debug)]
pub(crate) struct TaskMtu {
    /// The MTU of the link.
    pub(crate) bytes: u16,
    pub(crate) pool: Pool,
}

impl TaskMtu {
    fn is_jumbo(self) -> bool {
        self.bytes > MTU
    }

    /// Limits a task's default route to the default MTU.
    pub(super) fn limit(self, mut route: RouteMessage) -> RouteMessage {
        if self.is_jumbo() {
            route.attributes.push(RouteAttribute::Metrics(vec![RouteMetric::Mtu(MTU.into())]));
        }
        route
    }

    /// Returns the cluster's IPv4 network, if it needs a route of its own. That route follows the link's MTU, so it
    /// can stay when the MTU is lowered again.
    pub(super) fn jumbo_network_v4(self) -> Option<Ipv4Net> {
        self.is_jumbo().then(|| Ipv4Net::new_assert(self.pool.network(), self.pool.prefix()))
    }

    /// Like [`Self::jumbo_network_v4`], for a task with this IPv6 address.
    pub(super) fn jumbo_network_v6(self, address: Ipv6Addr) -> Option<Ipv6Net> {
        self.is_jumbo().then(|| Ipv6Net::new_assert(address, CLUSTER_PREFIX_V6).trunc())
    }
}
