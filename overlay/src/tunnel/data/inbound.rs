//! The receive path: decrypts datagrams, validates and coalesces their packets, and writes them to the TUN.

use std::io::IoSliceMut;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Instant;

use futures::FutureExt;
use quinn::Connection;
use quinn::udp::RecvMeta;
use shoal_cluster::id::NodeId;
use tokio::io::unix::AsyncFd;

use super::Shard;
use crate::ingress::Next;
use crate::packet::forward::DropReason;
use crate::packet::offload::{Checksum, Joiner, Offload};
use crate::packet::{self, AddressPair};
use crate::tunnel::channel::{self, DataChannel};
use crate::tunnel::datagrams;
use crate::tunnel::endpoint::{Close, DATAGRAM_BYTES_MIN, MTU_MAX, OVERHEAD};
use crate::tunnel::fragments::Reassembler;
use crate::tunnel::lookup::Lookup;
use crate::tunnel::peers::demand::IDLE_NOTICE;
use crate::tunnel::relay::{self, Route};
use crate::tunnel::socket::{Batch, drop_reason, steering};

/// The maximum number of messages received per system call.
const MESSAGES: usize = 16;
const MESSAGE_BYTES: usize = 1 << 16;
/// The limit for large messages. More would be evicted from the CPU cache before they are decrypted.
const LONG_MESSAGES: usize = 2;
/// The receive loop yields to the send loop after this many datagrams.
const TURN_DATAGRAMS: usize = 400;

/// The receive state of one thread or one QUIC connection.
pub(super) struct Inbound {
    shard: Shard,
    answers: Batch,
    joiner: Joiner,
    /// The sender and checksum state of the segments in `joiner`.
    joining: Option<(NodeId, Checksum)>,
    /// The channel of the previous datagram in this turn, cached to avoid a lookup.
    channel: Option<Arc<DataChannel>>,
    /// Whether the QUIC datagrams of this turn contained a packet. Probes must not count, or they would never end.
    has_quic_packet: bool,
}

impl Inbound {
    pub(super) fn new(shard: Shard) -> Self {
        let answers = Batch::new(&shard.socket, &shard.counters);
        Self { shard, answers, joiner: Joiner::default(), joining: None, channel: None, has_quic_packet: false }
    }

