//! Chooses the address that the node advertises, and updates it when the interface's address changes (as with DHCP).

use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use shoal_cluster::Command;
use shoal_engine::driver::commands::{self, CommandRequest};
use shoal_mesh::identity::Identity;
use shoal_mesh::transport::Transport;
use shoal_overlay::AddressChanges;
use shoal_sys::host;
use tokio::sync::mpsc;

use super::UpArgs;

/// The shortest time between two checks of the address. Other nodes consider this node down after a few seconds.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct NodeAddresses {
    pub(super) listen: SocketAddr,
    /// The address that other nodes use to reach this node.
    pub(super) advertise: IpAddr,
}

pub(super) fn choose(args: &UpArgs, identity: &Identity) -> NodeAddresses {
    if !args.listen.ip().is_unspecified() {
        return NodeAddresses { listen: args.listen, advertise: args.advertise_addr.unwrap_or(args.listen.ip()) };
    }

    let seed = args.seed.iter().find_map(|seed| seed.parse().ok());
    let admitter = identity.contacts().iter().find_map(|(_, addresses)| addresses.first().copied());
    let towards = seed.or(admitter.filter(SocketAddr::is_ipv6));
    let advertise = args.advertise_addr.unwrap_or_else(|| host::address(towards, &args.interface));

    let listen = if advertise.is_ipv6() { (Ipv6Addr::UNSPECIFIED, args.listen.port()).into() } else { args.listen };
    NodeAddresses { listen, advertise }
}

/// Watches the interface that has the advertised address, and notifies the cluster when the address changes. Does
/// nothing if no interface has that address or if the node listens on a specific address.
pub(super) async fn follow(mut from: IpAddr, transport: Transport, commands: mpsc::Sender<CommandRequest>) {
    if !transport.listen_address().ip().is_unspecified() {
        return;
    }
    // Without notifications, the address is checked all the time.
    let changes = AddressChanges::subscribe().ok();
    let Some(initial) = host::assigned().find(|entry| entry.address == from) else { return };

    let mut is_assigned = false;
    loop {
        if let Some(changes) = changes.as_ref().filter(|_| is_assigned) {
            changes.changed().await;
        }
        tokio::time::sleep(POLL_INTERVAL).await;

        is_assigned = UdpSocket::bind((from, 0)).is_ok();
        if is_assigned {
            continue;
        }

        let candidates: Vec<_> = host::assigned()
            .filter(|entry| entry.interface == initial.interface && entry.address.is_ipv4() == from.is_ipv4())
            .map(|entry| entry.address)
            .collect();
        let Some(&to) = candidates.first().filter(|_| !candidates.contains(&from)) else { continue };

        tracing::info!(%from, %to, "this host's address has changed; notifying the other nodes");
        transport.moved();
        // This fails only if the node is stopping or was removed, and then no notification is needed.
        let _ = commands::apply(&commands, Command::Move { from, to }).await;
        from = to;
    }
}
