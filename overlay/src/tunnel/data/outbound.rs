//! From this host to peers: each packet of the TUN goes into the lane of its node, or else into QUIC datagrams.

use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use quinn::{Connection, SendDatagramError};
use shoal_cluster::id::NodeId;
use tokio::io::unix::AsyncFd;

use super::Shard;
use super::senders::Senders;
use crate::ingress::Next;
use crate::packet::forward::DropReason;
use crate::packet::icmp::{self, IcmpError};
use crate::packet::offload::{self, Offload};
use crate::packet::{self, AddressPair, Flow};
use crate::tunnel::endpoint::MTU_MIN;

/// After so many packets, or bytes, the other direction has its turn.
const TURN_PACKETS: usize = 64;
const TURN_BYTES: usize = 512 << 10;
/// Longest packet that a TUN hands out, in bytes.
const PACKET_BYTES_MAX: usize = (1 << 16) + packet::HEADER_V6;
/// ICMP errors per [`ICMP_INTERVAL`] at most (RFC 4443 §2.4 asks for a limit).
const ICMP_BURST: u32 = 100;
const ICMP_INTERVAL: Duration = Duration::from_millis(100);
/// Pause after a failed read of the TUN, which is down or gone.
const TUN_RETRY: Duration = Duration::from_millis(100);

/// The way out.
pub(super) struct Outbound {
    shard: Shard,
    senders: Senders,
    /// Since when ICMP errors are counted, and how many there were.
    errors: (Instant, u32),
}

impl Outbound {
    pub(super) fn new(shard: Shard, senders: Senders) -> Self {
        Self { shard, senders, errors: (Instant::now(), 0) }
    }

    /// Reads the TUN for ever.
    pub(super) async fn read_tun(mut self, tun: AsyncFd<OwnedFd>) {
        let mut buffer = vec![0; offload::HEADER_BYTES + PACKET_BYTES_MAX];
        while let Ok(mut ready) = tun.readable().await {
            let read = self.turn(&mut buffer);
            self.senders.flush();
            match read {
                Ok(()) => tokio::task::yield_now().await,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => ready.clear_ready(),
                Err(error) => {
                    tracing::warn!(%error, "cannot read from the overlay's interface; trying on");
                    tokio::time::sleep(TUN_RETRY).await;
                }
            }
        }
    }

    fn turn(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        let (mut packets, mut bytes) = (0, 0);
        while packets < TURN_PACKETS && bytes < TURN_BYTES {
            let (offload, packet) = self.shard.tun.read(buffer)?;
            match self.packet(offload, packet) {
                Ok(()) => self.shard.counters.sent(packet.len()),
                Err(why) => self.shard.counters.dropped(why),
            }
            (packets, bytes) = (packets + 1, bytes + packet.len());
        }
        Ok(())
    }

    fn packet(&mut self, offload: Offload, packet: &[u8]) -> Result<(), DropReason> {
        let addresses = packet::parse(packet)?;
        let next = self.shard.peers.table()?.outbound(&addresses).map(Next::Peer);
        let peer = match next.or_else(|why| self.of_client(packet, &addresses).ok_or(why)) {
            Ok(Next::Peer(peer)) => peer,
            Ok(Next::Tasks | Next::Client) => return self.shard.tun.write(offload, packet),
            Err(why) => {
                if matches!(why, DropReason::NoTask | DropReason::NoRoute) {
                    self.refuse(packet, &addresses, IcmpError::Unreachable);
                }
                return Err(why);
            }
        };
        let tunnel = self.shard.peers.tunnel(&peer).ok_or(DropReason::NotConnected)?;
        if let Some(channel) = tunnel.channel.as_ref().filter(|channel| channel.takes(packet)) {
            self.senders.send(channel, offload, packet, &addresses);
            return Ok(());
        }
        let fits = tunnel.connection.max_datagram_size().ok_or(DropReason::NotConnected)?;
        let sent = offload.cut(packet, fits).try_for_each(|one| by_quic(&tunnel.connection, one.completed(offload)));
        if sent == Err(DropReason::TooBig) {
            self.refuse(packet, &addresses, IcmpError::PacketTooBig { mtu: MTU_MIN.max(fits as u16) });
        }
        sent
    }

    /// Decides about a packet that is not from task to task, if a published port has to do with it.
    fn of_client(&self, packet: &[u8], addresses: &AddressPair) -> Option<Next> {
        let Shard { peers, clients, ingress, .. } = &self.shard;
        let flow = Flow::read(packet, addresses)?;
        let (is_own, is_up) = (|address| clients.is_own_address(address), |node: &NodeId| peers.is_own_or_up(node));
        ingress.lock().outbound(&peers.published(), &flow, is_own, |address| peers.at(address), is_up).ok()
    }

    /// Sends an ICMP error about `packet` to its sender, within the rate limit.
    fn refuse(&mut self, packet: &[u8], addresses: &AddressPair, error: IcmpError) {
        if self.errors.0.elapsed() >= ICMP_INTERVAL {
            self.errors = (Instant::now(), 0);
        }
        self.errors.1 += 1;
        if self.errors.1 <= ICMP_BURST
            && let Some(answer) = icmp::error_message(packet, addresses, error)
        {
            // An error message that the TUN does not take is lost, like the packet that it is about.
            let _ = self.shard.tun.write(Offload::default(), &answer);
        }
    }
}

fn by_quic(connection: &Connection, packet: Vec<u8>) -> Result<(), DropReason> {
    if connection.datagram_send_buffer_space() < packet.len() {
        return Err(DropReason::QueueFull);
    }
    let why = |error| if error == SendDatagramError::TooLarge { DropReason::TooBig } else { DropReason::NotConnected };
    connection.send_datagram(packet.into()).map_err(why)
}