    pub(super) async fn read_socket(mut self, socket: AsyncFd<OwnedFd>) {
        let mut bytes = vec![0; MESSAGES * MESSAGE_BYTES];
        let mut buffers: Vec<_> = bytes.chunks_mut(MESSAGE_BYTES).map(IoSliceMut::new).collect();
        while let Ok(mut ready) = socket.readable().await {
            let is_empty = self.turn(&mut buffers);
            self.channel = None;
            if is_empty {
                self.flush();
                ready.clear_ready();
            } else {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Handles packets that arrive as QUIC datagrams, until the connection is lost.
    pub(super) async fn read_connection(mut self, peer: NodeId, connection: Connection) {
        let mut reassembler = Reassembler::default();
        while let Ok(first) = connection.read_datagram().await {
            let waiting = std::iter::from_fn(|| connection.read_datagram().now_or_never()?.ok());
            for datagram in [first].into_iter().chain(waiting) {
                if datagram == datagrams::CLOSE_REQUEST {
                    // QUIC gets a turn to send the datagrams that are queued.
                    tokio::task::yield_now().await;
                    Close::Shutdown.close(&connection);
                } else if let Err(why) = self.quic_datagram(peer, &datagram, &mut reassembler) {
                    self.shard.counters.dropped(why);
                }
            }
            self.flush();

            if std::mem::take(&mut self.has_quic_packet) {
                self.shard.peers.record_arrival(&peer);
            }
        }
    }

    /// Handles a limited number of datagrams. Returns `true` if the socket is drained.
    fn turn(&mut self, buffers: &mut [IoSliceMut<'_>]) -> bool {
        let mut meta = [RecvMeta::default(); MESSAGES];
        let mut taken = 0;
        let mut asked = LONG_MESSAGES;

        while taken < TURN_DATAGRAMS {
            let count = self.shard.socket.receive(&mut buffers[..asked], &mut meta).unwrap_or(0);
            for (buffer, meta) in buffers.iter_mut().zip(&meta[..count]) {
                taken += meta.len.div_ceil(meta.stride.max(1)).max(1);
                self.message(&mut buffer[..meta.len], meta);
            }

            if count < asked {
                return true;
            }
            if self.shard.quic[self.shard.socket.shard].waiting_bytes() >= datagrams::QUIC_TURN_BYTES {
                break;
            }
            asked = if meta[0].len + meta[1].len > MESSAGE_BYTES / 4 { LONG_MESSAGES } else { MESSAGES };
        }
        false
    }

    /// Handles the datagrams that the kernel has coalesced into one message.
    fn message(&mut self, message: &mut [u8], meta: &RecvMeta) {
        let stride = meta.stride.max(1);
        if stride > usize::from(MTU_MAX + OVERHEAD) {
            return self.shard.counters.dropped(DropReason::Stranger);
        }

        let shard = self.quic_shard(&message[..stride.min(message.len())], meta.addr);
        if let Some(shard) = shard
            && message.chunks(stride).skip(1).all(|datagram| self.quic_shard(datagram, meta.addr) == Some(shard))
        {
            if let Err(why) = self.shard.quic[shard].push(meta, message) {
                self.shard.counters.dropped(why);
            }
            return;
        }

        let mut rest = message;
        while !rest.is_empty() {
            // Consecutive datagrams with the same relay header are handled together.
            let header = relay::header_of(&rest[..stride.min(rest.len())]);
            let count = match header {
                Some(_) => rest.chunks(stride).take_while(|datagram| relay::header_of(datagram) == header).count(),
                None => 1,
            };
            let (datagrams, later) = rest.split_at_mut((count * stride).min(rest.len()));
            rest = later;

            let handled = match header {
                Some(header) => self.relayed(&header, datagrams, meta),
                None => self.datagram(datagrams, meta),
            };
            if let Err(why) = handled {
                self.shard.counters.dropped(why);
            }
        }
    }

    /// Returns the shard whose endpoint handles a datagram, or `None` if the datagram is not QUIC.
    fn quic_shard(&self, datagram: &[u8], from: SocketAddr) -> Option<usize> {
        channel::id_of(datagram).is_none().then(|| self.endpoint_for(datagram, from))
    }

    /// Returns the shard whose endpoint handles a QUIC datagram.
    fn endpoint_for(&self, datagram: &[u8], from: SocketAddr) -> usize {
        let shards = self.shard.quic.len();
        if shards == 1 {
            return 0;
        }

        match steering::issuing_shard(datagram, shards) {
            Some(shard) => shard,
            // A shorter datagram cannot start a connection, so it is not worth a search through the peers.
            None if datagram.len() < usize::from(DATAGRAM_BYTES_MIN) => 0,
            None => self.shard.peers.accepting_shard(from),
        }
    }

    /// Forwards or unwraps datagrams that all start with `header`.
    fn relayed(&mut self, header: &relay::Header, datagrams: &mut [u8], meta: &RecvMeta) -> Result<(), DropReason> {
        let socket = &self.shard.socket;
        match socket.relays.inbound(header, meta.addr)? {
            Route::Forward(header, target) => {
                if socket.relays.admit(datagrams.len(), Instant::now()) {
                    for datagram in datagrams.chunks_mut(meta.stride) {
                        datagram[..header.len()].copy_from_slice(&header);
                    }
                    socket.send(target, datagrams, meta.stride).map_err(drop_reason)?;
                }
            }
            Route::Deliver(addr) => {
                let inner = RecvMeta { addr, dst_ip: None, stride: meta.stride - header.len(), ..*meta };
                for datagram in datagrams.chunks_mut(meta.stride) {
                    if let Err(why) = self.datagram(&mut datagram[header.len()..], &inner) {
                        self.shard.counters.dropped(why);
                    }
                }
            }
        }
        Ok(())
    }

    fn quic_datagram(
        &mut self,
        peer: NodeId,
        datagram: &[u8],
        reassembler: &mut Reassembler,
    ) -> Result<(), DropReason> {
        if datagram == IDLE_NOTICE {
            self.shard.peers.handle_idle_notice(peer);
            return Ok(());
        }
        if let Some(lookup) = Lookup::decode(datagram) {
            self.shard.peers.handle_lookup(peer, lookup);
            return Ok(());
        }

        let Some(packet) = datagrams::receive(datagram, reassembler)? else { return Ok(()) };
        self.has_quic_packet = true;
        self.packet(peer, &packet, Checksum::Complete)
    }

    fn datagram(&mut self, datagram: &mut [u8], meta: &RecvMeta) -> Result<(), DropReason> {
        let Some(id) = channel::id_of(datagram) else {
            return self.shard.quic[self.endpoint_for(datagram, meta.addr)].push(meta, datagram);
        };

        if self.channel.as_ref().is_none_or(|channel| channel.id != id) {
            self.channel = self.shard.peers.channel(id);
        }
        let channel = self.channel.as_ref().ok_or(DropReason::Stranger)?;
        match channel.receive(datagram, meta.addr, &mut self.answers)? {
            Some((packet, checksum)) => self.packet(channel.peer, &packet, checksum),
            None => Ok(()),
        }
    }

    fn packet(&mut self, peer: NodeId, packet: &[u8], checksum: Checksum) -> Result<(), DropReason> {
        // An appended segment has the same addresses as the first segment, which was already validated.
        if self.joining == Some((peer, checksum)) && self.joiner.append(packet) {
            return Ok(());
        }
        self.flush();

        let addresses = packet::parse(packet)?;
        let offload = Offload::of(packet, checksum)?;
        let task_route = self.shard.peers.table()?.inbound(&peer, &addresses);
        let next =
            task_route.map(|()| Next::Tasks).or_else(|why| self.route_client_packet(peer, packet, &addresses, why))?;

        // Coalescing discards checksums, which are the only way to detect corruption in an external client's packet.
        let may_coalesce = task_route.is_ok() || checksum == Checksum::Open;
        if next == Next::Client {
            let mut packet = packet.to_vec();
            offload.complete(&mut packet);
            self.shard.ingress.clients.send(&packet, addresses.destination)?;
        } else if may_coalesce && self.joiner.begin(packet) {
            self.joining = Some((peer, checksum));
            return Ok(());
        } else {
            self.shard.tun.write(offload, packet)?;
        }
        self.shard.counters.received(packet.len());
        Ok(())
    }

    /// Routes a packet that is not task-to-task traffic. It is dropped unless it belongs to a published port.
    fn route_client_packet(
        &self,
        peer: NodeId,
        packet: &[u8],
        addresses: &AddressPair,
        why: DropReason,
    ) -> Result<Next, DropReason> {
        let is_member = why != DropReason::NoRoute;
        is_member.then(|| self.shard.ingress.inbound(peer, packet, addresses)).flatten().ok_or(why)
    }

    fn flush(&mut self) {
        let Some((offload, packet)) = self.joiner.take() else { return };
        match self.shard.tun.write(offload, packet) {
            Ok(()) => self.shard.counters.received(packet.len()),
            Err(why) => self.shard.counters.dropped(why),
        }
    }
}
