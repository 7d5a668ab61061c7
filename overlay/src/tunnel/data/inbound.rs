//! From peers to this host: datagrams are opened, their packets checked and joined, and written to the TUN.

use std::io::IoSliceMut;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use futures::FutureExt;
use quinn::Connection;
use quinn::udp::RecvMeta;
use shoal_cluster::id::NodeId;
use tokio::io::unix::AsyncFd;

use super::Shard;
use crate::ingress::Next;
use crate::packet::forward::DropReason;
use crate::packet::offload::{Checksum, Joiner, Offload};
use crate::packet::{self, AddressPair, Flow};
use crate::tunnel::channel::{self, DataChannel};
use crate::tunnel::endpoint::{MTU_MAX, OVERHEAD};
use crate::tunnel::socket::Batch;

/// Messages that one system call brings at most, and the bytes of each.
const MESSAGES: usize = 16;
const MESSAGE_BYTES: usize = 1 << 16;
/// Messages that it brings while they are long: more would leave the processor's cache before they are opened.
const LONG_MESSAGES: usize = 2;
/// After so many datagrams the other direction has its turn.
const TURN_DATAGRAMS: usize = 400;

/// The way in of one thread, or of one QUIC connection.
pub(super) struct Inbound {
    shard: Shard,
    answers: Batch,
    joiner: Joiner,
    /// Whose segments the joiner has, and of which kind.
    joining: Option<(NodeId, Checksum)>,
    /// The lane of the last datagram of this turn.
    channel: Option<Arc<DataChannel>>,
}

impl Inbound {
    pub(super) fn new(shard: Shard) -> Self {
        let answers = Batch::new(&shard.socket, &shard.counters);
        Self { shard, answers, joiner: Joiner::default(), joining: None, channel: None }
    }

    /// Reads the socket for ever.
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

    /// Takes the packets that come by QUIC, until the connection is lost.
    pub(super) async fn read_connection(mut self, peer: NodeId, connection: Connection) {
        while let Ok(first) = connection.read_datagram().await {
            let waiting = std::iter::from_fn(|| connection.read_datagram().now_or_never()?.ok());
            for packet in [first].into_iter().chain(waiting) {
                self.packet(peer, &packet, Checksum::Complete).unwrap_or_else(|why| self.shard.counters.dropped(why));
            }
            self.flush();
        }
    }

    /// Returns `true` if no datagram is left.
    fn turn(&mut self, buffers: &mut [IoSliceMut<'_>]) -> bool {
        let (mut about, mut taken, mut asked) = ([RecvMeta::default(); MESSAGES], 0, LONG_MESSAGES);
        while taken < TURN_DATAGRAMS {
            let count = self.shard.socket.receive(&mut buffers[..asked], &mut about).unwrap_or(0);
            for (buffer, about) in buffers.iter_mut().zip(&about[..count]) {
                let datagrams = buffer[..about.len].chunks_mut(about.stride.max(1));
                taken += datagrams.len().max(1);
                for datagram in datagrams {
                    self.datagram(datagram, about).unwrap_or_else(|why| self.shard.counters.dropped(why));
                }
            }
            if count < asked {
                return true;
            }
            asked = if about[0].len + about[1].len > MESSAGE_BYTES / 4 { LONG_MESSAGES } else { MESSAGES };
        }
        false
    }

    fn datagram(&mut self, datagram: &mut [u8], about: &RecvMeta) -> Result<(), DropReason> {
        if datagram.len() > usize::from(MTU_MAX + OVERHEAD) {
            return Err(DropReason::Stranger);
        }
        let Some(id) = channel::id_of(datagram) else {
            return self.shard.quic.try_send((*about, datagram.to_vec())).map_err(|_| DropReason::QueueFull);
        };
        if self.channel.as_ref().is_none_or(|channel| channel.id != id) {
            self.channel = self.shard.peers.channel(id);
        }
        let channel = self.channel.as_ref().ok_or(DropReason::Stranger)?;
        match channel.receive(datagram, about.addr, &mut self.answers)? {
            Some((packet, checksum)) => self.packet(channel.peer, &packet, checksum),
            None => Ok(()),
        }
    }

    fn packet(&mut self, peer: NodeId, packet: &[u8], checksum: Checksum) -> Result<(), DropReason> {
        // It has the addresses of the first segment then, which this peer may use.
        if self.joining == Some((peer, checksum)) && self.joiner.append(packet) {
            return Ok(());
        }
        self.flush();
        let (addresses, offload) = (packet::parse(packet)?, Offload::of(packet, checksum)?);
        let of_task = self.shard.peers.table()?.inbound(&peer, &addresses);
        let next = of_task.map(|()| Next::Tasks).or_else(|why| self.of_client(peer, packet, &addresses, why))?;
        // A packet from outside may have been damaged on its way, which only its checksum tells.
        let is_sound = of_task.is_ok() || checksum == Checksum::Open;
        if next == Next::Client {
            let mut packet = packet.to_vec();
            offload.complete(&mut packet);
            self.shard.clients.send(&packet, addresses.destination)?;
        } else if is_sound && self.joiner.begin(packet) {
            self.joining = Some((peer, checksum));
            return Ok(());
        } else {
            self.shard.tun.write(offload, packet)?;
        }
        self.shard.counters.received(packet.len());
        Ok(())
    }

    /// Decides about a packet that is not from task to task: it is dropped unless a published port has to do with it.
    fn of_client(
        &self,
        peer: NodeId,
        packet: &[u8],
        addresses: &AddressPair,
        why: DropReason,
    ) -> Result<Next, DropReason> {
        let Shard { peers, clients, ingress, .. } = &self.shard;
        let flow = Flow::read(packet, addresses).filter(|_| why != DropReason::NoRoute).ok_or(why)?;
        ingress.lock().inbound(&peers.published(), peer, &flow, |address| clients.is_own_address(address)).or(Err(why))
    }

    fn flush(&mut self) {
        let Some((offload, packet)) = self.joiner.take() else { return };
        match self.shard.tun.write(offload, packet) {
            Ok(()) => self.shard.counters.received(packet.len()),
            Err(why) => self.shard.counters.dropped(why),
        }
    }
}
