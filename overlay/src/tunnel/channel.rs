//! The data channel, which carries packets to and from one peer in encrypted UDP datagrams.
//!
//! The channel runs next to the QUIC connection that its keys are derived from. Datagrams are never acknowledged or
//! retransmitted. Each shard has its own sequence numbers, so threads do not share a counter. See
//! `docs/internals/protocol.md#the-data-channel`.

mod cipher;
mod key;
mod path;

use std::array;
use std::borrow::Cow;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use quinn::Connection;
use shoal_cluster::id::NodeId;
use shoal_sys::cpu::{self, AesInstructions};

use self::cipher::{OVERHEAD, Opener, Sealer};
use self::key::Secret;
pub(crate) use self::path::BUSY_TICKS;
use self::path::Path;
use crate::packet::forward::DropReason;
use crate::packet::offload::{Checksum, Offload};
use crate::tunnel::endpoint::DATAGRAM_BYTES_MIN;
use crate::tunnel::fragments::{self, Reassembler};
use crate::tunnel::socket::{Batch, Target};

/// The maximum number of shards in a channel, and therefore of forwarding threads per direction.
pub(crate) const SHARDS: usize = 4;
/// The interval between calls to [`DataChannel::tick`].
pub(crate) const TICK: Duration = Duration::from_millis(250);
/// The maximum lifetime of a key.
pub(crate) const EPOCH: Duration = Duration::from_mins(2);
/// The largest packet that fits into one datagram on every path.
const SAFE_PACKET_BYTES: usize = DATAGRAM_BYTES_MIN as usize - OVERHEAD;
/// Both peers derive their keys from this label, so it must never change.
const EXPORTER_LABEL: &[u8] = b"EXPORTER-shoal-lane";

// Datagram kinds. Relays use 14 and 15.
const PACKET: u8 = 0;
const OPEN_PACKET: u8 = 1;
const FRAGMENT: u8 = 2;
const PROBE: u8 = 3;
const ANSWER: u8 = 4;

/// Identifies a channel. The receiver chooses it.
pub(crate) type ChannelId = [u8; 3];
/// A decrypted packet from the peer that has not been validated yet.
pub(crate) type Packet<'a> = (Cow<'a, [u8]>, Checksum);

/// The channel parameters that one side sends in its hello.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Offer {
    pub(crate) id: ChannelId,
    /// Whether the sender's CPU has AES instructions.
    pub(crate) has_aes: bool,
}

impl Offer {
    /// Creates this machine's offer for the channel with the given number.
    pub(crate) fn new(number: u32) -> Self {
        let [_, id @ ..] = number.to_be_bytes();
        // AEGIS needs only the AES rounds.
        Self { id, has_aes: cpu::aes_instructions() != AesInstructions::Missing }
    }
}

/// Returns the channel ID of a datagram, or `None` for QUIC, which always sets one of the first two bits.
pub(crate) fn id_of(datagram: &[u8]) -> Option<ChannelId> {
    let [first, id @ ..] = *datagram.first_chunk::<4>()?;
    (first & 0xc0 == 0).then_some(id)
}

/// One end of a data channel.
pub(crate) struct DataChannel {
    pub(crate) peer: NodeId,
    pub(crate) id: ChannelId,
    mtu: usize,
    route: Mutex<(Target, Path)>,
    /// The remote address of the QUIC connection at the last tick.
    connected: Mutex<SocketAddr>,
    sealers: [Mutex<Sealer>; SHARDS],
    openers: [Mutex<(Opener, Reassembler)>; SHARDS],
}

impl DataChannel {
    /// Creates the channel for `connection` from the offers in the two hellos.
    pub(crate) fn new(peer: NodeId, connection: &Connection, own: Offer, other: Offer, mtu: u16) -> Option<Self> {
        let mut exported = [0; 64];
        connection.export_keying_material(&mut exported, EXPORTER_LABEL, b"").ok()?;
        let [client, server] = [0, 32].map(|at| Secret::new(&exported[at..at + 32], own.has_aes && other.has_aes));
        let (sending, receiving) = if connection.side().is_client() { (client, server) } else { (server, client) };

        let target = Target::of(connection);
        Some(Self {
            peer,
            id: own.id,
            mtu: mtu.into(),
            connected: Mutex::new(target.address),
            route: Mutex::new((target, Path::default())),
            sealers: array::from_fn(|shard| Mutex::new(Sealer::new(&sending, shard as u8, other.id))),
            openers: array::from_fn(|shard| Mutex::new((Opener::new(&receiving, shard as u8), Reassembler::default()))),
        })
    }

    /// Returns `true` once the peer has answered a probe.
    pub(crate) fn is_open(&self) -> bool {
        self.route.lock().1.is_open
    }

