//! Routes the parts of the IPv4 pool that are in use to the TUN.
//!
//! Node blocks and virtual addresses get a route unless it would hide one of the host's networks. See
//! `docs/guides/networking.md#addresses`.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::route::RouteScope;
use shoal_cluster::address::{BLOCK_COUNT, BLOCK_PREFIX_V4, Pool};

use crate::link::netlink::{LinkError, Netlink, errno, netlink_error};
use crate::link::veth;

/// The routes in the host's main table that overlap an address pool.
#[derive(Debug)]
pub struct HostNetworks {
    pool: Ipv4Net,
    /// The networks that are routed to the TUN.
    ours: BTreeSet<Ipv4Net>,
    /// The host's own networks with their interfaces. Gateway routes that are larger than the pool are excluded,
    /// because they do not show which addresses are in use.
    others: Vec<(Ipv4Net, String)>,
}

impl HostNetworks {
    /// Reads the routes in the caller's network namespace. `tun` is the name of the overlay interface.
    pub fn read(pool: Pool, tun: &str) -> Self {
        let pool = Ipv4Net::new_assert(pool.network(), pool.prefix());
        let mut found = Self { pool, ours: BTreeSet::new(), others: Vec::new() };

        for HostRoute { network, interface, is_direct } in host_routes() {
            if !overlap(&network, &pool) {
                continue;
            }

            if interface == tun {
                found.ours.insert(network);
            } else if !veth::is_host_name(&interface) && (pool.contains(&network) || is_direct) {
                found.others.push((network, interface));
            }
        }
        found
    }

    /// Describes a host network that overlaps the pool, if there is any.
    pub fn overlap(&self) -> Option<String> {
        let (network, interface) = self.others.first()?;
        Some(format!("the pool {} overlaps this host's network {network} on {interface}", self.pool))
    }

    /// Returns the numbers of the blocks that this host would not route.
    pub fn blocks(&self, pool: Pool) -> BTreeSet<u16> {
        let is_kept = |block| self.hidden_network(&Ipv4Net::new_assert(block, BLOCK_PREFIX_V4)).is_some();
        (0..BLOCK_COUNT).filter(|number| pool.block(*number).is_some_and(is_kept)).collect()
    }

    /// Returns the host network that a route to `wanted` would hide. Networks larger than the pool are ignored.
    fn hidden_network(&self, wanted: &Ipv4Net) -> Option<&(Ipv4Net, String)> {
        self.others.iter().find(|(network, _)| self.pool.contains(network) && overlap(network, wanted))
    }

    /// Returns `true` if the routes must be read again before they are set to `in_use`, even if no notification has
    /// reported a change.
    pub(crate) fn needs_reading_for(&self, in_use: &BTreeSet<Ipv4Net>) -> bool {
        // The kernel sends no notification for the routes of an interface that goes down. The route to a new block
        // could replace a route of the host whose notification is still on its way.
        !self.others.is_empty() || in_use.iter().any(|to| to.prefix_len() == BLOCK_PREFIX_V4 && !self.ours.contains(to))
    }

    /// Sets the TUN's routes to `in_use`, except those that would hide a host network. Returns warnings for operators.
    pub(crate) async fn route(
        &mut self,
        netlink: &Netlink,
        tun: u32,
        in_use: &BTreeSet<Ipv4Net>,
    ) -> Result<Vec<String>, LinkError> {
        let route = |to: &Ipv4Net| {
            let route = RouteMessageBuilder::<Ipv4Addr>::new_static().destination_prefix(to.addr(), to.prefix_len());
            route.output_interface(tun).scope(RouteScope::Link).build()
        };

        let (wanted, left): (BTreeSet<_>, _) =
            in_use.iter().partition(|network| self.hidden_network(network).is_none());
        for network in wanted.difference(&self.ours) {
            netlink.set_route(&network.to_string(), route(network)).await?;
        }
        for network in self.ours.difference(&wanted) {
            let mut route = route(network);
            route.header.protocol = Default::default();
            match netlink.handle.route().del(route).execute().await {
                Err(error) if errno(&error) != Some(libc::ESRCH) => {
                    return Err(netlink_error(format!("remove the route to {network}"), error));
                }
                // Another program may have been faster.
                _ => {}
            }
        }
        self.ours = wanted;

        let advice = "to use another pool, create the cluster with `shoal up --address-pool CIDR`";
        let hides = self
            .overlap()
            .map(|overlap| format!("{overlap}, so a task and a machine may get the same address: {advice}"));
        let unreached = left.iter().filter(|network| network.prefix_len() == BLOCK_PREFIX_V4).filter_map(|block| {
            let (network, interface) = self.hidden_network(block)?;
            Some(format!(
                "tasks in {block} are unreachable over IPv4, because this host has {network} on {interface}: run \
                 `shoal leave` on their node and join it again to give it other addresses"
            ))
        });
        Ok(hides.into_iter().chain(unreached.take(8)).collect())
    }
}

struct HostRoute {
    network: Ipv4Net,
    interface: String,
    /// Whether the route has no gateway.
    is_direct: bool,
}

/// Reads the main IPv4 table. Default routes and other routes larger than a /8 are left out.
fn host_routes() -> Vec<HostRoute> {
    main_table().into_iter().filter(|route| route.network.prefix_len() >= 8).collect()
}

/// Returns the interfaces that have an IPv4 default route or a route to one of these addresses.
pub fn uplinks(addresses: &[IpAddr]) -> BTreeSet<String> {
    let mut interfaces = BTreeSet::new();
    for HostRoute { network, interface, .. } in main_table() {
        if network.prefix_len() == 0 || addresses.iter().any(|address| IpNet::V4(network).contains(address)) {
            interfaces.insert(interface);
        }
    }
    interfaces
}

fn main_table() -> Vec<HostRoute> {
    let address = |hex: &str| u32::from_str_radix(hex, 16).ok().map(|bits| Ipv4Addr::from(bits.to_ne_bytes()));
    let route = |line: &str| {
        let [interface, to, gateway, _, _, _, _, mask, ..] = line.split('\t').collect::<Vec<_>>()[..] else {
            return None;
        };
        let network = Ipv4Net::with_netmask(address(to)?, address(mask)?).ok()?;
        Some(HostRoute { network, interface: interface.to_owned(), is_direct: gateway == "00000000" })
    };

    let table = std::fs::read_to_string("/proc/thread-self/net/route").unwrap_or_default();
    table.lines().filter_map(route).collect()
}

/// Returns the IPv4 networks that the host uses. Gateway routes larger than a /16 are left out, because VPNs often
/// route all private ranges.
pub fn host_subnets() -> Vec<Ipv4Net> {
    let used = host_routes().into_iter().filter(|route| route.is_direct || route.network.prefix_len() >= 16);
    used.map(|route| route.network).collect()
}

fn overlap(one: &Ipv4Net, other: &Ipv4Net) -> bool {
    one.contains(other) || other.contains(one)
}
