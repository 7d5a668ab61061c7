//! Assigns outgoing packets to shards and to the threads that encrypt them.
//!
//! A TCP connection always uses the same shard, which preserves its packet order. The reading thread sends a small
//! packet itself unless the shard has packets queued, because a handoff costs more than sending the packet.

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

/// Packets of at least this size are worth handing to another thread.
const LONG_BYTES: usize = 16 << 10;
/// The queue limit per thread. Further packets wait in the TUN.
const WAITING_MAX: usize = 16;

/// The reading thread's batch for each shard, plus a helper thread for every shard except the first.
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
                // The helper runs until this sender is dropped, so sending cannot fail.
                let _ = helper.packets.send((Arc::clone(channel), offload, packet.to_vec()));
            }
            (batch, _) => channel.send(offload, packet, batch),
        }
    }

    pub(super) fn flush(&mut self) {
        for (batch, _) in &mut self.0 {
            batch.flush();
        }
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
