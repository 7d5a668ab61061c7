//! Connects a task's network namespace to the host with a routed veth pair.
//!
//! The task gets an `eth0` with its addresses and default routes. The host side is named after a hash of the task's
//! key and has routes to exactly those addresses. Both sides have permanent neighbour entries, so ARP and neighbour
//! discovery are not needed. See `docs/internals/network.md#overlay`.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsRawFd;

use rtnetlink::packet_route::link::{InfoData, InfoKind, InfoVeth, LinkAttribute, LinkMessage};
use rtnetlink::packet_route::route::RouteScope;
use rtnetlink::{LinkMessageBuilder, LinkUnspec, LinkVeth, NeighbourMessageBuilder, RouteMessageBuilder};
use shoal_cluster::address::Addresses;

use crate::firewall::rules::TASK_GROUP;
use crate::link::mtu::TaskMtu;
use crate::link::netlink::{LinkError, Netlink, errno, index_of, name_of, netlink_error};
use crate::link::netns::Namespace;
use crate::link::sysctl;

/// The name of the task's interface inside its network namespace.
pub(crate) const INSIDE: &str = "eth0";
/// The prefix of host-side names. A 13-character hash follows, for the kernel's maximum of 15 characters.
pub(crate) const PREFIX: &str = "sh";
/// The alias prefix of host-side interfaces, followed by the task's key. Cleanup removes only interfaces with it.
const ALIAS: &str = "shoal task ";
/// The interface group for links that are being removed. The number is random, because groups have no registry.
const REMOVAL_GROUP: u32 = 0x5ea1_9d3c;
/// The link-local IPv4 gateway of every task (RFC 3927).
pub(crate) const GATEWAY_V4: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);
/// The link-local IPv6 gateway of every task (RFC 4291 §2.5.6).
pub(crate) const GATEWAY_V6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);
/// Docker's DNS address. Packets to it are routed to the node, so no port inside the task is occupied.
pub const RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

type Mac = [u8; 6];

/// Creates or repairs the link of task `key`, and returns the index of the host's end.
pub(crate) async fn attach(
    netlink: &Netlink,
    key: &str,
    namespace: &Namespace,
    addresses: Addresses,
    mtu: TaskMtu,
) -> Result<u32, LinkError> {
    let name = host_name(key);
    let host = match netlink.find(&name).await? {
        Some(link) if is_connected_to(&link, namespace).await? => link.header.index,
        Some(stale) => {
            remove(netlink, &name, stale.header.index).await?;
            create(netlink, &name, key, namespace, mtu.bytes).await?
        }
        None => create(netlink, &name, key, namespace, mtu.bytes).await?,
    };

    let (outer, inner) = macs(key);
    namespace.run(move || async move { set_inside(addresses, outer, mtu).await }).await?;
    set_outside(netlink, &name, host, key, addresses, inner, mtu.bytes).await?;
    Ok(host)
}

/// Restores the settings and routes of the host's end of a routed link.
pub(crate) async fn repair_outside(
    netlink: &Netlink,
    key: &str,
    addresses: Addresses,
    task_mac: Mac,
    mtu: u16,
) -> Result<(), LinkError> {
    let name = host_name(key);
    let index = netlink.restore(&name, TASK_GROUP, mtu).await?;
    netlink.restore_mac(&name, macs(key).0).await?;
    sysctl::repair_task_link(&name)?;
    route_to(netlink, index, addresses, task_mac).await
}

/// Removes the links of the tasks `keys`, if they exist. Returns one result per key.
pub(crate) async fn detach(netlink: &Netlink, keys: &[String]) -> Vec<Result<(), LinkError>> {
    let mut results = Vec::new();
    let mut removed = Vec::new();
    for key in keys {
        let name = host_name(key);
        results.push(match netlink.find(&name).await {
            Ok(Some(link)) => {
                removed.push((results.len(), name, link.header.index));
                Ok(())
            }
            Ok(None) => Ok(()),
            Err(error) => Err(error),
        });
    }

    // Remove links individually if there is only one or if the group removal fails.
    if removed.len() < 2 || remove_group(netlink, &removed).await.is_err() {
        for (number, name, index) in removed {
            results[number] = remove(netlink, &name, index).await;
        }
    }
    results
}

/// Moves links into one group and deletes the group. Any other link in that group belongs to another shoal node in
/// this namespace that is also about to delete it.
async fn remove_group(netlink: &Netlink, links: &[(usize, String, u32)]) -> Result<(), LinkError> {
    for (_, name, index) in links {
        let message =
            LinkUnspec::new_with_ifindex(*index).append_attribute(LinkAttribute::Group(REMOVAL_GROUP)).build();
        match netlink.change(name, message).await {
            // The link was deleted together with the task's namespace.
            Err(LinkError::Netlink { source, .. }) if source.raw_os_error() == Some(libc::ENODEV) => {}
            result => result?,
        }
    }

    let mut request = netlink.handle.link().del_ifindex(0);
    request.message_mut().attributes.push(LinkAttribute::Group(REMOVAL_GROUP));
    match request.execute().await {
        Ok(()) => Ok(()),
        Err(error) if errno(&error) == Some(libc::ENODEV) => Ok(()),
        Err(error) => Err(netlink_error("remove the links of ended tasks".to_owned(), error)),
    }
}

