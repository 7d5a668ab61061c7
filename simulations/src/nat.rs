//! Models the paths that the overlay finds between nodes behind routers: direct, through a relay, or none.
//!
//! The overlay itself does not run in the simulator. This model gives the cores its delays and outages, and drops the
//! messages that TCP would only delay.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The time until the nodes that used a failed relay have switched to another relay.
const FAILOVER_US: u64 = 3_000_000;
/// The time until the tunnels of a node work again after its router has changed or dropped its mappings.
const REMAP_US: u64 = 1_500_000;

/// The behaviour of a router, from the most to the least permissive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Router {
    /// Forwards all ports, as in a cloud.
    OneToOne,
    /// Keeps the source port, so hole punching works.
    Preserving,
    /// Chooses a new port for each destination.
    Randomising,
}

/// The routers in front of all nodes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Topology {
    pub(crate) now_us: u64,
    /// The nodes that no node may declare down.
    pub(crate) expected_up: BTreeSet<usize>,
    sites: BTreeMap<usize, Site>,
    /// The time at which each node that is not running has stopped.
    stopped_us: BTreeMap<usize, u64>,
}

/// The position of a node that is behind NAT.
#[derive(Clone, Debug)]
struct Site {
    /// The first node in the same LAN.
    lan: usize,
    /// The least permissive router between the node and the internet.
    router: Router,
    offline_until_us: u64,
}

impl Topology {
    /// Puts the nodes behind one more router.
    pub(crate) fn add_router(&mut self, nodes: &[usize], router: Router) {
        for node in nodes {
            let site = self.sites.entry(*node).or_insert(Site { lan: nodes[0], router, offline_until_us: 0 });
            site.router = site.router.max(router);
        }
    }

    /// Invalidates the mappings of the router in front of `node`.
    pub(crate) fn remap(&mut self, node: usize) {
        let lan = self.sites.get(&node).map(|site| site.lan);
        for site in self.sites.values_mut().filter(|site| Some(site.lan) == lan) {
            site.offline_until_us = self.now_us + REMAP_US;
        }
    }

    pub(crate) fn set_running(&mut self, node: usize, is_running: bool) {
        if is_running {
            self.stopped_us.remove(&node);
        } else {
            self.stopped_us.insert(node, self.now_us);
        }
    }

    /// Returns the number of links on the path between two of `nodes` nodes, or `None` if there is no path.
    pub(crate) fn hops(&self, a: usize, b: usize, nodes: usize) -> Option<u64> {
        if self.sites.is_empty() || self.is_direct(a, b) {
            return Some(1);
        }

        let is_abandoned = |relay| self.stopped_us.get(&relay).is_some_and(|at| at + FAILOVER_US <= self.now_us);
        let relay =
            (0..nodes).find(|&relay| self.is_direct(a, relay) && self.is_direct(relay, b) && !is_abandoned(relay))?;
        (!self.stopped_us.contains_key(&relay)).then_some(2)
    }

    /// Returns `true` if a router translates the traffic between two nodes. The daemon then counts neither a silent
    /// tunnel nor a lost connection as evidence of a failure.
    pub(crate) fn crosses_nat(&self, a: usize, b: usize) -> bool {
        let lan = |node| self.sites.get(&node).map(|site| site.lan);
        lan(a) != lan(b)
    }

    fn is_direct(&self, a: usize, b: usize) -> bool {
        let sites = [a, b].map(|node| self.sites.get(&node));
        let is_online = sites.iter().flatten().all(|site| site.offline_until_us <= self.now_us);
        let [Some(a), Some(b)] = sites else { return is_online };

        let can_connect = a.router.min(b.router) == Router::OneToOne || a.router.max(b.router) == Router::Preserving;
        a.lan == b.lan || is_online && can_connect
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn randomising_router_needs_a_running_relay() {
        let mut topology = Topology::default();
        topology.add_router(&[2], Router::Preserving);
        topology.add_router(&[3], Router::Preserving);
        assert_eq!(topology.hops(2, 3, 4), Some(1));

        topology.add_router(&[3], Router::Randomising);
        assert_eq!(topology.hops(2, 3, 4), Some(2));

        topology.set_running(0, false);
        assert_eq!(topology.hops(2, 3, 4), None);
        topology.now_us += FAILOVER_US;
        assert_eq!(topology.hops(2, 3, 4), Some(2));
    }
}
