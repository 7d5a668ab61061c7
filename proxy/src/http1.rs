//! Serves a client that uses HTTP/1.1.

mod framing;
mod linger;

use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use self::framing::Scanner;
use self::linger::Linger;
use crate::body::RequestBody;
use crate::connection::{Connection, OpenRequest};
use crate::limits::HEAD_BYTES_MAX;
use crate::request;
use crate::target::Reader;

pub(crate) async fn serve(connection: Arc<Connection>, stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) {
    let stream =
        Inspected { stream, connection: Arc::clone(&connection), reader: Reader::default(), linger: Linger::default() };
    let service = service_fn(|request: Request<Incoming>| {
        let open = OpenRequest::new(&connection, &request, None);
        async move { Ok::<_, Infallible>(request::handle(open, request.map(RequestBody::http1)).await) }
    });

    let mut builder = Builder::new();
    builder.max_buf_size(HEAD_BYTES_MAX).header_read_timeout(None);
    let served = builder.serve_connection(TokioIo::new(stream), service).with_upgrades();

    // A busy client is told to reconnect by `Connection: close`, which cannot lose a request.
    let delay = connection.shared.limits.retire_idle;
    if let Some(Err(error)) = connection.supervise(served, delay, |served| served.graceful_shutdown()).await
        && error.is_parse()
    {
        connection.shared.log.bad_connection(connection.peer.address, "invalid request", &error);
    }
}

/// The client's stream, which is scanned while hyper reads it.
struct Inspected<S> {
    stream: S,
    connection: Arc<Connection>,
    reader: Reader<Scanner>,
    linger: Linger,
}

impl<S: AsyncRead + Unpin> AsyncRead for Inspected<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { stream, connection, reader, .. } = self.get_mut();
        let polled = reader.poll_read(stream, cx, buffer);
        connection.is_ambiguous.store(reader.scanner.is_ambiguous(), Relaxed);
        polled
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Inspected<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { stream, connection, linger, .. } = self.get_mut();
        if !linger.has_started() {
            ready!(Pin::new(&mut *stream).poll_shutdown(cx))?;
        }
        if connection.has_body.load(Relaxed) { linger.poll(stream, cx).map(Ok) } else { Poll::Ready(Ok(())) }
    }
}
