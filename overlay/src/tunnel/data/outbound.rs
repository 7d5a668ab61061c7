//! The send path: forwards each packet from the TUN over its peer's data channel, or else in QUIC datagrams.
//!
//! The first shard reads the TUN and routes all packets. Each shard sends the packets of its own peers.

use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use shoal_cluster::id::NodeId;
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;
use tokio::time::timeout;

use super::Shard;
use super::backlog::{self, Backlog};
use super::handoff::{Handoff, Routed, Turns};
use super::senders::Senders;
use crate::ingress::Next;
use crate::packet::forward::DropReason;
use crate::packet::icmp::{self, IcmpError};
use crate::packet::offload::{self, Offload};
use crate::packet::{self, AddressPair};
use crate::tunnel::datagrams::{QUIC_TURN_BYTES, SendBuffers};
use crate::tunnel::endpoint::MTU_MIN;
use crate::tunnel::peers::Tunnel;

/// The send loop yields to the receive loop after this many packets or bytes.
const TURN_PACKETS: usize = 64;
const TURN_BYTES: usize = 512 << 10;
/// The size of the largest packet that a TUN can return.
const PACKET_BYTES_MAX: usize = (1 << 16) + packet::HEADER_V6;
/// The maximum number of ICMP errors per [`ICMP_INTERVAL`]. RFC 4443 §2.4 requires a rate limit.
const ICMP_BURST: u32 = 100;
const ICMP_INTERVAL: Duration = Duration::from_millis(100);
/// The delay after a failed read, which means that the TUN is down or was deleted.
const TUN_RETRY: Duration = Duration::from_millis(100);

/// The state of one shard's send loop.
pub(super) struct Outbound {
    shard: Shard,
    /// Only the first shard sends over data channels.
    senders: Option<Senders>,
    /// The queues from the first shard to all other shards. It is empty in those shards.
    handoffs: Vec<Handoff>,
    backlog: Backlog,
    installed: watch::Receiver<()>,
    buffers: SendBuffers,
    /// The bytes that this turn has passed to QUIC or to other shards.
    quic_bytes: usize,
    /// The start of the current rate limit interval, and the number of ICMP errors in it.
    errors: (Instant, u32),
}

impl Outbound {
    pub(super) fn new(shard: Shard, senders: Option<Senders>, handoffs: Vec<Handoff>) -> Self {
        Self {
            installed: shard.peers.installed.subscribe(),
            shard,
            senders,
            handoffs,
            backlog: Backlog::default(),
            buffers: SendBuffers::default(),
            quic_bytes: 0,
            errors: (Instant::now(), 0),
        }
    }

    /// Runs the send loop of the first shard.
    pub(super) async fn read_tun(mut self, tun: AsyncFd<OwnedFd>) {
        let mut buffer = vec![0; offload::HEADER_BYTES + PACKET_BYTES_MAX];
        loop {
            for handoff in &self.handoffs {
                handoff.wait_for_space().await;
            }
            let Some(ready) = self.wait_for(tun.readable()).await else { continue };
            let Ok(mut ready) = ready else { return };

            let read = self.turn(&mut buffer);
            self.flush();
            match read {
                Ok(()) => tokio::task::yield_now().await,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => ready.clear_ready(),
                Err(error) => {
                    tracing::warn!(%error, "cannot read from the overlay's interface; retrying");
                    tokio::time::sleep(TUN_RETRY).await;
                }
            }
        }
    }

    /// Runs the send loop of another shard, until the first shard's loop has stopped and QUIC has all its packets.
    pub(super) async fn read_handoff(mut self, mut turns: Turns) {
        loop {
            let Some(turn) = self.wait_for(turns.recv()).await else { continue };
            let Some(turn) = turn else { return };

            self.quic_bytes = 0;
            for Routed { peer, offload, packet, addresses } in turn {
                if let Err(why) = self.send_or_hold(peer, offload, &packet, &addresses) {
                    self.shard.counters.dropped(why);
                }
            }
            // QUIC sends these packets before the next turn, so a busy shard fills its queue instead of dropping them.
            tokio::task::yield_now().await;
        }
    }

    /// Waits for new packets, and sends the backlog before them. Returns `None` if only the backlog needed attention.
    async fn wait_for<T>(&mut self, packets: impl Future<Output = T>) -> Option<T> {
        if self.backlog.is_empty() {
            return Some(packets.await);
        }

        let packets = tokio::select! {
            packets = packets => Some(packets),
            _ = timeout(backlog::WAIT_MAX, self.installed.changed()) => None,
        };
        self.send_backlog().await;
        packets
    }

    fn flush(&mut self) {
        if let Some(senders) = &mut self.senders {
            senders.flush();
        }
        for handoff in &mut self.handoffs {
            handoff.flush();
        }
    }

