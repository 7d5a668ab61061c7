//! Carries packets in QUIC datagrams (RFC 9221), unless the tunnel has an open data channel.
//!
//! A datagram contains one complete IP packet. A packet that exceeds the path MTU and cannot be segmented like TCP is
//! split over several datagrams. See `docs/internals/protocol.md#quic-datagrams`.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use quinn::{Connection, SendDatagramError};

use crate::packet::Malformed;
use crate::packet::forward::DropReason;
use crate::packet::offload::Offload;
use crate::tunnel::black_hole::Watcher;
use crate::tunnel::fragments::{self, Reassembler};

/// The first byte of a fragment. An IP packet starts with its version, so it never starts with this byte.
const FRAGMENT: u8 = 0;
/// Asks the receiver to close the connection. The side that closes discards the datagrams that are still in flight.
pub(crate) const CLOSE_REQUEST: &[u8] = &[4];
/// The size of the marker and the fragment number.
const FRAGMENT_HEADER_BYTES: usize = 9;
/// The loops let QUIC run once this many bytes wait for it, so that it copies them while they are in the CPU cache.
pub(crate) const QUIC_TURN_BYTES: usize = 96 << 10;
/// Buffers of at least this size are reused.
const REUSED_BYTES_MIN: usize = 16 << 10;
/// The number of buffers that are kept, which is about as many as a connection can queue.
const BUFFERS_MAX: usize = 16;

/// Send buffers that are reused once QUIC has sent their datagrams.
///
/// Without reuse, the allocator returns the memory to the kernel after each burst, and the next burst faults it in.
#[derive(Default)]
pub(crate) struct SendBuffers(VecDeque<Bytes>);

impl SendBuffers {
    /// Returns `length` bytes that `fill` has overwritten.
    fn filled(&mut self, length: usize, fill: impl FnOnce(&mut [u8])) -> Bytes {
        let is_reused = length >= REUSED_BYTES_MIN;
        let is_full = self.0.len() >= BUFFERS_MAX;
        let oldest = self.0.pop_front_if(|oldest| is_reused && (is_full || oldest.is_unique()));

        let mut buffer = oldest.and_then(|oldest| oldest.try_into_mut().ok()).unwrap_or_default();
        buffer.resize(length, 0);
        fill(&mut buffer);

        let buffer = buffer.freeze();
        if is_reused {
            self.0.push_back(buffer.clone());
        }
        buffer
    }
}

/// Sends the packets of one connection.
pub(crate) struct DatagramSender {
    connection: Connection,
    /// The number of the next fragment.
    next_fragment: AtomicU64,
    black_holes: Watcher,
}

impl DatagramSender {
    pub(crate) fn new(connection: Connection) -> Self {
        let black_holes = Watcher::new(connection.clone());
        Self { connection, next_fragment: AtomicU64::default(), black_holes }
    }

    /// Queues a packet from this host, segmenting or fragmenting it to fit the path.
    pub(crate) fn send(&self, offload: Offload, packet: &[u8], buffers: &mut SendBuffers) -> Result<(), DropReason> {
        let fits = self.connection.max_datagram_size().ok_or(DropReason::NotConnected)?;
        let length = offload.cut(packet, fits).map(|segment| segment.len()).sum();
        if self.connection.datagram_send_buffer_space() < length {
            return Err(DropReason::QueueFull);
        }
        self.black_holes.record_packet(length);

        // All segments share one buffer.
        let mut buffer = buffers.filled(length, |mut rest| {
            for segment in offload.cut(packet, fits) {
                let (bytes, after) = rest.split_at_mut(segment.len());
                segment.write(bytes);
                offload.complete(bytes);
                rest = after;
            }
        });

        for segment in offload.cut(packet, fits) {
            let segment = buffer.split_to(segment.len());
            if segment.len() <= fits {
                self.queue(segment)?;
            } else {
                for fragment in split(&segment, fits, &self.next_fragment) {
                    self.queue(fragment.into())?;
                }
            }
        }
        Ok(())
    }

