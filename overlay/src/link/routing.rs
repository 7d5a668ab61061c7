//! Routing: the parts of the IPv4 pool that are in use lead into the TUN, and no others.
//!
//! Input: the blocks of nodes, virtual addresses, and the host's routes. Output: a route for each, unless it
//! would hide a network of the host. See `docs/networking.md#addresses`.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::route::RouteScope;
use shoal_cluster::address::{BLOCK_COUNT, BLOCK_PREFIX_V4, Pool};

use crate::link::netlink::{LinkError, Netlink, netlink_error};
use crate::link::veth;

/// What the main routing table of this host has within a pool.
#[derive(Debug)]
pub struct HostNetworks {
    pool: Ipv4Net,
    /// What leads into the TUN.
    ours: BTreeSet<Ipv4Net>,
    /// The host's own, each with its interface. A route to more than the pool by a gateway is none: it says nothing of
    /// which addresses there are.
    others: Vec<(Ipv4Net, String)>,
}

impl HostNetworks {
    /// Reads them in the network namespace of the calling thread; `tun` is the interface of the overlay.
    pub fn read(pool: Pool, tun: &str) -> Self {
        let pool = Ipv4Net::new_assert(pool.network(), pool.prefix());
        let mut found = Self { pool, ours: BTreeSet::new(), others: Vec::new() };
        let address = |hex| u32::from_str_radix(hex, 16).ok().map(|bits| Ipv4Addr::from(bits.to_ne_bytes()));
        let table = std::fs::read_to_string("/proc/thread-self/net/route").unwrap_or_default();
        for line in table.lines() {
            let [interface, to, gateway, _, _, _, _, mask, ..] = line.split('\t').collect::<Vec<_>>()[..] else {
                continue;
            };
            let network = address(to).zip(address(mask)).and_then(|(to, mask)| Ipv4Net::with_netmask(to, mask).ok());
            let Some(network) = network.filter(|network| network.prefix_len() >= 8 && overlap(network, &pool)) else {
                continue;
            };
            if interface == tun {
                found.ours.insert(network);
            } else if !veth::is_host_name(interface) && (pool.contains(&network) || gateway == "00000000") {
                found.others.push((network, interface.to_owned()));
            }
        }
        found
    }

    /// Names a network of the host that shares addresses with the pool, if there is one.
    pub fn overlap(&self) -> Option<String> {
        let (network, interface) = self.others.first()?;
        Some(format!("the pool {} overlaps this host's network {network} on {interface}", self.pool))
    }

    /// Returns the numbers of the blocks that this host would not route.
    pub fn blocks(&self, pool: Pool) -> BTreeSet<u16> {
        let is_kept = |block| self.keeper(&Ipv4Net::new_assert(block, BLOCK_PREFIX_V4)).is_some();
        (0..BLOCK_COUNT).filter(|number| pool.block(*number).is_some_and(is_kept)).collect()
    }

    /// Returns the network of the host that a route would hide. One around the whole pool has to give way.
    fn keeper(&self, wanted: &Ipv4Net) -> Option<&(Ipv4Net, String)> {
        self.others.iter().find(|(network, _)| self.pool.contains(network) && overlap(network, wanted))
    }

    /// Makes the routes of the TUN these, as far as they hide nothing. Returns what operators should know.
    pub(crate) async fn route(
        &self,
        netlink: &Netlink,
        tun: u32,
        in_use: &BTreeSet<Ipv4Net>,
    ) -> Result<Vec<String>, LinkError> {
        let route = |to: &Ipv4Net| {
            let route = RouteMessageBuilder::<Ipv4Addr>::new().destination_prefix(to.addr(), to.prefix_len());
            route.output_interface(tun).scope(RouteScope::Link).build()
        };
        let (wanted, left): (BTreeSet<_>, _) = in_use.iter().partition(|network| self.keeper(network).is_none());
        for network in wanted.difference(&self.ours) {
            netlink.set_route(&network.to_string(), route(network)).await?;
        }
        for network in self.ours.difference(&wanted) {
            let mut route = route(network);
            route.header.protocol = Default::default();
            let removed = netlink.handle.route().del(route).execute().await;
            removed.map_err(|error| netlink_error(format!("remove the route to {network}"), error))?;
        }
        let cure = "a shoal that is founded with `shoal up --address-pool CIDR` can use another";
        let hides =
            self.overlap().map(|overlap| format!("{overlap}, so tasks and machines may have one address: {cure}"));
        let unreached = left.iter().filter(|network| network.prefix_len() == BLOCK_PREFIX_V4).filter_map(|block| {
            let (network, interface) = self.keeper(block)?;
            Some(format!(
                "tasks in {block} are not reached by IPv4, since this host has {network} on {interface}: let their node \
                 `shoal leave` and join again, which gives it other addresses"
            ))
        });
        Ok(hides.into_iter().chain(unreached.take(8)).collect())
    }
}

fn overlap(one: &Ipv4Net, other: &Ipv4Net) -> bool {
    one.contains(other) || other.contains(one)
}
