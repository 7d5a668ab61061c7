//! Senders: which stripe a packet takes, and which thread encrypts it.
//!
//! A TCP connection keeps to one stripe, and so to its order. A short packet leaves from the thread that has read it
//! unless others of its stripe wait: a hop between threads costs more than carrying it.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};

use crate::OverlayError;
use crate::ingress::mix;
use crate::packet::offload::Offload;
use crate::packet::{AddressPair, Flow};
use crate::thread::{self, JoinOnDrop};
use crate::tunnel::channel::DataChannel;
use crate::tunnel::socket::{Batch, Socket};
use crate::tunnel::stats::Counters;

/// From how many bytes on a packet is worth the hop.
const LONG_BYTES: usize = 16 << 10;
/// Packets that wait for one thread at most; further ones wait in the TUN.
const WAITING_MAX: usize = 16;

/// For each stripe the batch of the reading thread, and for all but the first a helper.
pub(super) struct Senders(Vec<(Batch, Option<Helper>)>);

struct Helper {
    packets: mpsc::SyncSender<(Arc<DataChannel>, Offload, Vec<u8>)>,
    unsent: Arc<AtomicUsize>,
    /// Joined after the sender is dropped.
    _thread: JoinOnDrop,
}

impl Senders {
    pub(super) fn start(sockets: &[Arc<Socket>], counters: &Arc<Counters>) -> Result<Self, OverlayError> {
        let shards = sockets.iter().enumerate().map(|(shard, socket)| {
            let helper = (shard > 0).then(|| Helper::start(Batch::new(socket, counters)));
            Ok((Batch::new(socket, counters), helper.transpose()?))
        });
        shards.collect::<Result<_, _>>().map(Self)
    }

    pub(super) fn send(
        &mut self,
        channel: &Arc<DataChannel>,
        offload: Offload,
        packet: &[u8],
        addresses: &AddressPair,
    ) {
        let hash = |flow: Flow| mix((flow.source_port ^ flow.destination_port).into()) as usize;
        let shard = Flow::read(packet, addresses).filter(Flow::is_tcp).map_or(0, hash) % self.0.len();
        match &mut self.0[shard] {
            (batch, Some(helper)) if packet.len() >= LONG_BYTES || helper.unsent.load(Ordering::Acquire) > 0 => {
                batch.flush();
                helper.unsent.fetch_add(1, Ordering::Relaxed);
                // It ends only with this sender.
                let _ = helper.packets.send((Arc::clone(channel), offload, packet.to_vec()));
            }
            (batch, _) => channel.send(offload, packet, batch),
        }
    }

    pub(super) fn flush(&mut self) {
        self.0.iter_mut().for_each(|(batch, _)| batch.flush());
    }
}

impl Helper {
    fn start(mut batch: Batch) -> Result<Self, OverlayError> {
        let (packets, waiting) = mpsc::sync_channel::<(Arc<DataChannel>, Offload, Vec<u8>)>(WAITING_MAX);
        let unsent = Arc::new(AtomicUsize::new(0));
        let left = Arc::clone(&unsent);
        let thread = thread::start("shoal-overlay", move |ready| async move {
            ready.report(Ok(()));
            for (channel, offload, packet) in waiting {
                channel.send(offload, &packet, &mut batch);
                batch.flush();
                left.fetch_sub(1, Ordering::Release);
            }
        })?;
        Ok(Self { packets, unsent, _thread: thread })
    }
}
