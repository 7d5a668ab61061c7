//! Builds the demo's network over netlink: a bridge in its own namespace, and a veth pair to each host.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd;

use futures::TryStreamExt;
use rtnetlink::packet_route::link::{InfoData, InfoKind, InfoVeth};
use rtnetlink::{Handle, LinkBridge, LinkMessageBuilder, LinkUnspec, LinkVeth};

use super::namespace::Namespace;

/// The name of the interface inside each host.
const INTERFACE: &str = "eth0";
/// The prefix length of the hosts' subnet.
const PREFIX: u8 = 24;

/// Connects the hosts through a bridge in `hub` and assigns their addresses. All namespaces must exist and be empty.
pub(super) fn connect(hub: &Namespace, hosts: &[(Namespace, Ipv4Addr)]) -> io::Result<()> {
    let ends = hosts.iter().map(|(namespace, _)| namespace.open()).collect::<io::Result<Vec<File>>>()?;
    hub.run(move || with_netlink(async |netlink| create_bridge(&netlink, &ends).await))??;
    for (namespace, address) in hosts {
        let address = *address;
        namespace.run(move || with_netlink(async |netlink| set_host(&netlink, address).await))??;
    }
    Ok(())
}

/// Runs `work` with a netlink connection in the calling thread's network namespace.
fn with_netlink(work: impl AsyncFnOnce(Handle) -> Result<(), rtnetlink::Error>) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    runtime.block_on(async {
        let (connection, handle, _) = rtnetlink::new_connection()?;
        let driver = tokio::spawn(connection);
        let done = work(handle).await;
        driver.abort();
        done.map_err(io::Error::other)
    })
}

async fn create_bridge(netlink: &Handle, ends: &[File]) -> Result<(), rtnetlink::Error> {
    netlink.link().add(LinkBridge::new("hub").up().build()).execute().await?;
    let bridge = index(netlink, "hub").await?;

    for (number, end) in ends.iter().enumerate() {
        let inside =
            LinkMessageBuilder::<LinkUnspec>::new().name(INTERFACE.to_owned()).setns_by_fd(end.as_raw_fd()).build();
        let pair = LinkMessageBuilder::<LinkVeth>::new_with_info_kind(InfoKind::Veth)
            .name(format!("port{}", number + 1))
            .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(inside)]))
            .controller(bridge)
            .up()
            .build();
        netlink.link().add(pair).execute().await?;
    }
    Ok(())
}

async fn set_host(netlink: &Handle, address: Ipv4Addr) -> Result<(), rtnetlink::Error> {
    for name in ["lo", INTERFACE] {
        let index = index(netlink, name).await?;
        netlink.link().change(LinkUnspec::new_with_ifindex(index).up().build()).execute().await?;
    }
    netlink.address().add_ip(index(netlink, INTERFACE).await?, IpAddr::V4(address), PREFIX).execute().await
}

async fn index(netlink: &Handle, name: &str) -> Result<u32, rtnetlink::Error> {
    let link = netlink.link().dump().match_name(name.to_owned()).execute().try_next().await?;
    link.map(|link| link.header.index).ok_or(rtnetlink::Error::RequestFailed)
}
