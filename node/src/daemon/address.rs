//! The node's address: which one others are told, and telling them when its interface gets another, as by DHCP.

use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use shoal_cluster::Command;
use tokio::sync::mpsc;

use super::UpArgs;
use crate::driver::commands::{self, CommandRequest};
use crate::identity::Identity;
use crate::sys::host;
use crate::transport::Transport;

/// How often the address is looked for: others miss a node after some seconds.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);

/// Returns where the node listens, and the address that others are told.
pub(super) fn choose(args: &UpArgs, identity: &Identity) -> (SocketAddr, IpAddr) {
    if !args.listen.ip().is_unspecified() {
        return (args.listen, args.advertise_addr.unwrap_or(args.listen.ip()));
    }
    let seed = args.seed.iter().find_map(|seed| seed.parse().ok());
    let admitter = identity.contacts().iter().find_map(|(_, addresses)| addresses.first().copied());
    let towards = seed.or(admitter.filter(SocketAddr::is_ipv6));
    let address = args.advertise_addr.unwrap_or_else(|| host::address(towards, &args.interface));
    (if address.is_ipv6() { (Ipv6Addr::UNSPECIFIED, args.listen.port()).into() } else { args.listen }, address)
}

/// Follows the interface that has the address now, if one does and the node listens on all.
pub(super) async fn follow(mut from: IpAddr, transport: Transport, commands: mpsc::Sender<CommandRequest>) {
    let can_move = transport.listen_address().ip().is_unspecified();
    let Some(first) = host::assigned().find(|one| one.address == from && can_move) else { return };
    loop {
        tokio::time::sleep(LOOK_INTERVAL).await;
        if UdpSocket::bind((from, 0)).is_ok() {
            continue;
        }
        let there = host::assigned().filter(|one| one.interface == first.interface).map(|one| one.address);
        let there: Vec<_> = there.filter(|address| address.is_ipv4() == from.is_ipv4()).collect();
        let Some(&to) = there.first().filter(|_| !there.contains(&from)) else { continue };
        tracing::info!(%from, %to, "this host has another address: telling the others");
        transport.moved();
        // A node that stops, or was removed, has nothing to tell.
        let _ = commands::apply(&commands, Command::Move { from, to }).await;
        from = to;
    }
}
