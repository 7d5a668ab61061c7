//! Creates and removes the Linux bridge of a local network.

use std::io;
use std::net::Ipv4Addr;

use ipnet::{IpNet, Ipv4Net};
use nix::net::if_::if_nametoindex;
use rtnetlink::packet_route::link::{LinkAttribute, LinkMessage};
use rtnetlink::packet_route::route::{RouteProtocol, RouteScope};
use rtnetlink::{LinkBridge, LinkMessageBuilder, LinkUnspec, RouteMessageBuilder};

use crate::firewall::local::BRIDGE_GROUP;
use crate::link::netlink::{LinkError, Netlink, errno, index_of, netlink_error};
use crate::link::netns::Namespace;
use crate::link::{sysctl, veth};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bridge {
    pub name: String,
    pub mtu: u16,
    /// The host's addresses, each with the prefix length of its subnet.
    pub gateways: Vec<IpNet>,
}

impl Bridge {
    /// Returns the index of the interface that has the bridge's name, if there is one.
    pub fn index(&self) -> Option<u32> {
        if_nametoindex(self.name.as_str()).ok()
    }

    /// Creates or repairs the bridge, and returns its index.
    pub async fn create(&self) -> Result<u32, LinkError> {
        let bridge = self.clone();
        Namespace::own()?.run(move || bridge.set_up()).await
    }

    /// Removes the bridge if it exists. Another program's interface with the same name is left alone.
    pub async fn remove(&self) -> Result<(), LinkError> {
        let name = self.name.clone();
        let remove = move || async move {
            let netlink = Netlink::open()?;
            match netlink.find(&name).await?.filter(is_ours) {
                Some(link) => veth::remove(&netlink, &name, link.header.index).await,
                None => Ok(()),
            }
        };
        Namespace::own()?.run(remove).await
    }

    async fn set_up(self) -> Result<u32, LinkError> {
        let netlink = Netlink::open()?;
        let doing = format!("create the bridge {}", self.name);

        match netlink.find(&self.name).await? {
            Some(link) if is_ours(&link) => {
                netlink.restore(&self.name, BRIDGE_GROUP, self.mtu).await?;
            }
            Some(_) => return Err(LinkError::Netlink { doing, source: io::ErrorKind::AlreadyExists.into() }),
            None => {
                // Without a fixed MAC address, the bridge would change its address as containers come and go.
                let message = LinkMessageBuilder::<LinkBridge>::new(&self.name)
                    .address(veth::macs(&self.name).0.to_vec())
                    .mtu(self.mtu.into())
                    .mcast_snooping(false)
                    .append_attribute(LinkAttribute::Group(BRIDGE_GROUP))
                    .build();
                netlink.handle.link().add(message).execute().await.map_err(|error| netlink_error(doing, error))?;
            }
        }

        sysctl::enable_forwarding()?;
        sysctl::prepare_bridge(&self.name, self.gateways.iter().any(|gateway| gateway.addr().is_ipv6()))?;

        let index = index_of(&self.name)?;
        netlink.change(&self.name, LinkUnspec::new_with_ifindex(index).up().build()).await?;
        for gateway in &self.gateways {
            netlink.add_address(index, gateway.addr(), gateway.prefix_len()).await?;
            if let IpNet::V4(gateway) = gateway {
                restore_route(&netlink, index, *gateway).await?;
            }
        }
        Ok(index)
    }
}

/// Adds the route to a subnet if it is missing. For IPv4, the kernel does that only when the address is new.
async fn restore_route(netlink: &Netlink, index: u32, gateway: Ipv4Net) -> Result<(), LinkError> {
    let route = RouteMessageBuilder::<Ipv4Addr>::new_static()
        .destination_prefix(gateway.network(), gateway.prefix_len())
        .output_interface(index)
        .pref_source(gateway.addr())
        .protocol(RouteProtocol::Kernel)
        .scope(RouteScope::Link);

    match netlink.handle.route().add(route.build()).execute().await {
        Err(error) if errno(&error) != Some(libc::EEXIST) => {
            Err(netlink_error(format!("set the route to {}", gateway.trunc()), error))
        }
        _ => Ok(()),
    }
}

fn is_ours(link: &LinkMessage) -> bool {
    link.attributes.contains(&LinkAttribute::Group(BRIDGE_GROUP))
}