    pub(crate) fn request_close(&self) {
        // This fails only if the connection is already closed.
        let _ = self.queue(Bytes::from_static(CLOSE_REQUEST));
    }

    fn queue(&self, datagram: Bytes) -> Result<(), DropReason> {
        self.connection.send_datagram(datagram).map_err(|error| match error {
            SendDatagramError::TooLarge => DropReason::TooBig,
            _ => DropReason::NotConnected,
        })
    }
}

/// Splits a packet into datagrams of at most `fits` bytes, and numbers them from `next`.
fn split(packet: &[u8], fits: usize, next: &AtomicU64) -> impl Iterator<Item = Vec<u8>> {
    fragments::split(packet, fits - FRAGMENT_HEADER_BYTES).map(|fragment| {
        let number = next.fetch_add(1, Ordering::Relaxed);
        [&[FRAGMENT][..], &number.to_be_bytes(), &fragment].concat()
    })
}

/// Returns a datagram that receivers ignore: the first half of a packet that never completes.
pub(super) fn padding(length: usize) -> Vec<u8> {
    let index = 0;
    let count = 2;
    let mut datagram = [&[FRAGMENT][..], &u64::MAX.to_be_bytes(), &[index, count]].concat();
    datagram.resize(length, 0);
    datagram
}

/// Returns the packet that a received datagram contains or completes. The packet has not been validated yet.
pub(crate) fn receive<'a>(
    datagram: &'a [u8],
    reassembler: &mut Reassembler,
) -> Result<Option<Cow<'a, [u8]>>, Malformed> {
    match datagram.split_first_chunk::<FRAGMENT_HEADER_BYTES>() {
        Some((&[FRAGMENT, number @ ..], fragment)) => {
            Ok(reassembler.add(u64::from_be_bytes(number), fragment)?.map(Cow::Owned))
        }
        // An empty datagram is a probe, which QUIC has already acknowledged.
        None if datagram.is_empty() => Ok(None),
        Some(_) | None => Ok(Some(Cow::Borrowed(datagram))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_reused_only_when_sent() {
        let mut buffers = SendBuffers::default();
        let mut filled = |byte| buffers.filled(REUSED_BYTES_MIN, |bytes| bytes.fill(byte));

        let first = filled(1).as_ptr();
        let queued: Vec<_> = (2..100).map(&mut filled).collect();
        assert_eq!(queued[0].as_ptr(), first);
        assert!(queued.iter().zip(2..).all(|(buffer, byte)| buffer[0] == byte));
        assert_eq!(buffers.0.len(), BUFFERS_MAX);
    }

    #[test]
    fn padding_is_ignored_and_displaces_no_fragments() {
        let packet = [0x45, 1, 2, 3, 4];
        let datagrams: Vec<_> = split(&packet, 14, &AtomicU64::new(0)).collect();
        let mut reassembler = Reassembler::default();

        assert_eq!(receive(&datagrams[0], &mut reassembler), Ok(None));
        for length in 128..1400 {
            assert_eq!(receive(&padding(length), &mut reassembler), Ok(None));
        }
        assert_eq!(receive(&datagrams[1], &mut reassembler), Ok(Some(packet[..].into())));
    }

    #[test]
    fn fragment_format_is_stable() {
        let packet = [0x45, 1, 2, 3, 4];
        let datagrams: Vec<_> = split(&packet, 14, &AtomicU64::new(7)).collect();
        assert_eq!(datagrams[0], [0, 0, 0, 0, 0, 0, 0, 0, 7, 0, 2, 0x45, 1, 2]);
        assert_eq!(datagrams[1], [0, 0, 0, 0, 0, 0, 0, 0, 8, 1, 2, 3, 4]);

        let mut reassembler = Reassembler::default();
        assert_eq!(receive(&datagrams[1], &mut reassembler), Ok(None));
        assert_eq!(receive(&datagrams[0], &mut reassembler), Ok(Some(packet[..].into())));
        assert_eq!(receive(&datagrams[0][..10], &mut reassembler), Err(Malformed));
    }
}
