//! A veth pair with both ends on the host, which lets new connections reach local containers without the daemon.
//!
//! A client's first packet must pass the host's input rules, and must then arrive again to have its address
//! translated. The rules send it into one end of the pair, and the host receives it at the other end. Services and
//! standalone containers each have a pair, because either can exist without the other.

use std::net::{Ipv4Addr, Ipv6Addr};

use rtnetlink::packet_route::link::{InfoData, InfoKind, InfoVeth, LinkAttribute, LinkFlags};
use rtnetlink::{LinkMessageBuilder, LinkUnspec, LinkVeth, RouteMessageBuilder};

use crate::firewall::admission::{ADMITTED_GROUP, ADMITTED_MARK};
use crate::firewall::load_balancer::SHORTCUT_MARK;
use crate::firewall::rules::SHORTCUT_GROUP;
use crate::ingress::routes;
use crate::link::netlink::{LinkError, Netlink, index_of, netlink_error};
use crate::link::sysctl;

pub(crate) const SENDER: &str = "shoal-out";
pub(crate) const PEER_V6: Ipv6Addr = Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 0x7947);
/// Without ARP, an interface sends frames to its own address, so both ends need the same one.
const MAC: [u8; 6] = [0x02, 0x5e, 0xa1, 0x9d, 0x3f, 0x01];

#[derive(Clone, Copy, Debug)]
pub(crate) struct Shortcut {
    pub(crate) sender: &'static str,
    receiver: &'static str,
    /// The gateway through which IPv6 packets enter the pair: a discard address (RFC 6666).
    pub(crate) peer_v6: Ipv6Addr,
    group: u32,
    mtu: u32,
    /// The packet mark and the routing table with which IPv6 clients pass the reverse path filters of other firewalls.
    mark: u32,
    table: u32,
}

impl Shortcut {
    pub(crate) const SERVICES: Self = Self {
        sender: SENDER,
        receiver: shoal_sys::host::SHORTCUT_INTERFACE,
        peer_v6: PEER_V6,
        group: SHORTCUT_GROUP,
        // Only the first segments of TCP connections pass.
        mtu: 1500,
        mark: SHORTCUT_MARK,
        table: routes::TABLE + 1,
    };

    pub(crate) const CONTAINERS: Self = Self {
        sender: "shoal-out-local",
        receiver: "shoal-in-local",
        peer_v6: Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 0x7948),
        group: ADMITTED_GROUP,
        // The first datagram of a UDP flow can have any size.
        mtu: 65_535,
        mark: ADMITTED_MARK,
        table: routes::TABLE + 2,
    };

    /// Creates or repairs the pair, and returns the indexes of its ends. The receiving end needs an address, because
    /// the reverse path filter rejects all packets on an interface that has no IPv4 address.
    pub(crate) async fn set(self, netlink: &Netlink, address: Option<Ipv4Addr>) -> Result<[u32; 2], LinkError> {
        if netlink.find(self.sender).await?.is_none() {
            self.create(netlink).await?;
        }

        let sender = self.bring_up(netlink, self.sender).await?;
        let receiver = self.bring_up(netlink, self.receiver).await?;
        netlink.set_addresses(receiver, address.map(Into::into)).await?;

        if sysctl::has_ipv6() {
            let route = RouteMessageBuilder::<Ipv6Addr>::new_static().destination_prefix(self.peer_v6, 128);
            netlink.set_route(self.sender, route.output_interface(sender).build()).await?;
            routes::set_for_shortcut(netlink, receiver, self.mark, self.table).await?;
        }
        Ok([sender, receiver])
    }

    /// Removes the pair if it exists.
    pub(crate) async fn remove(self, netlink: &Netlink) -> Result<(), LinkError> {
        let Some(link) = netlink.find(self.sender).await? else { return Ok(()) };
        let removed = netlink.handle.link().del_ifindex(link.header.index).execute().await;
        removed.map_err(|error| netlink_error(format!("remove the network interface {}", self.sender), error))
    }

    async fn create(self, netlink: &Netlink) -> Result<(), LinkError> {
        let receiver = LinkMessageBuilder::<LinkUnspec>::new().name(self.receiver.to_owned()).address(MAC.to_vec());
        let pair = LinkMessageBuilder::<LinkVeth>::new_with_info_kind(InfoKind::Veth)
            .name(self.sender.to_owned())
            .address(MAC.to_vec())
            .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(receiver.build())]))
            .build();

        let created = netlink.handle.link().add(pair).execute().await;
        created.map_err(|error| netlink_error(format!("create the network interface {}", self.sender), error))
    }

    /// Configures one end and returns its index.
    async fn bring_up(self, netlink: &Netlink, name: &str) -> Result<u32, LinkError> {
        netlink.restore_mac(name, MAC).await?;
        if let Some(link) = netlink.find(name).await?
            && link.header.flags.contains(LinkFlags::Up | LinkFlags::NoArp)
            && link.attributes.contains(&LinkAttribute::Group(self.group))
            && link.attributes.contains(&LinkAttribute::Mtu(self.mtu))
        {
            sysctl::repair_tun(name)?;
            return Ok(link.header.index);
        }

        let index = index_of(name)?;
        // An interface has no IPv6 settings while its MTU is too small for IPv6.
        netlink.change(name, LinkUnspec::new_with_ifindex(index).mtu(self.mtu).build()).await?;
        sysctl::prepare_tun(name)?;
        let link = LinkUnspec::new_with_ifindex(index).append_attribute(LinkAttribute::Group(self.group));
        netlink.change(name, link.arp(false).up().build()).await?;
        Ok(index)
    }
}
