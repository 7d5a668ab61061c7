//! A veth pair with both ends on the host, which lets new connections reach local tasks without the daemon.
//!
//! A client's first packet must pass the host's input rules, and must then arrive again to have its address
//! translated. The rules send it into one end of the pair, and the host receives it at the other end.

use std::net::Ipv6Addr;

use rtnetlink::packet_route::link::{InfoData, InfoKind, InfoVeth, LinkAttribute, LinkFlags};
use rtnetlink::{LinkMessageBuilder, LinkUnspec, LinkVeth, RouteMessageBuilder};
use shoal_cluster::address::{Addresses, Block};

use crate::firewall::rules::SHORTCUT_GROUP;
use crate::ingress::routes;
use crate::link::netlink::{LinkError, Netlink, index_of, netlink_error};
use crate::link::sysctl;

pub(crate) const SENDER: &str = "shoal-out";
/// The receiving end of the pair. It has the node's overlay address, like the TUN.
pub(crate) const RECEIVER: &str = shoal_sys::host::SHORTCUT_INTERFACE;
/// The gateway through which IPv6 packets enter the pair: a discard address (RFC 6666).
pub(crate) const PEER_V6: Ipv6Addr = Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 0x7947);
/// Without ARP, an interface sends frames to its own address, so both ends need the same one.
const MAC: [u8; 6] = [0x02, 0x5e, 0xa1, 0x9d, 0x3f, 0x01];
/// The kernel's default for a veth pair.
const MTU: u32 = 1500;

/// Creates or repairs the pair, and returns the indexes of its ends.
pub(crate) async fn set(netlink: &Netlink, own: &Block) -> Result<[u32; 2], LinkError> {
    if netlink.find(SENDER).await?.is_none() {
        create(netlink).await?;
    }

    let sender = bring_up(netlink, SENDER).await?;
    let receiver = bring_up(netlink, RECEIVER).await?;
    // The reverse path filter rejects all packets on an interface that has no IPv4 address.
    let Addresses { v4, .. } = own.node();
    netlink.set_addresses(receiver, v4.map(Into::into)).await?;

    if sysctl::has_ipv6() {
        let route =
            RouteMessageBuilder::<Ipv6Addr>::new_static().destination_prefix(PEER_V6, 128).output_interface(sender);
        netlink.set_route(SENDER, route.build()).await?;
        routes::set_for_shortcut(netlink, receiver).await?;
    }
    Ok([sender, receiver])
}

/// Removes the pair if it exists.
pub(crate) async fn remove(netlink: &Netlink) -> Result<(), LinkError> {
    let Some(link) = netlink.find(SENDER).await? else { return Ok(()) };
    let removed = netlink.handle.link().del_ifindex(link.header.index).execute().await;
    removed.map_err(|error| netlink_error(format!("remove the network interface {SENDER}"), error))
}

async fn create(netlink: &Netlink) -> Result<(), LinkError> {
    let receiver = LinkMessageBuilder::<LinkUnspec>::new().name(RECEIVER.to_owned()).address(MAC.to_vec()).build();
    let pair = LinkMessageBuilder::<LinkVeth>::new_with_info_kind(InfoKind::Veth)
        .name(SENDER.to_owned())
        .address(MAC.to_vec())
        .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(receiver)]))
        .build();

    let created = netlink.handle.link().add(pair).execute().await;
    created.map_err(|error| netlink_error(format!("create the network interface {SENDER}"), error))
}

/// Configures one end and returns its index.
async fn bring_up(netlink: &Netlink, name: &str) -> Result<u32, LinkError> {
    netlink.restore_mac(name, MAC).await?;
    if let Some(link) = netlink.find(name).await?
        && link.header.flags.contains(LinkFlags::Up | LinkFlags::NoArp)
        && link.attributes.contains(&LinkAttribute::Group(SHORTCUT_GROUP))
        && link.attributes.contains(&LinkAttribute::Mtu(MTU))
    {
        sysctl::repair_tun(name)?;
        return Ok(link.header.index);
    }

    let index = index_of(name)?;
    // An interface has no IPv6 settings while its MTU is too small for IPv6.
    netlink.change(name, LinkUnspec::new_with_ifindex(index).mtu(MTU).build()).await?;
    sysctl::prepare_tun(name)?;
    let link = LinkUnspec::new_with_ifindex(index).append_attribute(LinkAttribute::Group(SHORTCUT_GROUP));
    netlink.change(name, link.arp(false).up().build()).await?;
    Ok(index)
}
