//! Chooses the address that the node advertises, and updates it when the network comes up or changes.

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
/// The time between two checks of a guessed address. New routes cause no notification.
const GUESS_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct NodeAddresses {
    pub(super) listen: SocketAddr,
    /// The address that other nodes use to reach this node.
    pub(super) advertise: IpAddr,
    /// Set if the host had no route from which to take the address.
    guess: Option<Guess>,
}

/// The inputs for choosing an address again.
struct Guess {
    towards: Option<SocketAddr>,
    overlay_interface: String,
}

pub(super) fn choose(args: &UpArgs, identity: &Identity) -> NodeAddresses {
    if !args.listen.ip().is_unspecified() {
        return NodeAddresses {
            listen: args.listen,
            advertise: args.advertise_addr.unwrap_or(args.listen.ip()),
            guess: None,
        };
    }

    let seed = args.seed.iter().find_map(|seed| seed.parse().ok());
    let admitter = identity.contacts().iter().find_map(|(_, addresses)| addresses.first().copied());
    let towards = seed.or(admitter.filter(SocketAddr::is_ipv6));
    let certain = args.advertise_addr.or_else(|| host::routed_address(towards));
    let advertise = certain.unwrap_or_else(|| host::fallback_address(&args.interface));
    let guess = certain.is_none().then(|| Guess { towards, overlay_interface: args.interface.clone() });

    // A network that has yet to come up may have only IPv6. The IPv6 wildcard address accepts both families.
    let may_get_ipv6 = guess.is_some()
        && (advertise.is_loopback() || towards.is_some_and(|towards| towards.is_ipv6()))
        && UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).is_ok();
    let mut listen = args.listen;
    if advertise.is_ipv6() || may_get_ipv6 {
        listen.set_ip(Ipv6Addr::UNSPECIFIED.into());
    }
    NodeAddresses { listen, advertise, guess }
}

/// Keeps the advertised address up to date, unless the node listens on a specific address.
///
/// `moved_from` is the address of the previous daemon, if it was different.
pub(super) async fn follow(
    addresses: NodeAddresses,
    moved_from: Option<SocketAddr>,
    transport: Transport,
    commands: mpsc::Sender<CommandRequest>,
) {
    if !addresses.listen.ip().is_unspecified() {
        return;
    }

    let mut advertised = Advertised { address: addresses.advertise, transport, commands };
    if let Some(guess) = &addresses.guess {
        let previous = moved_from.map_or(addresses.advertise, |address| address.ip());
        await_network(&mut advertised, guess, previous).await;
    }
    follow_interface(&mut advertised).await;
}

/// The address that the cluster has for this node.
struct Advertised {
    address: IpAddr,
    transport: Transport,
    commands: mpsc::Sender<CommandRequest>,
}

impl Advertised {
    async fn set(&mut self, to: IpAddr) {
        let from = self.address;
        if to == from || (to.is_ipv6() && self.transport.listen_address().is_ipv4()) {
            return;
        }

        tracing::info!(%from, %to, "this host's address has changed; notifying the other nodes");
        self.transport.moved();
        // This fails only if the node is stopping or was removed, and then no notification is needed.
        let _ = commands::apply(&self.commands, Command::Move { from, to }).await;
        self.address = to;
    }
}

/// Advertises the best guess until the host has its previous address or a route. The first address to appear is often
/// the wrong one, for example the address of a VPN or of Docker's bridge.
async fn await_network(advertised: &mut Advertised, guess: &Guess, previous: IpAddr) {
    loop {
        if !previous.is_loopback() && host::assigned().any(|entry| entry.address == previous) {
            return advertised.set(previous).await;
        }
        if let Some(routed) = host::routed_address(guess.towards) {
            return advertised.set(routed).await;
        }

        advertised.set(host::fallback_address(&guess.overlay_interface)).await;
        tokio::time::sleep(GUESS_INTERVAL).await;
    }
}

/// Follows the address of the interface that has the advertised address. Does nothing if no interface has it.
async fn follow_interface(advertised: &mut Advertised) {
    // Without notifications, the address is checked all the time.
    let changes = AddressChanges::subscribe().ok();
    let Some(initial) = host::assigned().find(|entry| entry.address == advertised.address) else { return };

    let mut is_assigned = false;
    loop {
        if let Some(changes) = changes.as_ref().filter(|_| is_assigned) {
            changes.changed().await;
        }
        tokio::time::sleep(POLL_INTERVAL).await;

        let from = advertised.address;
        is_assigned = UdpSocket::bind((from, 0)).is_ok();
        if is_assigned {
            continue;
        }

        let candidates: Vec<_> = host::assigned()
            .filter(|entry| entry.interface == initial.interface && entry.address.is_ipv4() == from.is_ipv4())
            .map(|entry| entry.address)
            .collect();
        if let Some(&to) = candidates.first()
            && !candidates.contains(&from)
        {
            advertised.set(to).await;
        }
    }
}
