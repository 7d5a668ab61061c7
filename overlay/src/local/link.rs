//! Connects a container to bridges and to the overlay with veth pairs, and chooses its default routes.

use std::cmp::Reverse;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsRawFd;

use ipnet::IpNet;
use nix::net::if_::if_nametoindex;
use rtnetlink::packet_route::link::{InfoData, InfoKind, InfoVeth, LinkAttribute};
use rtnetlink::packet_route::route::RouteMessage;
use rtnetlink::{LinkBridgePort, LinkMessageBuilder, LinkUnspec, LinkVeth, RouteMessageBuilder};
use serde::{Deserialize, Serialize};
use shoal_cluster::address::Addresses;

use crate::firewall::local::PORT_GROUP;
use crate::firewall::rules::TASK_GROUP;
use crate::link::netlink::{LinkError, Netlink, index_of, netlink_error};
use crate::link::netns::Namespace;
use crate::link::notifications::Changed;
use crate::link::sysctl;
use crate::link::veth::{self, GATEWAY_V4, GATEWAY_V6, RESOLVER};

/// One network interface of a container. The field names are part of a file format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// A unique ID, from which the name of the host's end is derived.
    pub id: String,
    /// The name inside the container.
    pub interface: String,
    pub uplink: Uplink,
    pub mac: [u8; 6],
    pub mtu: u16,
    /// At most one address of each IP version, IPv4 first.
    pub addresses: Vec<Address>,
    pub link_local: Vec<IpAddr>,
    /// The oldest link with the highest priority gets the default route. A link without outbound access has `None`.
    pub priority: Option<i64>,
}

/// The host's end of a link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Uplink {
    /// A port of a bridge. Isolated ports cannot reach each other.
    Bridge { name: String, is_isolated: bool },
    /// A routed link, like the link of a task.
    Overlay(Addresses),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Address {
    pub ip: IpAddr,
    /// The prefix length of the subnet, or of the cluster's pool.
    pub prefix: u8,
    /// The host's address on this network.
    pub gateway: IpAddr,
}

/// Changes the links of the container with process `pid` from `before` to `after`, and brings up its loopback
/// interface. A failure is not rolled back.
pub async fn update_links(pid: i32, before: Vec<Link>, after: Vec<Link>) -> Result<(), LinkError> {
    // The kernel handles netlink requests in the sender's system call, so they get a thread of their own.
    let update = move || async move {
        let netlink = Netlink::open()?;
        for link in before.iter().filter(|link| !link.is_among(&after)) {
            link.delete(&netlink).await?;
        }

        let namespace = Namespace::of_process(pid)?;
        let added: Vec<Link> = after.iter().filter(|link| !link.is_among(&before)).cloned().collect();
        for link in &added {
            link.create(&netlink, &namespace).await?;
        }

        namespace.run(move || set_inside(before, after)).await?;
        for link in &added {
            link.set_outside(&netlink).await?;
        }
        Ok(())
    };
    Namespace::own()?.run(update).await
}

/// Restores the links of the container with process `pid`, unless it has ended. Returns `true` if a link had to be
/// created again.
pub async fn repair_links(pid: i32, links: Vec<Link>) -> Result<bool, LinkError> {
    match restore_links(pid, links).await {
        Err(_) if Namespace::of_process(pid).is_err() => Ok(false),
        result => result,
    }
}

async fn restore_links(pid: i32, links: Vec<Link>) -> Result<bool, LinkError> {
    let existing: Vec<Link> = links.iter().filter(|link| link.exists()).cloned().collect();
    let is_incomplete = existing.len() < links.len();
    if is_incomplete {
        update_links(pid, existing.clone(), links).await?;
        tracing::warn!(pid, "another program removed the network interface of a container: restored it");
    }

    let repair = move || async move {
        let netlink = Netlink::open()?;
        for link in &existing {
            link.repair_outside(&netlink).await?;
        }
        Ok(is_incomplete)
    };
    Namespace::own()?.run(repair).await
}