/// Removes the links of all tasks except `keep`. Interfaces without our alias are ignored.
pub(crate) async fn retain(netlink: &Netlink, keep: &BTreeSet<String>) -> Result<(), LinkError> {
    let keep: BTreeSet<String> = keep.iter().map(|key| host_name(key)).collect();

    for link in netlink.links().await? {
        let name = name_of(&link);
        let ours = link.attributes.iter().any(|attribute| match attribute {
            LinkAttribute::IfAlias(alias) => alias.starts_with(ALIAS),
            _ => false,
        });

        if ours && name.starts_with(PREFIX) && !keep.contains(name) {
            remove(netlink, name, link.header.index).await?;
        }
    }
    Ok(())
}

/// Returns `true` if the other end of `link` is the `eth0` of `namespace`, as after a restart of the daemon.
async fn is_connected_to(link: &LinkMessage, namespace: &Namespace) -> Result<bool, LinkError> {
    let index = link.header.index;
    let Some(peer) = peer_index(link) else { return Ok(false) };
    namespace
        .run(move || async move {
            let inside = Netlink::open()?.find(INSIDE).await?;
            Ok(inside.is_some_and(|inside| inside.header.index == peer && peer_index(&inside) == Some(index)))
        })
        .await
}

fn peer_index(link: &LinkMessage) -> Option<u32> {
    link.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::Link(index) => Some(*index),
        _ => None,
    })
}

async fn create(netlink: &Netlink, name: &str, key: &str, namespace: &Namespace, mtu: u16) -> Result<u32, LinkError> {
    let pid = namespace.pid;
    let (outer, inner) = macs(key);
    let inside = LinkMessageBuilder::<LinkUnspec>::new()
        .name(INSIDE.to_owned())
        .address(inner.to_vec())
        .mtu(u32::from(mtu))
        .setns_by_fd(namespace.file().as_raw_fd())
        .build();
    let pair = LinkMessageBuilder::<LinkVeth>::new_with_info_kind(InfoKind::Veth)
        .name(name.to_owned())
        .address(outer.to_vec())
        .mtu(u32::from(mtu))
        .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(inside)]))
        .build();

    match netlink.handle.link().add(pair).execute().await {
        Ok(()) => {}
        Err(error) if errno(&error) == Some(libc::EEXIST) => return Err(LinkError::InterfaceTaken { pid }),
        Err(error) => return Err(netlink_error(format!("create the link of task {key}"), error)),
    }

    // The pair is deleted together with the task's namespace, so it may already be gone.
    let created = netlink.find(name).await?;
    created
        .map(|link| link.header.index)
        .ok_or_else(|| LinkError::Namespace { pid, source: std::io::Error::from_raw_os_error(libc::ESRCH) })
}

pub(crate) async fn remove(netlink: &Netlink, name: &str, index: u32) -> Result<(), LinkError> {
    match netlink.handle.link().del_ifindex(index).execute().await {
        Ok(()) => Ok(()),
        Err(error) if errno(&error) == Some(libc::ENODEV) => Ok(()),
        Err(error) => Err(netlink_error(format!("remove the network interface {name}"), error)),
    }
}

/// Sets up the task's side, on a thread inside its network namespace.
async fn set_inside(addresses: Addresses, gateway_mac: Mac, mtu: TaskMtu) -> Result<(), LinkError> {
    let netlink = Netlink::open()?;
    netlink.change("lo", LinkUnspec::new_with_name("lo").up().build()).await?;

    sysctl::prepare_inside(INSIDE)?;
    let index = index_of(INSIDE)?;
    // The previous daemon may have had another MTU.
    netlink.change(INSIDE, LinkUnspec::new_with_ifindex(index).mtu(mtu.bytes.into()).up().build()).await?;
    netlink.set_addresses(index, addresses.iter()).await?;

    if let Some(source) = addresses.v4 {
        set_neighbour(&netlink, index, GATEWAY_V4.into(), gateway_mac).await?;
        let route = || {
            RouteMessageBuilder::<Ipv4Addr>::new_static()
                .gateway(GATEWAY_V4)
                .output_interface(index)
                .pref_source(source)
                .onlink()
        };
        netlink.set_route("everywhere inside a task", mtu.limit(route().build())).await?;
        if let Some(network) = mtu.jumbo_network_v4() {
            let cluster = route().destination_prefix(network.addr(), network.prefix_len());
            netlink.set_route("the cluster inside a task", cluster.build()).await?;
        }
        let resolver = route().destination_prefix(RESOLVER, 32).table_id(libc::RT_TABLE_LOCAL.into());
        netlink.set_route("the resolver inside a task", resolver.build()).await?;
    }

    if sysctl::has_ipv6() {
        set_neighbour(&netlink, index, GATEWAY_V6.into(), gateway_mac).await?;
        let route = || {
            RouteMessageBuilder::<Ipv6Addr>::new_static()
                .gateway(GATEWAY_V6)
                .output_interface(index)
                .pref_source(addresses.v6)
                .onlink()
        };
        netlink.set_route("everywhere inside a task", mtu.limit(route().build())).await?;
        if let Some(network) = mtu.jumbo_network_v6(addresses.v6) {
            let cluster = route().destination_prefix(network.addr(), network.prefix_len());
            netlink.set_route("the cluster inside a task", cluster.build()).await?;
        }
    }
    Ok(())
}

