//! The lane: packets to and from one peer in datagrams of their own, beside the QUIC connection that gave their keys.
//!
//! Input: packets of the host, datagrams of the peer, ticks. Output: datagrams into a [`Batch`], and the peer's
//! packets. Nothing is acknowledged or sent twice. Stripes have numbers of their own, so that threads share none.
//! See `docs/protocol.md#the-channel`.

mod cipher;
mod fragments;
mod key;
mod path;

use std::array;
use std::borrow::Cow;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use quinn::Connection;
use shoal_cluster::id::NodeId;

use self::cipher::{OVERHEAD, Opener, Sealer};
use self::fragments::Pieces;
use self::key::Secret;
use self::path::Path;
use crate::packet::forward::DropReason;
use crate::packet::offload::{Checksum, Offload};
use crate::tunnel::endpoint::DATAGRAM_BYTES_MIN;
use crate::tunnel::socket::{Batch, Target};

/// Stripes of a lane, and so threads that carry packets, at most.
pub(crate) const SHARDS: usize = 4;
/// How often [`DataChannel::tick`] is due.
pub(crate) const TICK: Duration = Duration::from_millis(250);
/// How long a key is used at most.
pub(crate) const EPOCH: Duration = Duration::from_secs(120);
/// The longest packet that every path takes whole.
const NARROW: usize = DATAGRAM_BYTES_MIN as usize - OVERHEAD;
const EXPORTER_LABEL: &[u8] = b"EXPORTER-shoal-lane";

/// The kinds of datagrams.
const PACKET: u8 = 0;
const OPEN_PACKET: u8 = 1;
const PIECE: u8 = 2;
const PROBE: u8 = 3;
const ANSWER: u8 = 4;

/// What the receiver calls a lane.
pub(crate) type ChannelId = [u8; 3];
/// A packet of the peer, not looked at yet.
pub(crate) type Packet<'a> = (Cow<'a, [u8]>, Checksum);

/// What one end says of its lane in the hello.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Offer {
    pub(crate) id: ChannelId,
    /// Whether its processor has instructions for AES.
    pub(crate) has_aes: bool,
}

impl Offer {
    /// Returns that of this machine for its lane with this number.
    pub(crate) fn new(number: u32) -> Self {
        let [_, id @ ..] = number.to_be_bytes();
        let has_aes = cfg_select! {
            target_arch = "x86_64" => std::arch::is_x86_feature_detected!("aes"),
            target_arch = "aarch64" => std::arch::is_aarch64_feature_detected!("aes"),
            _ => false,
        };
        Self { id, has_aes }
    }
}

/// Returns the lane that a datagram names; none if it is QUIC's, which has one of its first two bits set.
pub(crate) fn id_of(datagram: &[u8]) -> Option<ChannelId> {
    let [first, id @ ..] = *datagram.first_chunk::<4>()?;
    (first & 0xc0 == 0).then_some(id)
}

/// One end of a lane.
pub(crate) struct DataChannel {
    pub(crate) peer: NodeId,
    pub(crate) id: ChannelId,
    mtu: usize,
    way: Mutex<(Target, Path)>,
    /// Where the connection had the peer at the last tick.
    connected: Mutex<SocketAddr>,
    sealers: [Mutex<Sealer>; SHARDS],
    openers: [Mutex<(Opener, Pieces)>; SHARDS],
}

impl DataChannel {
    /// Makes the lane beside a connection whose hellos had these offers.
    pub(crate) fn new(peer: NodeId, connection: &Connection, own: Offer, other: Offer, mtu: u16) -> Option<Self> {
        let mut exported = [0; 64];
        connection.export_keying_material(&mut exported, EXPORTER_LABEL, b"").ok()?;
        let [client, server] = [0, 32].map(|at| Secret::new(&exported[at..at + 32], own.has_aes && other.has_aes));
        let (sending, receiving) = if connection.side().is_client() { (client, server) } else { (server, client) };
        let target = Target { address: connection.remote_address(), source: connection.local_ip() };
        Some(Self {
            peer,
            id: own.id,
            mtu: mtu.into(),
            connected: Mutex::new(target.address),
            way: Mutex::new((target, Path::default())),
            sealers: array::from_fn(|shard| Mutex::new(Sealer::new(&sending, shard as u8, other.id))),
            openers: array::from_fn(|shard| Mutex::new((Opener::new(&receiving, shard as u8), Pieces::default()))),
        })
    }

