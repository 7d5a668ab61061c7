//! Batches: datagrams of one length to one peer are made where they leave from, and leave together.

use std::sync::Arc;

use nix::errno::Errno;

use super::{Socket, Target};
use crate::packet::forward::DropReason;
use crate::tunnel::stats::Counters;

/// Bytes that wait at most: they are still in the processor's cache when they leave.
const BATCH_BYTES: usize = 2 * super::MESSAGE_BYTES_MAX;

/// Datagrams that have not left yet.
pub(crate) struct Batch {
    socket: Arc<Socket>,
    counters: Arc<Counters>,
    bytes: Vec<u8>,
    filled: usize,
    /// Where they go, and how long the first is.
    run: Option<(Target, usize)>,
}

impl Batch {
    pub(crate) fn new(socket: &Arc<Socket>, counters: &Arc<Counters>) -> Self {
        Self { socket: Arc::clone(socket), counters: Arc::clone(counters), bytes: Vec::new(), filled: 0, run: None }
    }

    /// Returns the stripe of its socket.
    pub(crate) fn shard(&self) -> usize {
        self.socket.shard
    }

    /// Returns the bytes of one more datagram, all of which are to be written.
    pub(crate) fn next(&mut self, target: Target, length: usize) -> &mut [u8] {
        let goes_on = |(to, size)| to == target && length <= size && self.filled.is_multiple_of(size);
        if !self.run.is_some_and(goes_on) || self.filled + length > BATCH_BYTES {
            self.flush();
            self.run = Some((target, length));
        }
        self.filled += length;
        self.bytes.resize(self.bytes.len().max(self.filled), 0);
        &mut self.bytes[self.filled - length..self.filled]
    }

    /// Sends all.
    pub(crate) fn flush(&mut self) {
        let Some((target, size)) = self.run.take() else { return };
        match self.socket.send(target, &self.bytes[..std::mem::take(&mut self.filled)], size) {
            Ok(()) => {}
            Err(Errno::EAGAIN | Errno::ENOBUFS) => self.counters.dropped(DropReason::QueueFull),
            Err(Errno::EMSGSIZE) => self.counters.dropped(DropReason::TooBig),
            Err(_) => self.counters.dropped(DropReason::NotConnected),
        }
    }
}