/// Sets up the host's side.
async fn set_outside(
    netlink: &Netlink,
    name: &str,
    index: u32,
    key: &str,
    addresses: Addresses,
    task_mac: Mac,
    mtu: u16,
) -> Result<(), LinkError> {
    sysctl::prepare_task_link(name)?;
    let message = LinkUnspec::new_with_ifindex(index)
        .mtu(mtu.into())
        .append_attribute(LinkAttribute::IfAlias(format!("{ALIAS}{key}")))
        .append_attribute(LinkAttribute::Group(TASK_GROUP))
        .up()
        .build();
    netlink.change(name, message).await?;
    route_to(netlink, index, addresses, task_mac).await
}

/// Routes `addresses` to the host's end of a link.
pub(crate) async fn route_to(
    netlink: &Netlink,
    index: u32,
    addresses: Addresses,
    task_mac: Mac,
) -> Result<(), LinkError> {
    for address in addresses.iter() {
        let route = match address {
            IpAddr::V4(address) => RouteMessageBuilder::<Ipv4Addr>::new_static()
                .destination_prefix(address, 32)
                .output_interface(index)
                .scope(RouteScope::Link)
                .build(),
            IpAddr::V6(_) if !sysctl::has_ipv6() => continue,
            IpAddr::V6(address) => RouteMessageBuilder::<Ipv6Addr>::new_static()
                .destination_prefix(address, 128)
                .output_interface(index)
                .build(),
        };
        set_neighbour(netlink, index, address, task_mac).await?;
        netlink.set_route(&address.to_string(), route).await?;
    }
    Ok(())
}

pub(crate) async fn set_neighbour(netlink: &Netlink, index: u32, address: IpAddr, mac: Mac) -> Result<(), LinkError> {
    let neighbour = NeighbourMessageBuilder::new().ifindex(index).destination(address).link_layer_address(&mac);
    let request = netlink.handle.neighbour().replace(neighbour.build()).execute();
    request.await.map_err(|error| netlink_error(format!("set the neighbour {address}"), error))
}

/// Returns the name of the host's end of the link of `key`: 64 bits of hash in base 36.
pub(crate) fn host_name(key: &str) -> String {
    const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";
    let mut value = fnv1a(key.as_bytes(), 0);
    let mut name = PREFIX.to_owned();
    for _ in 0..13 {
        name.push(char::from(DIGITS[(value % 36) as usize]));
        value /= 36;
    }
    name
}

/// Returns `true` if `name` has the format that [`host_name`] produces.
pub(crate) fn is_host_name(name: &str) -> bool {
    name.strip_prefix(PREFIX).is_some_and(|hash| hash.len() == 13)
}

/// Returns the locally administered unicast MAC addresses of a link, host side first.
pub(crate) fn macs(key: &str) -> (Mac, Mac) {
    let bytes = fnv1a(key.as_bytes(), 1).to_be_bytes();
    let tail = [bytes[1], bytes[2], bytes[3], bytes[4]];
    let mac = |first: u8| [0x02, first, tail[0], tail[1], tail[2], tail[3]];
    (mac(bytes[0] | 1), mac(bytes[0] & !1))
}

/// Hashes a task's key with FNV-1a. Collision resistance is not needed, because this node generates the keys.
fn fnv1a(bytes: &[u8], variant: u8) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    bytes.iter().chain([&variant]).fold(0xcbf2_9ce4_8422_2325, step)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_fit_the_kernel_and_differ() {
        let names: BTreeSet<String> = (0..10_000).map(|n| host_name(&format!("task{n}"))).collect();
        assert_eq!(names.len(), 10_000);
        assert!(names.iter().all(|name| name.len() == 15 && name.starts_with(PREFIX)));
    }

    #[test]
    fn link_ends_have_distinct_unicast_macs() {
        for n in 0..1000 {
            let (outer, inner) = macs(&format!("task{n}"));
            assert_ne!(outer, inner);
            assert!([outer, inner].iter().all(|mac| mac[0] & 0b11 == 0b10));
        }
    }
}
