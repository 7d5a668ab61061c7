//! The send path: forwards each packet from the TUN over its peer's data channel, or else in QUIC datagrams.

use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use tokio::io::unix::AsyncFd;
use tokio::time::timeout;

use super::Shard;
use super::backlog::{self, Backlog};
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

/// The state of the send loop.
pub(super) struct Outbound {
    shard: Shard,
    senders: Senders,
    backlog: Backlog,
    buffers: SendBuffers,
    /// The bytes that this turn has passed to QUIC.
    quic_bytes: usize,
    /// The start of the current rate limit interval, and the number of ICMP errors in it.
    errors: (Instant, u32),
}

impl Outbound {
    pub(super) fn new(shard: Shard, senders: Senders) -> Self {
        Self {
            shard,
            senders,
            backlog: Backlog::default(),
            buffers: SendBuffers::default(),
            quic_bytes: 0,
            errors: (Instant::now(), 0),
        }
    }

    pub(super) async fn read_tun(mut self, tun: AsyncFd<OwnedFd>) {
        let mut buffer = vec![0; offload::HEADER_BYTES + PACKET_BYTES_MAX];
        loop {
            let ready = if self.backlog.is_empty() {
                tun.readable().await
            } else {
                let ready = tokio::select! {
                    ready = tun.readable() => Some(ready),
                    _ = timeout(backlog::WAIT_MAX, self.shard.peers.installed.notified()) => None,
                };
                self.send_backlog().await;
                let Some(ready) = ready else { continue };
                ready
            };
            let Ok(mut ready) = ready else { return };

            let read = self.turn(&mut buffer);
            self.senders.flush();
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
                    self.senders.flush();
                    tokio::task::yield_now().await;
                }
            }
        }
        self.senders.flush();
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
        match self.shard.peers.open_tunnel(&peer) {
            Some(tunnel) => self.send(&tunnel, offload, packet, addresses),
            None => {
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
        if let Some(channel) = tunnel.channel.as_ref().filter(|channel| channel.accepts(packet)) {
            self.senders.send(channel, offload, packet, addresses);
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
