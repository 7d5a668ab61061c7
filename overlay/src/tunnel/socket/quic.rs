//! Adapts the tunnel's socket for quinn, which sends directly and receives only the QUIC datagrams.
//!
//! Both directions keep the kernel's segmentation offload: datagrams that arrived together reach quinn together, and
//! quinn's short transmits are joined into messages of up to 64 KiB.

use std::collections::VecDeque;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use shoal_sys::supervisor;
use tokio::sync::Notify;

use super::{Batch, Socket, Target};
use crate::packet::forward::DropReason;
use crate::tunnel::endpoint::{MTU_MAX, OVERHEAD};
use crate::tunnel::stats::Counters;

/// The limits of the queue of received messages.
const WAITING_MAX: usize = 1024;
const WAITING_BYTES_MAX: usize = 4 << 20;
/// The number of datagrams in one of quinn's transmits. quinn does not use more.
const TRANSMIT_SEGMENTS: usize = 10;
/// Makes each of quinn's receive buffers large enough for a message of 64 KiB.
const RECEIVE_SEGMENTS: usize = (1usize << 16).div_ceil((MTU_MAX + OVERHEAD) as usize);

/// Passes received datagrams to QUIC.
#[derive(Clone, Default)]
pub(crate) struct ForQuic(Arc<Mutex<Received>>);

#[derive(Default)]
struct Received {
    messages: VecDeque<(RecvMeta, Vec<u8>)>,
    bytes: usize,
    reader: Option<Waker>,
}

impl ForQuic {
    pub(crate) fn waiting_bytes(&self) -> usize {
        self.0.lock().bytes
    }

    /// Queues one or more datagrams of `meta.stride` bytes each. The last may be shorter.
    pub(crate) fn push(&self, meta: &RecvMeta, datagrams: &[u8]) -> Result<(), DropReason> {
        let mut received = self.0.lock();
        if received.messages.len() >= WAITING_MAX || received.bytes + datagrams.len() > WAITING_BYTES_MAX {
            return Err(DropReason::QueueFull);
        }

        received.messages.push_back((*meta, datagrams.to_vec()));
        received.bytes += datagrams.len();
        if let Some(reader) = received.reader.take() {
            reader.wake();
        }
        Ok(())
    }
}

pub(crate) struct QuicSocket {
    socket: Arc<Socket>,
    received: ForQuic,
    unsent: Arc<Unsent>,
}

/// The transmits that wait for more datagrams to the same peer.
struct Unsent {
    batch: Mutex<Batch>,
    added: Notify,
}

impl QuicSocket {
    /// Creates the adapter, and a task in the current runtime that sends incomplete batches.
    pub(crate) fn new(socket: &Arc<Socket>, counters: &Arc<Counters>) -> (Self, ForQuic) {
        let unsent = Arc::new(Unsent { batch: Mutex::new(Batch::new(socket, counters)), added: Notify::new() });
        supervisor::spawn("tunnel-flush", Arc::clone(&unsent).flush_when_idle());

        let received = ForQuic::default();
        (Self { socket: Arc::clone(socket), received: received.clone(), unsent }, received)
    }
}

impl Unsent {
    async fn flush_when_idle(self: Arc<Self>) {
        loop {
            self.added.notified().await;
            // The connections run first, and add the rest of their datagrams.
            tokio::task::yield_now().await;
            self.batch.lock().flush();
        }
    }
}

impl std::fmt::Debug for QuicSocket {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("QuicSocket").field("socket", &self.socket).finish_non_exhaustive()
    }
}

impl AsyncUdpSocket for QuicSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    /// Never fails, because QUIC treats a failed send like any other packet loss.
    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let target = Target { address: transmit.destination, source: transmit.src_ip };
        let mut batch = self.unsent.batch.lock();

        // A single datagram may be an MTU probe, and the kernel rejects a whole message if its segments are too long.
        let Some(size) = transmit.segment_size else {
            batch.flush();
            let _ = self.socket.send(target, transmit.contents, transmit.contents.len());
            return Ok(());
        };

        for datagram in transmit.contents.chunks(size) {
            batch.next(target, datagram.len()).copy_from_slice(datagram);
        }
        if transmit.contents.len() == size * TRANSMIT_SEGMENTS {
            self.unsent.added.notify_one();
        } else {
            batch.flush();
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut received = self.received.0.lock();
        let Some((from, datagrams)) = received.messages.pop_front() else {
            received.reader = Some(context.waker().clone());
            return Poll::Pending;
        };
        received.bytes -= datagrams.len();

        // The first buffer stays in the CPU cache, and the others use no memory because they are never touched.
        let len = datagrams.len().min(buffers[0].len());
        buffers[0][..len].copy_from_slice(&datagrams[..len]);
        meta[0] = RecvMeta { len, stride: from.stride.max(1), ..from };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.udp.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        TRANSMIT_SEGMENTS
    }

    fn max_receive_segments(&self) -> usize {
        RECEIVE_SEGMENTS
    }

    fn may_fragment(&self) -> bool {
        self.socket.state.may_fragment()
    }
}

#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
