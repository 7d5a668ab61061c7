//! Tests the host's firewalls with real packets, for `shoal doctor`.
//!
//! The packets come from a temporary task link, from the tunnel and from running containers. A temporary table counts
//! them before and after the chains of other tables, and then drops them, so that they never leave the host.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::executor::block_on;
use parking_lot::Mutex;
use shoal_cluster::address::{Addresses, Block, Pool};
use shoal_sys::error_chain::chain;
use socket2::{Domain, Socket, Type};

use super::foreign::{Listing, Traffic};
use super::local::BRIDGE_GROUP;
use super::managed::FirewallError;
use super::netlink::Netfilter;
use super::nft::{self, NftError};
use super::{batch, rules};
use crate::link::mtu::TaskMtu;
use crate::link::netlink::{LinkError, Netlink};
use crate::link::netns::Namespace;
use crate::link::tun::Tun;
use crate::link::veth::{self, RESOLVER};
use crate::packet::offload::Offload;
use crate::packet::segment;
use crate::packet::transport::{SYN, TcpFields};

const TABLE: &str = "shoal_probe";
/// Deletes the table, and succeeds even if it does not exist.
const REMOVE: &str = "add table inet shoal_probe\ndelete table inet shoal_probe\n";
/// The key of the temporary link.
const KEY: &str = "doctor";
/// Two host numbers that no task has. The first is for the temporary link, and the second is routed into the tunnel.
const LOCAL_HOST: u8 = 255;
const REMOTE_HOST: u8 = 0;
/// Identifies the test packets. Real clients do not connect from the port of the discard service.
const SOURCE_PORT: u16 = 9;
/// The port that is most likely to be allowed if outbound access is limited on purpose.
const TARGET_PORT: u16 = 443;
const DNS_PORT: u16 = 53;
/// Addresses that follow the default routes. They are reserved for documentation (RFC 5737 and RFC 3849).
const OUTSIDE: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(203, 0, 113, 9)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0x7946, 0, 0, 0, 0, 9))];
/// The kernel usually handles a packet while it is being sent, but a busy kernel defers that.
const DELIVERY_TIME: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(crate) struct Prober {
    /// Locked during a test, because all tests use the same table and link.
    tun: Mutex<Arc<Tun>>,
    pool: Pool,
    mtu: u16,
}

impl Prober {
    pub(crate) fn new(tun: Arc<Tun>, pool: Pool, mtu: u16) -> Self {
        Self { tun: Mutex::new(tun), pool, mtu }
    }

    /// Returns a warning for each kind of traffic that is dropped. This call blocks.
    pub(crate) fn run(&self, own: Block, containers: Vec<i32>) -> Vec<String> {
        match self.test(own, containers) {
            Ok(warnings) => warnings,
            // The rules thread reports this.
            Err(FirewallError::Nft(NftError::Missing)) => Vec::new(),
            Err(error) => vec![format!("cannot test the firewall of this host: {}", chain(&error))],
        }
    }

    fn test(&self, own: Block, containers: Vec<i32>) -> Result<Vec<String>, FirewallError> {
        let locked = self.tun.lock();
        let tun = Arc::clone(&locked);
        let mtu = TaskMtu { bytes: self.mtu, pool: self.pool };
        let host = Namespace::own()?;

        nft::load(&script())?;
        let sent = block_on(host.run(move || send_all(tun, own, mtu, containers)));
        let counters = Netfilter::open().and_then(|mut netfilter| batch::counters(TABLE, &mut netfilter));
        nft::load(REMOVE)?;
        drop(locked);

        sent?;
        let counters = counters.map_err(LinkError::Socket)?;
        let mut blocked = BTreeSet::new();
        for traffic in Traffic::ALL {
            let [came, passed] = traffic.counts(&counters);
            if passed < came {
                blocked.insert(traffic);
            }
        }

        if blocked.is_empty() {
            return Ok(Vec::new());
        }
        Ok(Listing::of_host(self.pool, &own)?.warnings(&blocked))
    }
}