    /// Drops the waiting packets that have expired, and sends those whose peer has a tunnel again.
    async fn send_backlog(&mut self) {
        let now = Instant::now();
        let mut bytes = 0;

        for peer in self.backlog.peers() {
            while self.backlog.pop_expired(&peer, now).is_some() {
                self.shard.counters.dropped(DropReason::NotConnected);
            }

            while let Some(tunnel) = self.shard.peers.open_tunnel(&peer)
                && let Some(waiting) = self.backlog.pop(&peer)
            {
                let addresses = packet::parse(&waiting.packet).map_err(DropReason::from);
                let sent =
                    addresses.and_then(|addresses| self.send(&tunnel, waiting.offload, &waiting.packet, &addresses));
                if let Err(why) = sent {
                    self.shard.counters.dropped(why);
                }

                bytes += waiting.packet.len();
                if bytes >= TURN_BYTES {
                    bytes = 0;
                    self.flush();
                    tokio::task::yield_now().await;
                }
            }
        }
        self.flush();
    }

    fn turn(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        let mut packets = 0;
        let mut bytes = 0;
        self.quic_bytes = 0;

        while packets < TURN_PACKETS && bytes < TURN_BYTES && self.quic_bytes < QUIC_TURN_BYTES {
            let (offload, packet) = self.shard.tun.read(buffer)?;
            if let Err(why) = self.packet(offload, packet) {
                self.shard.counters.dropped(why);
            }
            packets += 1;
            bytes += packet.len();
        }
        Ok(())
    }

    fn packet(&mut self, offload: Offload, packet: &[u8]) -> Result<(), DropReason> {
        let addresses = packet::parse(packet)?;
        let why = match self.shard.peers.table()?.outbound(&addresses) {
            Ok(peer) => return self.forward(Next::Peer(peer), offload, packet, &addresses),
            Err(why) => why,
        };

        // The packet is not task-to-task traffic, but it may belong to a published port.
        let Shard { peers, ingress, .. } = &self.shard;
        let Some(next) = ingress.outbound(packet, &addresses, |address| peers.at(address)) else {
            if matches!(why, DropReason::NoTask | DropReason::NoRoute) {
                self.refuse(packet, &addresses, IcmpError::Unreachable);
            }
            return Err(why);
        };

        let Some(fragments) = ingress.fragments(offload, packet, &addresses) else {
            return self.forward(next, offload, packet, &addresses);
        };
        for fragment in fragments {
            self.forward(next, Offload::default(), &fragment, &addresses)?;
        }
        Ok(())
    }

    fn forward(
        &mut self,
        next: Next,
        offload: Offload,
        packet: &[u8],
        addresses: &AddressPair,
    ) -> Result<(), DropReason> {
        let Next::Peer(peer) = next else { return self.shard.tun.write(offload, packet) };
        let shard = if self.handoffs.is_empty() { 0 } else { self.shard.peers.shard_of(&peer) };
        if shard == 0 {
            return self.send_or_hold(peer, offload, packet, addresses);
        }

        // This thread must not touch the peer's connection, whose lock is held while QUIC encrypts and sends.
        self.handoffs[shard - 1].push(Routed { peer, offload, packet: packet.to_vec(), addresses: *addresses });
        self.quic_bytes += packet.len();
        Ok(())
    }

    fn send_or_hold(
        &mut self,
        peer: NodeId,
        offload: Offload,
        packet: &[u8],
        addresses: &AddressPair,
    ) -> Result<(), DropReason> {
        match self.shard.peers.open_tunnel(&peer) {
            // A tunnel can come up at any moment, and the packets that have waited for it go first.
            Some(tunnel) if !self.backlog.contains(&peer) => self.send(&tunnel, offload, packet, addresses),
            Some(_) | None => {
                self.shard.peers.record_traffic(peer);
                self.backlog.push(peer, offload, packet, Instant::now())
            }
        }
    }

    fn send(
        &mut self,
        tunnel: &Tunnel,
        offload: Offload,
        packet: &[u8],
        addresses: &AddressPair,
    ) -> Result<(), DropReason> {
        if let Some(senders) = &mut self.senders
            && let Some(channel) = tunnel.channel.as_ref().filter(|channel| channel.accepts(packet))
        {
            senders.send(channel, offload, packet, addresses);
        } else if let Err(why) = tunnel.datagrams.send(offload, packet, &mut self.buffers) {
            if why == DropReason::TooBig {
                let fits = tunnel.connection.max_datagram_size().unwrap_or(0);
                self.refuse(packet, addresses, IcmpError::PacketTooBig { mtu: MTU_MIN.max(fits as u16) });
            }
            return Err(why);
        } else {
            self.quic_bytes += packet.len();
        }

        self.shard.peers.expect_answer(tunnel);
        self.shard.counters.sent(packet.len());
        Ok(())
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
            // ICMP errors are best effort.
            let _ = self.shard.tun.write(Offload::default(), &answer);
        }
    }
}
