//! The stream under an HTTP/2 connection, which combines the frames of several responses into one write.
//!
//! `h2` flushes after each DATA frame, which would cost a TLS record and a system call for every response. This stream
//! ignores those flushes. The connection calls [`Socket::poll_send`] whenever `h2` has nothing more to write.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

use super::framing::Scanner;
use crate::target::Reader;

/// The number of collected bytes from which they are sent at once.
const BATCH_BYTES: usize = 32 * 1024;

#[derive(Clone)]
pub(super) struct Socket(Arc<Mutex<Inner>>);

struct Inner {
    stream: TlsStream<TcpStream>,
    reader: Reader<Scanner>,
    batch: Vec<u8>,
}

impl Socket {
    pub(super) fn new(stream: TlsStream<TcpStream>) -> Self {
        Self(Arc::new(Mutex::new(Inner { stream, reader: Reader::default(), batch: Vec::new() })))
    }

    pub(super) fn poll_send(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.lock().poll_send(cx)
    }
}

impl Inner {
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.batch.is_empty() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(cx, &self.batch))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            // An idle connection keeps no buffer.
            self.batch = self.batch[written..].to_vec();
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Inner { stream, reader, .. } = &mut *self.0.lock();
        reader.poll_read(stream, cx, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut inner = self.0.lock();
        if inner.batch.len() >= BATCH_BYTES {
            ready!(inner.poll_send(cx))?;
        }

        if inner.batch.is_empty() {
            inner.batch.reserve(BATCH_BYTES / 4);
        }
        let count = bytes.len().min(BATCH_BYTES - inner.batch.len());
        inner.batch.extend(&bytes[..count]);
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut inner = self.0.lock();
        ready!(inner.poll_send(cx))?;
        Pin::new(&mut inner.stream).poll_shutdown(cx)
    }
}