/// Sets up the container's side, on a thread inside its network namespace.
async fn set_inside(before: Vec<Link>, after: Vec<Link>) -> Result<(), LinkError> {
    let netlink = Netlink::open()?;
    netlink.change("lo", LinkUnspec::new_with_name("lo").up().build()).await?;
    for link in after.iter().filter(|link| !link.is_among(&before)) {
        link.configure(&netlink).await?;
    }

    // A route is only set if its link changes, because the container may have replaced it, as VPN clients do.
    let everywhere = [IpNet::V4(Default::default()), IpNet::V6(Default::default())];
    for destination in everywhere.into_iter().chain([IpAddr::V4(RESOLVER).into()]) {
        let Some(link) = link_towards(&after, destination) else { continue };
        if link_towards(&before, destination).is_none_or(|previous| previous.id != link.id) {
            link.add_route(&netlink, destination).await?;
        }
    }
    Ok(())
}

/// Chooses the link for a default route or for the resolver. Internal networks also have a resolver.
fn link_towards(links: &[Link], destination: IpNet) -> Option<&Link> {
    if destination.addr() == RESOLVER { links.first() } else { Link::primary(links, destination.addr().is_ipv4()) }
}

impl Link {
    /// Returns the link that has the default route of an IP version.
    pub fn primary<'a>(links: impl IntoIterator<Item = &'a Self>, is_ipv4: bool) -> Option<&'a Self> {
        let outbound = links.into_iter().filter(|link| link.priority.is_some() && link.address(is_ipv4).is_some());
        outbound.min_by_key(|link| Reverse(link.priority))
    }

    pub fn address(&self, is_ipv4: bool) -> Option<Address> {
        self.addresses.iter().find(|address| address.ip.is_ipv4() == is_ipv4).copied()
    }

    pub fn ips(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.iter().map(|address| address.ip)
    }

    /// Returns `true` if the host's end exists.
    pub fn exists(&self) -> bool {
        if_nametoindex(veth::host_name(&self.id).as_str()).is_ok()
    }

    /// Returns `true` if the host's end has changed or is missing.
    pub fn needs_check(&self, changed: &Changed) -> bool {
        if_nametoindex(veth::host_name(&self.id).as_str()).ok().is_none_or(|index| changed.has_interface(index))
    }

    /// Removes the link if it still exists. The kernel needs tens of milliseconds for this.
    pub async fn remove(self) -> Result<(), LinkError> {
        Namespace::own()?.run(move || async move { self.delete(&Netlink::open()?).await }).await
    }

    fn is_among(&self, links: &[Self]) -> bool {
        links.iter().any(|link| link.id == self.id)
    }

    async fn delete(&self, netlink: &Netlink) -> Result<(), LinkError> {
        veth::detach(netlink, std::slice::from_ref(&self.id)).await.into_iter().collect()
    }

    async fn create(&self, netlink: &Netlink, namespace: &Namespace) -> Result<(), LinkError> {
        let group = if matches!(self.uplink, Uplink::Overlay(_)) { TASK_GROUP } else { PORT_GROUP };
        // By default the kernel allocates one queue for each CPU, and then waits for all CPUs to release the others.
        let inside = LinkUnspec::new_with_name(&self.interface)
            .address(self.mac.to_vec())
            .mtu(self.mtu.into())
            .append_attribute(LinkAttribute::NumTxQueues(1))
            .append_attribute(LinkAttribute::NumRxQueues(1))
            .setns_by_fd(namespace.file().as_raw_fd())
            .build();
        let pair = LinkMessageBuilder::<LinkVeth>::new_with_info_kind(InfoKind::Veth)
            .name(veth::host_name(&self.id))
            .address(veth::macs(&self.id).0.to_vec())
            .mtu(self.mtu.into())
            .append_attribute(LinkAttribute::NumTxQueues(1))
            .append_attribute(LinkAttribute::NumRxQueues(1))
            .append_attribute(LinkAttribute::Group(group))
            .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(inside)]))
            .build();

        let created = netlink.handle.link().add(pair).execute().await;
        created.map_err(|error| netlink_error(format!("create the container's interface {}", self.interface), error))
    }

    async fn repair_outside(&self, netlink: &Netlink) -> Result<(), LinkError> {
        let name = veth::host_name(&self.id);
        let bridge = match &self.uplink {
            Uplink::Overlay(addresses) => {
                return veth::repair_outside(netlink, &self.id, *addresses, self.mac, self.mtu).await;
            }
            Uplink::Bridge { name, .. } => LinkAttribute::Controller(index_of(name)?),
        };

        if let Some(link) = netlink.find(&name).await?
            && !link.attributes.contains(&bridge)
        {
            tracing::warn!(interface = name, "another program disconnected a container from its bridge: restoring it");
            // A port must carry no packets before it is isolated.
            netlink.change(&name, LinkUnspec::new_with_ifindex(link.header.index).down().build()).await?;
            self.set_outside(netlink).await?;
        }
        netlink.restore(&name, PORT_GROUP, self.mtu).await.map(drop)
    }

    async fn set_outside(&self, netlink: &Netlink) -> Result<(), LinkError> {
        let name = veth::host_name(&self.id);
        let index = index_of(&name)?;
        let up = LinkUnspec::new_with_ifindex(index).up().build();

        match &self.uplink {
            Uplink::Overlay(addresses) => {
                sysctl::prepare_task_link(&name)?;
                netlink.change(&name, up).await?;
                veth::route_to(netlink, index, *addresses, self.mac).await
            }
            Uplink::Bridge { name: bridge, is_isolated } => {
                sysctl::set_ipv6(&name, false)?;
                let port = LinkUnspec::new_with_ifindex(index).controller(index_of(bridge)?);
                netlink.change(&name, port.build()).await?;
                if *is_isolated {
                    netlink.change(&name, LinkBridgePort::new(index).isolated(true).build()).await?;
                }
                netlink.change(&name, up).await?;

                // Reading an interface makes the kernel apply its pending change of carrier.
                netlink.find(&name).await?;
                netlink.find(bridge).await.map(drop)
            }
        }
    }

    /// Sets up the container's end.
    async fn configure(&self, netlink: &Netlink) -> Result<(), LinkError> {
        let index = index_of(&self.interface)?;
        let has_ipv6 = self.ips().chain(self.link_local.iter().copied()).any(|ip| ip.is_ipv6());
        sysctl::prepare_container(&self.interface, has_ipv6)?;
        netlink.change(&self.interface, LinkUnspec::new_with_ifindex(index).up().build()).await?;

        for address in &self.addresses {
            if matches!(self.uplink, Uplink::Bridge { .. }) {
                netlink.add_address(index, address.ip, address.prefix).await?;
                continue;
            }

            let single = IpNet::from(address.ip);
            netlink.add_address(index, address.ip, single.prefix_len()).await?;
            veth::set_neighbour(netlink, index, self.next_hop(address), veth::macs(&self.id).0).await?;
            self.add_route(netlink, IpNet::new(address.ip, address.prefix).unwrap_or(single).trunc()).await?;
        }

        for address in &self.link_local {
            netlink.add_address(index, *address, if address.is_ipv4() { 16 } else { 64 }).await?;
        }
        Ok(())
    }

    fn next_hop(&self, address: &Address) -> IpAddr {
        match (&self.uplink, address.ip) {
            (Uplink::Bridge { .. }, _) => address.gateway,
            (Uplink::Overlay(_), IpAddr::V4(_)) => GATEWAY_V4.into(),
            (Uplink::Overlay(_), IpAddr::V6(_)) => GATEWAY_V6.into(),
        }
    }

    async fn add_route(&self, netlink: &Netlink, destination: IpNet) -> Result<(), LinkError> {
        let index = index_of(&self.interface)?;
        let Some(route) = self.route(index, destination) else { return Ok(()) };
        netlink.set_route(&format!("{destination} inside a container"), route).await
    }

    fn route(&self, index: u32, destination: IpNet) -> Option<RouteMessage> {
        let address = self.address(destination.addr().is_ipv4())?;
        match (destination, self.next_hop(&address), address.ip) {
            (IpNet::V4(to), IpAddr::V4(gateway), IpAddr::V4(source)) => {
                let mut route = RouteMessageBuilder::<Ipv4Addr>::new_static()
                    .destination_prefix(to.addr(), to.prefix_len())
                    .gateway(gateway)
                    .output_interface(index);
                if to.addr() == RESOLVER {
                    route = route.table_id(libc::RT_TABLE_LOCAL.into());
                }
                if gateway == GATEWAY_V4 {
                    route = route.pref_source(source).onlink();
                }
                Some(route.build())
            }
            (IpNet::V6(to), IpAddr::V6(gateway), _) => {
                let route =
                    RouteMessageBuilder::<Ipv6Addr>::new_static().destination_prefix(to.addr(), to.prefix_len());
                Some(route.gateway(gateway).output_interface(index).build())
            }
            _ => None,
        }
    }
}
