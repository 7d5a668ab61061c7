//! Notifications from the kernel about interfaces, addresses, routes and packet rules.
//!
//! A notification only says what to check. Most of our own changes cannot be told from those of other programs, so a
//! repair of something that is intact must not cause another notification that counts here.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, socket};
use rtnetlink::packet_core::{NetlinkBuffer, NlasIterator};
use tokio::io::unix::AsyncFd;
use tokio::time::{Instant, sleep_until};

use crate::firewall::changes::ROUND_ROBIN;
use crate::thread;

/// Changes are collected for this long. This also limits the cost of a program that keeps undoing our repairs.
const COLLECT_FOR: Duration = Duration::from_millis(100);
/// The kernel puts at most this many bytes of notifications into one datagram.
const DATAGRAM_BYTES: usize = 8192;
/// If more interfaces than this have changed, everything is checked.
const INTERFACES_MAX: usize = 1024;
/// The attribute that contains the interface of a changed kernel setting. See `linux/netconf.h`.
const NETCONFA_IFINDEX: u16 = 1;
/// The attributes that name a chain, and the chain of a rule. See `linux/netfilter/nf_tables.h`.
const NFTA_CHAIN_NAME: u16 = 3;
const NFTA_RULE_TABLE: u16 = 1;
const NFTA_RULE_CHAIN: u16 = 2;

const ADDRESS_GROUPS: [u32; 2] = [libc::RTNLGRP_IPV4_IFADDR, libc::RTNLGRP_IPV6_IFADDR];
const ROUTING_GROUPS: [u32; 10] = [
    libc::RTNLGRP_LINK,
    libc::RTNLGRP_NEIGH,
    libc::RTNLGRP_IPV4_IFADDR,
    libc::RTNLGRP_IPV6_IFADDR,
    libc::RTNLGRP_IPV4_ROUTE,
    libc::RTNLGRP_IPV6_ROUTE,
    libc::RTNLGRP_IPV4_RULE,
    libc::RTNLGRP_IPV6_RULE,
    libc::RTNLGRP_IPV4_NETCONF,
    libc::RTNLGRP_IPV6_NETCONF,
];

/// A subscription to the address changes in the network namespace in which it was created.
#[derive(Debug)]
pub struct AddressChanges(Subscription);

impl AddressChanges {
    pub fn subscribe() -> io::Result<Self> {
        Subscription::open(SockProtocol::NetlinkRoute, &ADDRESS_GROUPS).map(Self)
    }

    /// Waits until an address has been added or removed since the last call. It may also return without a change.
    pub async fn changed(&self) {
        self.0.receive(None).await;
    }
}

/// The parts of the host's network that may need a repair.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changed {
    is_everything: bool,
    /// The interfaces that have changed, or have lost an address, a route or a neighbour.
    interfaces: BTreeSet<u32>,
    /// Whether a routing rule was deleted, or a setting for all interfaces has changed.
    routing: bool,
    /// Whether another program has added or deleted an IPv4 route. Only [`HostWatcher::for_links`] reports this.
    routes: bool,
    /// Whether an nftables table, chain or rule was deleted.
    packet_rules: bool,
    /// Whether a rule was added to an nftables table of another program.
    foreign_rules: bool,
}

impl Changed {
    pub fn everything() -> Self {
        Self {
            is_everything: true,
            interfaces: BTreeSet::new(),
            routing: true,
            routes: true,
            packet_rules: true,
            foreign_rules: true,
        }
    }

    pub fn has_interface(&self, index: u32) -> bool {
        self.is_everything || self.interfaces.contains(&index)
    }

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub fn has_packet_rules(&self) -> bool {
        self.packet_rules
    }

    pub(crate) fn has_foreign_rules(&self) -> bool {
        self.foreign_rules
    }

    pub(crate) fn has_routing(&self) -> bool {
        self.routing
    }

    pub(crate) fn has_routes(&self) -> bool {
        self.routes
    }

