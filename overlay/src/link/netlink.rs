//! Configures the node's TUN, addresses and routes over netlink. [`crate::link::veth`] uses the same connection.
//!
//! All operations are idempotent. They apply to the network namespace of the thread that opened the [`Netlink`].

use std::collections::BTreeSet;
use std::future::ready;
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::path::PathBuf;

use futures::{Stream, StreamExt, TryStreamExt};
use nix::net::if_::if_nametoindex;
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};
use rtnetlink::packet_route::link::{LinkAttribute, LinkFlags, LinkMessage};
use rtnetlink::packet_route::route::RouteMessage;
use rtnetlink::proto::NetlinkProtoError;
use rtnetlink::sys::AsyncSocket;
use rtnetlink::{Handle, LinkUnspec, RouteMessageBuilder};
use shoal_cluster::address::Block;
use tokio::task::AbortHandle;

use crate::firewall::rules::TUN_GROUP;
use crate::link::sysctl;
use crate::link::tun::TunError;

/// The prefix length of the cluster's IPv6 pool, in which every node owns a block.
pub(crate) const POOL_PREFIX_V6: u8 = 32;

/// An interface, address or route could not be configured. Earlier steps remain in effect, and a retry continues.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    #[error("not allowed to {doing}: run as root, or grant CAP_NET_ADMIN")]
    NotAllowed { doing: String },
    /// The kernel rejected a change.
    #[error("cannot {doing}")]
    Netlink {
        doing: String,
        #[source]
        source: io::Error,
    },
    #[error("cannot open a netlink socket: the kernel or a sandbox forbids it")]
    Socket(#[source] io::Error),
    #[error("cannot enter the network namespace of process {pid}: the task has ended, or has another owner")]
    Namespace {
        pid: i32,
        #[source]
        source: io::Error,
    },
    /// The task's process shares this node's network namespace, so it needs no link.
    #[error(
        "process {pid} is in this node's own network namespace: start the task with a network namespace of its own"
    )]
    OwnNamespace { pid: i32 },
    /// The task already has an interface `eth0` that is not ours.
    #[error(
        "the network namespace of process {pid} has an eth0 that shoal did not create: start the task with a fresh network namespace"
    )]
    InterfaceTaken { pid: i32 },
    /// A kernel setting cannot be read or written.
    #[error("cannot set {}: it must be writable, so run as root and with /proc/sys mounted read-write", path.display())]
    Sysctl {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// Another node's TUN already exists in this network namespace.
    #[error("interface {interface} carries the packets of another node: run one node per network namespace")]
    PoolTaken {
        /// The interface index, as shown by `ip link`.
        interface: u32,
    },
    /// The TUN was deleted, and cannot be created again.
    #[error(transparent)]
    Tun(#[from] TunError),
    /// The overlay is shutting down.
    #[error("the overlay has stopped: restart the node")]
    Stopped,
}

/// A netlink connection, which is closed on drop.
#[derive(Debug)]
pub(crate) struct Netlink {
    pub(crate) handle: Handle,
    /// The socket's address, which the kernel puts into the notifications about the routes that it changes.
    pub(crate) port: u32,
    driver: AbortHandle,
}

impl Drop for Netlink {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

impl Netlink {
    /// Opens a connection in the caller's network namespace. Must be called inside a Tokio runtime.
    pub(crate) fn open() -> Result<Self, LinkError> {
        let (connection, handle, _) = rtnetlink::new_connection().map_err(LinkError::Socket)?;
        let address = connection.socket_ref().socket_ref().bind_auto().map_err(LinkError::Socket)?;
        Ok(Self { handle, port: address.port_number(), driver: tokio::spawn(connection).abort_handle() })
    }

    /// Finds an interface by its name.
    pub(crate) async fn find(&self, name: &str) -> Result<Option<LinkMessage>, LinkError> {
        let mut found = self.handle.link().dump().match_name(name.to_owned()).execute();
        match found.try_next().await {
            Ok(link) => Ok(link),
            Err(error) if errno(&error) == Some(libc::ENODEV) => Ok(None),
            Err(error) => Err(netlink_error(format!("look up the network interface {name}"), error)),
        }
    }

    pub(crate) async fn links(&self) -> Result<Vec<LinkMessage>, LinkError> {
        let links = list(|| self.handle.link().dump().execute()).await;
        links.map_err(|error| netlink_error("list the network interfaces".to_owned(), error))
    }

    /// Brings an interface up with this group and MTU, and returns its index. An intact interface is not changed.
    pub(crate) async fn restore(&self, name: &str, group: u32, mtu: u16) -> Result<u32, LinkError> {
        let link = self.find(name).await?.ok_or_else(|| interface_missing(name))?;
        let is_intact = link.header.flags.contains(LinkFlags::Up)
            && link.attributes.contains(&LinkAttribute::Group(group))
            && link.attributes.contains(&LinkAttribute::Mtu(mtu.into()));

        if !is_intact {
            tracing::warn!(interface = name, "another program changed a network interface: restoring it");
            let message = LinkUnspec::new_with_ifindex(link.header.index).mtu(mtu.into()).up();
            self.change(name, message.append_attribute(LinkAttribute::Group(group)).build()).await?;
        }
        Ok(link.header.index)
    }

    /// Restores the MAC address of an interface. The kernel deletes its neighbours if the address changes.
    pub(crate) async fn restore_mac(&self, name: &str, mac: [u8; 6]) -> Result<(), LinkError> {
        let link = self.find(name).await?.ok_or_else(|| interface_missing(name))?;
        if link.attributes.contains(&LinkAttribute::Address(mac.to_vec())) {
            return Ok(());
        }

        tracing::warn!(interface = name, "another program changed a MAC address: restoring it");
        self.change(name, LinkUnspec::new_with_ifindex(link.header.index).address(mac.to_vec()).build()).await
    }

    /// Applies a change to an existing interface.
    pub(crate) async fn change(&self, name: &str, message: LinkMessage) -> Result<(), LinkError> {
        let request = self.handle.link().change(message).execute();
        request.await.map_err(|error| netlink_error(format!("set up the network interface {name}"), error))
    }

    /// Sets the addresses of interface `index` to exactly `wanted`, each as a /32 or /128.
    pub(crate) async fn set_addresses(
        &self,
        index: u32,
        wanted: impl IntoIterator<Item = IpAddr>,
    ) -> Result<(), LinkError> {
        let mut missing: BTreeSet<IpAddr> = wanted.into_iter().filter(|a| a.is_ipv4() || sysctl::has_ipv6()).collect();
        let current = list(|| self.handle.address().dump().match_ifindex(index).execute())
            .await
            .map_err(|error| netlink_error("list the addresses of a network interface".to_owned(), error))?;

        for message in current {
            let Some(address) = address_of(&message) else { continue };
            let full = message.header.prefix_len == full_prefix(address);
            if (full && missing.remove(&address)) || is_link_local(address) {
                continue;
            }
            let request = self.handle.address().del(message).execute();
            request.await.map_err(|error| netlink_error(format!("remove the address {address}"), error))?;
        }

        for address in missing {
            self.add_address(index, address, full_prefix(address)).await?;
        }
        Ok(())
    }

    pub(crate) async fn add_address(&self, index: u32, address: IpAddr, prefix: u8) -> Result<(), LinkError> {
        let mut request = self.handle.address().replace_ip(index, address, prefix);
        if address.is_ipv6() {
            request.message_mut().header.flags |= AddressHeaderFlags::NoDad;
        }
        request.execute().await.map_err(|error| netlink_error(format!("add the address {address}"), error))
    }

    /// Adds or replaces a route. `what` describes the destination in error messages.
    pub(crate) async fn set_route(&self, what: &str, route: RouteMessage) -> Result<(), LinkError> {
        let request = self.handle.route().replace(route).execute();
        request.await.map_err(|error| netlink_error(format!("set the route to {what}"), error))
    }

    /// Configures the node's existing TUN and brings it up without addresses. Returns its index.
    pub(crate) async fn prepare_tun(&self, interface: &str, mtu: u16) -> Result<u32, LinkError> {
        sysctl::enable_forwarding()?;
        sysctl::prepare_tun(interface)?;

        let index = index_of(interface)?;
        let message = LinkUnspec::new_with_ifindex(index)
            .mtu(u32::from(mtu))
            .append_attribute(LinkAttribute::TxQueueLen(TUN_QUEUE_PACKETS))
            .append_attribute(LinkAttribute::Group(TUN_GROUP))
            .up()
            .build();
        self.change(interface, message).await?;
        Ok(index)
    }

    /// Returns an error if another running node has an older TUN in this network namespace.
    pub(crate) async fn check_first(&self, tun: u32) -> Result<(), LinkError> {
        let links = self.links().await?;
        let marks = [LinkAttribute::Group(TUN_GROUP), LinkAttribute::Carrier(true)];
        let older = links
            .iter()
            .find(|link| link.header.index < tun && marks.iter().all(|mark| link.attributes.contains(mark)));
        older.map_or(Ok(()), |link| Err(LinkError::PoolTaken { interface: link.header.index }))
    }

    /// Assigns the node's addresses in `own` to the TUN and routes the cluster's IPv6 pool to it.
    pub(crate) async fn set_own(&self, tun: u32, own: &Block) -> Result<(), LinkError> {
        let addresses = own.node();
        self.set_addresses(tun, addresses.iter()).await?;
        if sysctl::has_ipv6() {
            let pool = pool_v6(own);
            let route = RouteMessageBuilder::<Ipv6Addr>::new_static()
                .destination_prefix(pool, POOL_PREFIX_V6)
                .output_interface(tun)
                .pref_source(addresses.v6)
                .build();
            self.set_route(&format!("{pool}/{POOL_PREFIX_V6}"), route).await?;
        }
        Ok(())
    }
}

/// Reads a list from the kernel, and starts again if the list changes meanwhile.
///
/// Entries that cannot be parsed are left out. They belong to other programs, such as an interface whose alias is not
/// valid UTF-8.
async fn list<T, S>(request: impl Fn() -> S) -> Result<Vec<T>, rtnetlink::Error>
where
    S: Stream<Item = Result<T, rtnetlink::Error>>,
{
    for _ in 0..LIST_ATTEMPTS {
        match request().filter(|entry| ready(!is_malformed(entry))).try_collect().await {
            Err(rtnetlink::Error::IncompleteDump) => {}
            // The kernel is still sending the rest of the previous attempt.
            Err(error) if errno(&error) == Some(libc::EBUSY) => {}
            result => return result,
        }
    }
    Err(rtnetlink::Error::IncompleteDump)
}

fn is_malformed<T>(entry: &Result<T, rtnetlink::Error>) -> bool {
    matches!(entry, Err(rtnetlink::Error::NetlinkProtoError(NetlinkProtoError::MalformedMessage { .. })))
}

/// Each task that starts or stops changes the lists, and a node can start hundreds in a row.
const LIST_ATTEMPTS: usize = 1000;

/// The TUN's queue length, enough for a burst of one 1 MiB TCP window.
const TUN_QUEUE_PACKETS: u32 = 1000;

/// Returns the first address of the cluster's IPv6 pool.
pub(crate) fn pool_v6(own: &Block) -> Ipv6Addr {
    Ipv6Addr::from(u128::from(own.v6) & !(u128::MAX >> POOL_PREFIX_V6))
}

/// Returns the index of an interface that must exist in the calling thread's network namespace.
///
/// This is faster than [`Netlink::find`], which parses all attributes of the interface.
pub(crate) fn index_of(name: &str) -> Result<u32, LinkError> {
    if_nametoindex(name).map_err(|errno| interface_error(name, errno.into()))
}

pub(crate) fn name_of(link: &LinkMessage) -> &str {
    let name = link.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::IfName(name) => Some(name.as_str()),
        _ => None,
    });
    name.unwrap_or_default()
}

