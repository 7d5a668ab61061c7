//! Builds equal-sized datagrams for one peer in a send buffer, and sends them with one system call.

use std::sync::Arc;

use nix::errno::Errno;

use super::{Socket, Target};
use crate::packet::forward::DropReason;
use crate::tunnel::stats::Counters;

/// The size limit of a batch, small enough that the bytes are still in the CPU cache when they are sent.
const BATCH_BYTES: usize = 2 * super::MESSAGE_BYTES_MAX;

/// Datagrams that have not been sent yet.
pub(crate) struct Batch {
    socket: Arc<Socket>,
    counters: Arc<Counters>,
    bytes: Vec<u8>,
    filled: usize,
    /// The destination of the datagrams and the length of the first datagram.
    run: Option<(Target, usize)>,
}

impl Batch {
    pub(crate) fn new(socket: &Arc<Socket>, counters: &Arc<Counters>) -> Self {
        Self { socket: Arc::clone(socket), counters: Arc::clone(counters), bytes: Vec::new(), filled: 0, run: None }
    }

    pub(crate) fn shard(&self) -> usize {
        self.socket.shard
    }

    /// Reserves space for another datagram. The caller must overwrite all of it.
    pub(crate) fn next(&mut self, target: Target, length: usize) -> &mut [u8] {
        let fits_run = |(to, size)| to == target && length <= size && self.filled.is_multiple_of(size);
        if !self.run.is_some_and(fits_run) || self.filled + length > BATCH_BYTES {
            self.flush();
            self.run = Some((target, length));
        }

        self.filled += length;
        self.bytes.resize(self.bytes.len().max(self.filled), 0);
        &mut self.bytes[self.filled - length..self.filled]
    }

    pub(crate) fn flush(&mut self) {
        let Some((target, size)) = self.run.take() else { return };
        if let Err(error) = self.socket.send(target, &self.bytes[..std::mem::take(&mut self.filled)], size) {
            self.counters.dropped(drop_reason(error));
        }
    }
}

/// Classifies a failed send.
pub(crate) fn drop_reason(error: Errno) -> DropReason {
    match error {
        Errno::EAGAIN | Errno::ENOBUFS => DropReason::QueueFull,
        Errno::EMSGSIZE => DropReason::TooBig,
        _ => DropReason::NotConnected,
    }
}
