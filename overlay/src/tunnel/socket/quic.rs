//! Adapts the tunnel's socket for quinn, which sends directly and receives only the QUIC datagrams.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::sync::mpsc;

use super::{SEGMENTS_MAX, Socket, Target};

/// The queue limit for received QUIC datagrams.
const WAITING_MAX: usize = 1024;

/// Passes received datagrams to QUIC.
pub(crate) type ForQuic = mpsc::Sender<(RecvMeta, Vec<u8>)>;

#[derive(Debug)]
pub(crate) struct QuicSocket {
    socket: Arc<Socket>,
    waiting: Mutex<mpsc::Receiver<(RecvMeta, Vec<u8>)>>,
}

impl QuicSocket {
    pub(crate) fn new(socket: &Arc<Socket>) -> (Self, ForQuic) {
        let (sender, waiting) = mpsc::channel(WAITING_MAX);
        (Self { socket: Arc::clone(socket), waiting: Mutex::new(waiting) }, sender)
    }
}

impl AsyncUdpSocket for QuicSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let target = Target { address: transmit.destination, source: transmit.src_ip };
        // QUIC treats a failed send like any other packet loss.
        let _ = self.socket.send(target, transmit.contents, transmit.segment_size.unwrap_or(transmit.contents.len()));
        Ok(())
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut came = Vec::new();
        if ready!(self.waiting.lock().poll_recv_many(context, &mut came, buffers.len())) == 0 {
            return Poll::Pending;
        }

        for (((from, datagram), buffer), meta) in came.iter().zip(buffers).zip(meta) {
            let len = datagram.len().min(buffer.len());
            buffer[..len].copy_from_slice(&datagram[..len]);
            *meta = RecvMeta { len, stride: len, ..*from };
        }
        Poll::Ready(Ok(came.len()))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.udp.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        SEGMENTS_MAX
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