    /// Returns `true` if [`Self::tick`] sends nothing until the next packet.
    pub(crate) fn is_idle(&self) -> bool {
        self.route.lock().1.is_idle()
    }

    /// Returns the number of authentic datagrams that have arrived.
    pub(crate) fn received(&self) -> u64 {
        self.route.lock().1.received
    }

    /// Sends a small probe now.
    pub(crate) fn probe(&self, batch: &mut Batch) {
        let target = self.route.lock().0;
        self.signal(PROBE, 0, target, batch);
    }

    /// Returns the source address of the peer's newest datagram.
    pub(crate) fn address(&self) -> SocketAddr {
        self.route.lock().0.address
    }

    pub(crate) fn target(&self) -> Target {
        self.route.lock().0
    }

    /// Returns the size of the largest packet that currently travels in one datagram.
    pub(crate) fn packet_bytes_max(&self) -> usize {
        if self.route.lock().1.fits_full_mtu() { self.mtu } else { SAFE_PACKET_BYTES }
    }

    /// Returns `true` if the channel is open. In either case, the packet triggers probing of the path.
    pub(crate) fn accepts(&self, packet: &[u8]) -> bool {
        let path = &mut self.route.lock().1;
        path.record_traffic(packet.len() > SAFE_PACKET_BYTES);
        path.is_open
    }

    /// Encrypts a packet from this host into `batch`, segmenting or fragmenting it to fit the path.
    pub(crate) fn send(&self, offload: Offload, packet: &[u8], batch: &mut Batch) {
        let (target, fits) = {
            let (target, path) = &*self.route.lock();
            (*target, if path.fits_full_mtu() { self.mtu } else { SAFE_PACKET_BYTES })
        };
        let kind = if offload.checksum(packet) == Checksum::Open { OPEN_PACKET } else { PACKET };

        let mut sealer = self.sealers[batch.shard()].lock();
        for segment in offload.cut(packet, fits) {
            if segment.len() > fits {
                for fragment in fragments::split(&segment.completed(offload), fits) {
                    sealer.seal(FRAGMENT, batch.next(target, fragment.len() + OVERHEAD), |body| {
                        body.copy_from_slice(&fragment)
                    });
                }
                continue;
            }

            sealer.seal(kind, batch.next(target, segment.len() + OVERHEAD), |body| {
                segment.write(body);
                if kind == PACKET {
                    offload.complete(body);
                }
            });
        }
    }

    /// Handles a datagram whose [ID](id_of) matches this channel. Returns a packet if the datagram completes one.
    pub(crate) fn receive<'a>(
        &self,
        datagram: &'a mut [u8],
        from: SocketAddr,
        batch: &mut Batch,
    ) -> Result<Option<Packet<'a>>, DropReason> {
        let (opener, reassembler) = &mut *self.openers[usize::from(datagram[0] >> 4) % SHARDS].lock();
        let opened = opener.open(datagram)?;

        let mut route = self.route.lock();
        route.1.received += 1;
        if opened.is_newest {
            route.0.address = from;
        }

        let packet = match opened.kind {
            PACKET => Some((opened.body.into(), Checksum::Complete)),
            OPEN_PACKET => Some((opened.body.into(), Checksum::Open)),
            FRAGMENT => reassembler.add(opened.number, opened.body)?.map(|packet| (packet.into(), Checksum::Complete)),
            PROBE => {
                self.signal(ANSWER, opened.body.len().min(1), route.0, batch);
                if route.1.probed() {
                    self.signal(PROBE, 0, route.0, batch);
                    self.signal(PROBE, self.mtu, route.0, batch);
                }
                None
            }
            ANSWER => {
                route.1.answered(!opened.body.is_empty());
                None
            }
            // Ignore kinds that a later release adds.
            _ => None,
        };
        if packet.is_some() {
            route.1.record_traffic(false);
        }

        Ok(packet)
    }

    /// Sends the probes that are due. An idle channel learns that the peer moved only from `remote`, the QUIC address.
    pub(crate) fn tick(&self, remote: SocketAddr, batch: &mut Batch) {
        let (target, path) = &mut *self.route.lock();
        if std::mem::replace(&mut *self.connected.lock(), remote) != remote {
            target.address = remote;
        }

        for (_, length) in path.tick().into_iter().zip([0, self.mtu]).filter(|(is_due, _)| *is_due) {
            self.signal(PROBE, length, *target, batch);
        }
    }

    /// Rotates the sending keys.
    pub(crate) fn end_epoch(&self) {
        for sealer in &self.sealers {
            sealer.lock().end_epoch();
        }
    }

    fn signal(&self, kind: u8, length: usize, target: Target, batch: &mut Batch) {
        self.sealers[batch.shard()].lock().seal(kind, batch.next(target, length + OVERHEAD), |body| body.fill(0));
        batch.flush();
    }
}