    fn merge(&mut self, other: Self) {
        self.interfaces.extend(other.interfaces);
        self.routing |= other.routing;
        self.routes |= other.routes;
        self.packet_rules |= other.packet_rules;
        self.foreign_rules |= other.foreign_rules;
        if other.is_everything || self.interfaces.len() > INTERFACES_MAX {
            *self = Self::everything();
        }
    }

    fn add_datagram(&mut self, mut rest: &[u8], own_port: Option<u32>) {
        while let Ok(message) = NetlinkBuffer::new(rest) {
            let kind = message.message_type();
            let payload = message.payload();
            match own_port {
                Some(port) if [libc::RTM_NEWROUTE, libc::RTM_DELROUTE].contains(&kind) => {
                    if message.port_number() != port {
                        self.routes |= payload.first() == Some(&(libc::AF_INET as u8));
                        self.add_message(kind, payload);
                    }
                }
                _ => self.add_message(kind, payload),
            }
            rest = rest.get((message.length() as usize).next_multiple_of(4)..).unwrap_or_default();
        }
    }

    /// Reads one notification. The offsets come from the headers in rtnetlink(7).
    fn add_message(&mut self, kind: u16, payload: &[u8]) {
        match kind {
            // Bridges forget idle MAC addresses all the time.
            libc::RTM_DELNEIGH if payload.first() == Some(&(libc::AF_BRIDGE as u8)) => {}
            libc::RTM_NEWLINK | libc::RTM_DELLINK | libc::RTM_DELADDR | libc::RTM_DELNEIGH => {
                self.interfaces.extend(payload.get(4..).and_then(number));
            }
            libc::RTM_DELROUTE => self.interfaces.extend(attribute(payload, 12, libc::RTA_OIF)),
            libc::RTM_DELRULE => self.routing = true,
            libc::RTM_NEWNETCONF => match attribute(payload, 4, NETCONFA_IFINDEX) {
                Some(index) if index.cast_signed() > 0 => self.interfaces.extend([index]),
                _ => self.routing = true,
            },
            _ => {
                self.packet_rules |= removes_packet_rules(kind, payload);
                self.foreign_rules |= adds_foreign_rule(kind, payload);
            }
        }
    }
}

/// Round-robin chains do not count, because they come and go with the number of tasks.
fn removes_packet_rules(kind: u16, payload: &[u8]) -> bool {
    let chain_name = match kind.to_be_bytes().map(i32::from) {
        [libc::NFNL_SUBSYS_NFTABLES, libc::NFT_MSG_DELTABLE] => return true,
        [libc::NFNL_SUBSYS_NFTABLES, libc::NFT_MSG_DELCHAIN] => NFTA_CHAIN_NAME,
        [libc::NFNL_SUBSYS_NFTABLES, libc::NFT_MSG_DELRULE] => NFTA_RULE_CHAIN,
        _ => return false,
    };

    let mut attributes = NlasIterator::new(payload.get(4..).unwrap_or_default()).into_iter().flatten();
    !attributes
        .any(|attribute| attribute.kind_bare() == chain_name && attribute.value().starts_with(ROUND_ROBIN.as_bytes()))
}

fn adds_foreign_rule(kind: u16, payload: &[u8]) -> bool {
    let mut attributes = NlasIterator::new(payload.get(4..).unwrap_or_default()).into_iter().flatten();
    kind.to_be_bytes().map(i32::from) == [libc::NFNL_SUBSYS_NFTABLES, libc::NFT_MSG_NEWRULE]
        && attributes
            .any(|attribute| attribute.kind_bare() == NFTA_RULE_TABLE && !attribute.value().starts_with(b"shoal"))
}

fn number(bytes: &[u8]) -> Option<u32> {
    bytes.first_chunk().copied().map(u32::from_ne_bytes)
}

fn attribute(payload: &[u8], header_bytes: usize, kind: u16) -> Option<u32> {
    let mut attributes = NlasIterator::new(payload.get(header_bytes..)?).ok()?;
    number(attributes.find(|attribute| attribute.kind_bare() == kind)?.value())
}