fn address_of(message: &AddressMessage) -> Option<IpAddr> {
    // On a point-to-point link, IFA_LOCAL is the interface's own address and IFA_ADDRESS is the remote address.
    let local = message.attributes.iter().find_map(|attribute| match attribute {
        AddressAttribute::Local(address) => Some(*address),
        _ => None,
    });
    local.or_else(|| {
        message.attributes.iter().find_map(|attribute| match attribute {
            AddressAttribute::Address(address) => Some(*address),
            _ => None,
        })
    })
}

fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(_) => false,
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

/// Returns the prefix length that covers one address.
pub(crate) fn full_prefix(address: IpAddr) -> u8 {
    match address {
        IpAddr::V4(_) => 32,
        IpAddr::V6(_) => 128,
    }
}

/// Returns the system's error number behind a netlink error.
pub(crate) fn errno(error: &rtnetlink::Error) -> Option<i32> {
    match error {
        rtnetlink::Error::NetlinkError(message) => Some(-message.code),
        _ => None,
    }
}

pub(crate) fn netlink_error(doing: String, error: rtnetlink::Error) -> LinkError {
    match errno(&error) {
        Some(libc::EPERM | libc::EACCES) => LinkError::NotAllowed { doing },
        Some(code) => LinkError::Netlink { doing, source: io::Error::from_raw_os_error(code) },
        None => LinkError::Netlink { doing, source: io::Error::other(error.to_string()) },
    }
}