/// Returns the table. Its first chains follow our own filters, and its last chains follow our permanent counters.
fn script() -> String {
    let mut script = format!("{REMOVE}add table inet {TABLE}\n");
    for traffic in Traffic::ALL {
        let hook = traffic.hook();
        let [before, after] = traffic.counters();
        let groups = match traffic {
            Traffic::Tasks | Traffic::TaskDns => rules::link_groups(),
            Traffic::Containers | Traffic::ContainerDns => BRIDGE_GROUP.to_string(),
        };
        let packets = format!("iifgroup {groups} ct state new meta l4proto {{ tcp, udp }} th sport {SOURCE_PORT}");

        for (name, priority, verdict) in [(before, -9, "accept"), (after, 110, "drop")] {
            script += &format!(
                "add counter inet {TABLE} {name}\n\
                 add chain inet {TABLE} {name} {{ type filter hook {hook} priority {priority}; }}\n\
                 add rule inet {TABLE} {name} {packets} counter name {name} {verdict}\n"
            );
        }
    }
    script
}

/// Sends all test packets. It runs on a thread of its own.
async fn send_all(tun: Arc<Tun>, own: Block, mtu: TaskMtu, containers: Vec<i32>) -> Result<(), LinkError> {
    let netlink = Netlink::open()?;
    let task = Namespace::create().await?;
    let local = own.host(LOCAL_HOST);
    let remote = own.host(REMOTE_HOST);
    let index = veth::attach(&netlink, KEY, &task, local, mtu).await?;
    // Reading an interface makes the kernel apply its pending change of carrier. Until then, that end drops packets.
    netlink.find(&veth::host_name(KEY)).await?;
    task.run(|| async { Netlink::open()?.find(veth::INSIDE).await }).await?;

    send_from(&task, remote.iter().chain(OUTSIDE).collect()).await?;
    send_from_tunnel(&tun, remote, local);
    for pid in containers {
        // A container may have ended in the meantime.
        if let Ok(container) = Namespace::of_process(pid) {
            send_from(&container, OUTSIDE.to_vec()).await?;
        }
    }

    std::thread::sleep(DELIVERY_TIME);
    veth::remove(&netlink, &veth::host_name(KEY), index).await
}

/// Sends a datagram to the resolver, and the first packet of a TCP connection to each target.
async fn send_from(namespace: &Namespace, targets: Vec<IpAddr>) -> Result<(), LinkError> {
    let send = move || async move {
        // Errors are expected: a connection stays in progress, and a network may have no IPv6 or no outbound access.
        let resolver = SocketAddr::from((RESOLVER, DNS_PORT));
        let _ = socket_for(resolver, Type::DGRAM).and_then(|socket| socket.send_to(&[0], &resolver.into()));
        for target in targets {
            let target = SocketAddr::new(target, TARGET_PORT);
            let _ = socket_for(target, Type::STREAM).and_then(|socket| socket.connect(&target.into()));
        }
        Ok(())
    };
    namespace.run(send).await
}

fn socket_for(target: SocketAddr, kind: Type) -> io::Result<Socket> {
    let any: IpAddr = if target.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = Socket::new(Domain::for_address(target), kind, None)?;
    socket.set_nonblocking(true)?;
    socket.bind(&SocketAddr::new(any, SOURCE_PORT).into())?;
    Ok(socket)
}

/// Delivers the first packet of a connection as if it came from a task on another node.
fn send_from_tunnel(tun: &Tun, remote: Addresses, local: Addresses) {
    for (from, to) in remote.iter().zip(local.iter()) {
        let fields = TcpFields { sequence: 1, acknowledged: 0, flags: SYN };
        let packet = segment::build((from, SOURCE_PORT).into(), (to, TARGET_PORT).into(), fields);
        // The pings between nodes show whether the TUN works.
        let _ = tun.write(Offload::default(), &packet);
    }
}