/// Watches the network namespace in which it was created for changes that can undo our settings.
#[derive(Debug)]
pub struct HostWatcher {
    routing: Option<Subscription>,
    packet_rules: Option<Subscription>,
    /// The netlink port whose changes to routes are ignored.
    own_port: Option<u32>,
    collected: Changed,
    due: Option<Instant>,
}

impl HostWatcher {
    /// Watches interfaces, routing and packet rules. Must be called inside a Tokio runtime.
    pub fn start() -> Self {
        Self::new(&ROUTING_GROUPS).with_packet_rules()
    }

    /// Watches interfaces and packet rules.
    pub(crate) fn for_packet_rules() -> Self {
        Self::new(&[libc::RTNLGRP_LINK]).with_packet_rules()
    }

    /// Watches interfaces and routing, except for the routes that the netlink socket with this port changes.
    pub(crate) fn for_links(own_port: u32) -> Self {
        Self { own_port: Some(own_port), ..Self::new(&ROUTING_GROUPS) }
    }

    fn new(routing_groups: &[u32]) -> Self {
        let routing = subscribe_or_warn(SockProtocol::NetlinkRoute, routing_groups);
        Self { routing, packet_rules: None, own_port: None, collected: Changed::default(), due: None }
    }

    fn with_packet_rules(self) -> Self {
        let packet_rules = subscribe_or_warn(SockProtocol::NetlinkNetFilter, &[libc::NFNLGRP_NFTABLES as u32]);
        Self { packet_rules, ..self }
    }

    /// Waits for changes. No change is lost if the call is cancelled.
    pub async fn changed(&mut self) -> Changed {
        loop {
            let changed = tokio::select! {
                () = sleep_until(self.due.unwrap_or_else(Instant::now)), if self.due.is_some() => break,
                changed = receive(self.routing.as_ref(), self.own_port) => changed,
                changed = receive(self.packet_rules.as_ref(), None) => changed,
            };
            if !changed.is_empty() {
                self.collected.merge(changed);
                self.due.get_or_insert(Instant::now() + COLLECT_FOR);
            }
        }

        self.due = None;
        std::mem::take(&mut self.collected)
    }
}

fn subscribe_or_warn(protocol: SockProtocol, groups: &[u32]) -> Option<Subscription> {
    let subscription = Subscription::open(protocol, groups);
    if let Err(error) = &subscription {
        tracing::warn!(%error, "cannot watch the host's network, so changes by other programs may not be repaired");
    }
    subscription.ok()
}

async fn receive(subscription: Option<&Subscription>, own_port: Option<u32>) -> Changed {
    match subscription {
        Some(subscription) => subscription.receive(own_port).await,
        None => std::future::pending().await,
    }
}

#[derive(Debug)]
struct Subscription(AsyncFd<OwnedFd>);

impl Subscription {
    fn open(protocol: SockProtocol, groups: &[u32]) -> io::Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let socket = socket(AddressFamily::Netlink, SockType::Raw, flags, protocol)?;
        let mask = groups.iter().fold(0, |mask, group| mask | (1 << (group - 1)));
        bind(socket.as_raw_fd(), &NetlinkAddr::new(0, mask))?;
        thread::watch(socket).map(Self)
    }

    /// Waits for notifications, and reads all that have arrived.
    async fn receive(&self, own_port: Option<u32>) -> Changed {
        // This fails only while the runtime shuts down.
        let Ok(mut ready) = self.0.readable().await else { return std::future::pending().await };

        let mut changed = Changed::default();
        let mut buffer = vec![0; DATAGRAM_BYTES];
        loop {
            match recv(self.0.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
                Ok(length) => changed.add_datagram(&buffer[..length], own_port),
                // The kernel has dropped some notifications.
                Err(Errno::ENOBUFS) => changed = Changed::everything(),
                Err(_) => break,
            }
        }
        ready.clear_ready();
        changed
    }
}