fn interface_missing(interface: &str) -> LinkError {
    interface_error(interface, io::Error::from_raw_os_error(libc::ENODEV))
}

fn interface_error(interface: &str, source: io::Error) -> LinkError {
    LinkError::Netlink { doing: format!("find the network interface {interface}"), source }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::firewall::testing::in_new_namespace;

    fn shell(script: &str) -> Command {
        let mut shell = Command::new("sh");
        shell.args(["-ec", script]);
        shell
    }

    fn names() -> BTreeSet<String> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
        let links = runtime.block_on(async { Netlink::open()?.links().await }).unwrap();
        links.iter().map(|link| name_of(link).to_owned()).collect()
    }

    #[test]
    #[ignore = "needs root"]
    fn lists_interfaces_next_to_one_that_cannot_be_parsed() {
        in_new_namespace(|| {
            let script = r#"ip link add odd type veth peer name plain; ip link set odd alias "$(printf '\377')""#;
            assert!(shell(script).status().unwrap().success());
            assert!(names().contains("plain"));
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn lists_all_interfaces_while_others_are_added() {
        in_new_namespace(|| {
            let add = "seq 200 | sed 's/.*/link add a& type veth peer name b&/' | ip -batch -";
            assert!(shell(add).status().unwrap().success());
            let before = names();

            let mut adding =
                shell("for n in $(seq 50); do ip link add c$n type veth peer name d$n; done").spawn().unwrap();
            while adding.try_wait().unwrap().is_none() {
                assert!(names().is_superset(&before));
            }
            assert_eq!(names().len(), before.len() + 100);
        });
    }
}