    /// Returns `true` if its datagrams are known to arrive.
    pub(crate) fn is_open(&self) -> bool {
        self.way.lock().1.is_open
    }

    /// Returns where the peer's newest datagram came from.
    pub(crate) fn address(&self) -> SocketAddr {
        self.way.lock().0.address
    }

    /// Returns `true` if it is open; the packet is a reason to probe its path in either case.
    pub(crate) fn takes(&self, packet: &[u8]) -> bool {
        let path = &mut self.way.lock().1;
        path.carries(packet.len() > NARROW);
        path.is_open
    }

    /// Sends a packet of the host.
    pub(crate) fn send(&self, offload: Offload, packet: &[u8], batch: &mut Batch) {
        let (target, fits) = {
            let (target, path) = &*self.way.lock();
            (*target, if path.is_wide() { self.mtu } else { NARROW })
        };
        let kind = if offload.checksum(packet) == Checksum::Open { OPEN_PACKET } else { PACKET };
        let mut sealer = self.sealers[batch.shard()].lock();
        for segment in offload.cut(packet, fits) {
            if segment.len() > fits {
                for piece in fragments::split(&segment.completed(offload), fits) {
                    sealer.seal(PIECE, batch.next(target, piece.len() + OVERHEAD), |body| body.copy_from_slice(&piece));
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

    /// Takes a datagram that [names](id_of) this lane. Returns the packet that it brings, if any.
    pub(crate) fn receive<'a>(
        &self,
        datagram: &'a mut [u8],
        from: SocketAddr,
        batch: &mut Batch,
    ) -> Result<Option<Packet<'a>>, DropReason> {
        let (opener, pieces) = &mut *self.openers[usize::from(datagram[0] >> 4) % SHARDS].lock();
        let opened = opener.open(datagram)?;
        let mut way = self.way.lock();
        if opened.is_newest {
            way.0.address = from;
        }
        let packet = match opened.kind {
            PACKET => Some((opened.body.into(), Checksum::Complete)),
            OPEN_PACKET => Some((opened.body.into(), Checksum::Open)),
            PIECE => pieces.add(opened.number, opened.body)?.map(|packet| (packet.into(), Checksum::Complete)),
            PROBE => {
                self.signal(ANSWER, opened.body.len().min(1), way.0, batch);
                None
            }
            ANSWER => {
                way.1.answered(!opened.body.is_empty());
                None
            }
            // Of a later release.
            _ => None,
        };
        Ok(packet.inspect(|_| way.1.carries(false)))
    }

    /// Sends the probes that are due. An idle lane hears of a move only by the `remote` end of the connection.
    pub(crate) fn tick(&self, remote: SocketAddr, batch: &mut Batch) {
        let (target, path) = &mut *self.way.lock();
        if std::mem::replace(&mut *self.connected.lock(), remote) != remote {
            target.address = remote;
        }
        for (_, length) in path.tick().into_iter().zip([0, self.mtu]).filter(|(is_due, _)| *is_due) {
            self.signal(PROBE, length, *target, batch);
        }
    }

    /// Goes on with other keys.
    pub(crate) fn end_epoch(&self) {
        self.sealers.iter().for_each(|sealer| sealer.lock().end_epoch());
    }

    fn signal(&self, kind: u8, length: usize, target: Target, batch: &mut Batch) {
        self.sealers[batch.shard()].lock().seal(kind, batch.next(target, length + OVERHEAD), |body| body.fill(0));
        batch.flush();
    }
}
