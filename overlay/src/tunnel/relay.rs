//! Carries the encrypted datagrams of a tunnel through a third node. This module does no I/O.
//!
//! Each combination of a relay and a peer has a *relayed address*, which exists only inside this process. QUIC and the
//! data channel use it like any other address, and the socket translates it into a header for the relay. See
//! `docs/internals/protocol.md#relays`.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Instant;

use parking_lot::{Mutex, RwLock};
use shoal_cluster::id::NodeId;

use crate::packet::forward::DropReason;
use crate::tunnel::budget::Budget;
use crate::tunnel::socket::Target;

/// The size of the header: the shard and kind, a token, and the start of a node id.
pub(crate) const HEADER_BYTES: usize = 17;

// The kinds share their number space with the kinds of the data channel.
const TO_RELAY: u8 = 14;
const FROM_RELAY: u8 = 15;
const SHARD_BITS: u8 = 0x30;

/// Relayed addresses start with these bytes. They are multicast addresses, which no real peer can have.
const ADDRESS_PREFIX: [u8; 2] = [239, 0];
/// A burst may use the bandwidth of this many seconds, and always fits two coalesced messages.
const BURST_SECONDS: f64 = 0.1;
const BURST_BYTES_MIN: f64 = 131_072.0;
/// Datagrams up to this size may use twice the burst, so that bulk traffic does not displace probes and gossip.
const SMALL_BYTES: usize = 400;

pub(crate) type Header = [u8; HEADER_BYTES];
/// A random value that both ends derive from the TLS session of their tunnel.
pub(crate) type Token = [u8; 8];
type ShortId = [u8; 8];

/// A direct tunnel that can carry relayed datagrams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Hop {
    pub(crate) token: Token,
    pub(crate) target: Target,
}

/// The next step for a received datagram with a relay header.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// This node is the relay, and sends the datagram on with a new header.
    Forward(Header, Target),
    /// The datagram is for this node, and comes from this relayed address.
    Deliver(SocketAddr),
}

/// The traffic that this node has relayed for other nodes since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RelayLoad {
    pub forwarded_bytes: u64,
    /// The bytes that were dropped because they exceeded the limit.
    pub dropped_bytes: u64,
    /// The limit in Mbit/s. With 0, this node does not relay.
    pub limit_mbit: u32,
}

/// The relay state that all data threads share. No other lock is taken while one of its locks is held.
#[derive(Debug, Default)]
pub(crate) struct Relays {
    table: RwLock<Table>,
    load: Mutex<(RelayLoad, Budget)>,
}

#[derive(Debug, Default)]
struct Table {
    /// The local number of each peer, from which relayed addresses are built.
    numbers: BTreeMap<ShortId, u16>,
    nodes: BTreeMap<u16, NodeId>,
    last_number: u16,
    hops: BTreeMap<ShortId, Hop>,
    tokens: BTreeMap<Token, ShortId>,
}

impl Table {
    fn address(&self, relay: &ShortId, peer: &ShortId) -> Option<SocketAddrV4> {
        let [high, low] = self.numbers.get(relay)?.to_be_bytes();
        Some(SocketAddrV4::new(
            Ipv4Addr::new(ADDRESS_PREFIX[0], ADDRESS_PREFIX[1], high, low),
            *self.numbers.get(peer)?,
        ))
    }
}

impl Relays {
    /// Gives a new peer a number. Numbers are reused as late as possible.
    pub(crate) fn add_peer(&self, peer: NodeId) {
        let mut table = self.table.write();
        let mut numbers = (1..=u16::MAX).map(|step| table.last_number.wrapping_add(step));
        let Some(number) = numbers.find(|number| *number != 0 && !table.nodes.contains_key(number)) else { return };

        table.last_number = number;
        table.numbers.insert(short(&peer), number);
        table.nodes.insert(number, peer);
    }

    pub(crate) fn remove_peer(&self, peer: &NodeId) {
        self.set_hop(peer, None);

        let mut table = self.table.write();
        if let Some(number) = table.numbers.remove(&short(peer)) {
            table.nodes.remove(&number);
        }
    }

    /// Sets or removes the direct tunnel to a peer. A relayed tunnel is never a hop, so datagrams cannot loop.
    pub(crate) fn set_hop(&self, peer: &NodeId, hop: Option<Hop>) {
        let peer = short(peer);
        let hop = hop.filter(|hop| !is_relayed(hop.target.address));
        if self.table.read().hops.get(&peer) == hop.as_ref() {
            return;
        }

        let mut table = self.table.write();
        if let Some(old) = table.hops.remove(&peer) {
            table.tokens.remove(&old.token);
        }
        if let Some(hop) = hop {
            table.hops.insert(peer, hop);
            table.tokens.insert(hop.token, peer);
        }
    }

