//! Passes outgoing packets from the thread that reads the TUN to the thread of their peer's shard, in order.

use shoal_cluster::id::NodeId;
use tokio::sync::mpsc;

use crate::packet::AddressPair;
use crate::packet::offload::Offload;

/// The queue limit per thread, in turns of the send loop, which have about 100 KiB. Further packets wait in the TUN.
const TURNS_MAX: usize = 16;

/// A packet that has passed the checks of the forwarding table.
pub(super) struct Routed {
    pub(super) peer: NodeId,
    pub(super) offload: Offload,
    pub(super) packet: Vec<u8>,
    pub(super) addresses: AddressPair,
}

/// The receiving end of a [`Handoff`].
pub(super) type Turns = mpsc::Receiver<Vec<Routed>>;

/// The queue to one thread. It passes on a whole turn at a time, so that the thread wakes up once for all of it.
pub(super) struct Handoff {
    turn: Vec<Routed>,
    turns: mpsc::Sender<Vec<Routed>>,
}

impl Handoff {
    pub(super) fn new() -> (Self, Turns) {
        let (turns, received) = mpsc::channel(TURNS_MAX);
        (Self { turn: Vec::new(), turns }, received)
    }

    pub(super) fn push(&mut self, packet: Routed) {
        self.turn.push(packet);
    }

    /// Passes on the packets of this turn. Call [`Self::wait_for_space`] before the next turn.
    ///
    /// This never waits, so cancelling the send loop loses no packet that it has read.
    pub(super) fn flush(&mut self) {
        if !self.turn.is_empty() {
            // The queue has space, so this fails only if the thread has stopped.
            let _ = self.turns.try_send(std::mem::take(&mut self.turn));
        }
    }

    pub(super) async fn wait_for_space(&self) {
        // There is no other sender, so the space stays free without the permit.
        let _ = self.turns.reserve().await;
    }
}