    /// Returns `true` if this node can relay between two peers.
    pub(crate) fn can_relay(&self, peers: [&NodeId; 2]) -> bool {
        self.load().limit_mbit > 0 && peers.iter().all(|peer| self.table.read().hops.contains_key(&short(peer)))
    }

    /// Returns the address at which `peer` is reached through `relay`.
    pub(crate) fn address(&self, relay: &NodeId, peer: &NodeId) -> Option<SocketAddr> {
        self.table.read().address(&short(relay), &short(peer)).map(SocketAddr::V4)
    }

    /// Returns the relay and the peer of a relayed address.
    pub(crate) fn nodes_of(&self, address: SocketAddr) -> Option<(NodeId, NodeId)> {
        let relay = relay_number(address)?;
        let table = self.table.read();
        Some((*table.nodes.get(&relay)?, *table.nodes.get(&address.port())?))
    }

    /// Returns the header and the real destination of datagrams to a relayed address.
    pub(crate) fn outbound(&self, address: SocketAddr, shard: u8) -> Option<(Header, Target)> {
        let (relay, peer) = self.nodes_of(address)?;
        let hop = *self.table.read().hops.get(&short(&relay))?;
        Some((header(shard << 4 | TO_RELAY, hop.token, short(&peer)), hop.target))
    }

    /// Routes a received datagram. It must have both the token and the source address of a member's tunnel.
    pub(crate) fn inbound(&self, received: &Header, from: SocketAddr) -> Result<Route, DropReason> {
        let token: Token = std::array::from_fn(|index| received[1 + index]);
        let other: ShortId = std::array::from_fn(|index| received[1 + token.len() + index]);

        let table = self.table.read();
        let is_at_source = |sender: &&ShortId| table.hops.get(*sender).is_some_and(|hop| hop.target.address == from);
        let sender = table.tokens.get(&token).filter(is_at_source).ok_or(DropReason::Stranger)?;
        if *sender == other {
            return Err(DropReason::NoRoute);
        }

        if received[0] & !SHARD_BITS == TO_RELAY {
            let hop = table.hops.get(&other).ok_or(DropReason::NotConnected)?;
            return Ok(Route::Forward(header(received[0] & SHARD_BITS | FROM_RELAY, hop.token, *sender), hop.target));
        }

        let address = table.address(sender, &other).ok_or(DropReason::NoRoute)?;
        // On an IPv6 socket, QUIC expects IPv4 addresses in their mapped form.
        let ip: IpAddr = if from.is_ipv6() { address.ip().to_ipv6_mapped().into() } else { (*address.ip()).into() };
        Ok(Route::Deliver(SocketAddr::new(ip, address.port())))
    }

    /// Counts bytes that are about to be forwarded. Returns `false` if they exceed the limit.
    pub(crate) fn admit(&self, bytes: usize, now: Instant) -> bool {
        let (load, budget) = &mut *self.load.lock();
        let rate = f64::from(load.limit_mbit) * 1e6 / 8.0;
        let burst = (rate * BURST_SECONDS).max(BURST_BYTES_MIN) * if bytes <= SMALL_BYTES { 2.0 } else { 1.0 };

        let is_admitted = load.limit_mbit > 0 && budget.spend(bytes as f64, rate, burst, now);
        let counter = if is_admitted { &mut load.forwarded_bytes } else { &mut load.dropped_bytes };
        *counter += bytes as u64;
        is_admitted
    }

    pub(crate) fn set_limit(&self, mbit: u32) {
        self.load.lock().0.limit_mbit = mbit;
    }

    pub(crate) fn load(&self) -> RelayLoad {
        self.load.lock().0
    }
}

/// Returns the relay header of a datagram, if it has a header and a payload.
pub(crate) fn header_of(datagram: &[u8]) -> Option<Header> {
    let has_header = datagram.len() > HEADER_BYTES && matches!(datagram[0] & !SHARD_BITS, TO_RELAY | FROM_RELAY);
    if has_header { datagram.first_chunk().copied() } else { None }
}

pub(crate) fn is_relayed(address: SocketAddr) -> bool {
    relay_number(address).is_some()
}

fn relay_number(address: SocketAddr) -> Option<u16> {
    let IpAddr::V4(ip) = address.ip().to_canonical() else { return None };
    let [prefix @ .., high, low] = ip.octets();
    (prefix == ADDRESS_PREFIX).then_some(u16::from_be_bytes([high, low]))
}

fn header(first: u8, token: Token, node: ShortId) -> Header {
    let mut header = [first; HEADER_BYTES];
    header[1..].copy_from_slice([token, node].as_flattened());
    header
}

fn short(node: &NodeId) -> ShortId {
    std::array::from_fn(|index| node.0[index])
}
