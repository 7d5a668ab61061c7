//! Serves one client connection, and closes it if the client is idle or does not accept its responses.

use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use hyper::header::HeaderValue;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep, timeout};

use crate::clients::Slot;
use crate::framing::Inspected;
use crate::limits::{HEAD_BYTES_MAX, STREAM_WINDOW_BYTES, STREAMS_MAX};
use crate::server::{Scheme, Shared};
use crate::{backend, headers, pass_on, request, tls};

/// The number of times that a connection is checked during its shortest timeout.
const CHECKS_PER_TIMEOUT: u32 = 4;

/// The state of a client connection. A WebSocket keeps it alive after hyper has handed the stream over.
pub(crate) struct Connection {
    pub(crate) shared: Arc<Shared>,
    pub(crate) scheme: Scheme,
    /// The address of the client, or of a proxy in front of the cluster.
    pub(crate) peer: IpAddr,
    pub(crate) peer_value: HeaderValue,
    /// The name that the client sent in the TLS handshake.
    pub(crate) server_name: Option<String>,
    /// Whether the head of the current HTTP/1.1 request had a `Content-Length` header.
    pub(crate) has_content_length: AtomicBool,
    /// Whether the last request had a body, of which the client may still be sending the rest.
    pub(crate) has_body: AtomicBool,
    open_requests: AtomicU64,
    /// The number of responses that wait for the client to accept more data.
    waiting_responses: AtomicU64,
    /// Increases whenever a request starts or a response makes progress.
    progress: AtomicU64,
    pub(crate) slot: Slot,
}

/// Counts a request as open until its response has been sent.
pub(crate) struct OpenRequest {
    connection: Arc<Connection>,
    waits_for_client: bool,
}

/// Serves a connection to its end. An error only means that the client has gone or has misbehaved.
pub(crate) async fn serve(
    shared: Arc<Shared>,
    stream: std::net::TcpStream,
    scheme: Scheme,
    permit: OwnedSemaphorePermit,
) -> io::Result<()> {
    let limits = shared.limits;
    let mut stream = TcpStream::from_std(stream)?;
    backend::tune(&stream)?;
    SockRef::from(&stream).set_tcp_user_timeout(Some(limits.stall))?;

    let passed_on_for = timeout(limits.first_request, pass_on::accept(&shared, &mut stream)).await??;
    let peer = passed_on_for.unwrap_or(stream.peer_addr()?.ip().to_canonical());
    let slot = Slot::take(&shared, peer, permit).ok_or(io::ErrorKind::QuotaExceeded)?;

    if passed_on_for.is_none() && shared.routing.read().pass_on_to.is_some() {
        return Box::pin(pass_on::run(&shared, stream)).await;
    }
    if scheme == Scheme::Http {
        Box::pin(serve_http1(Connection::new(slot, scheme, peer, None), stream)).await;
        return Ok(());
    }

    let mut stream = Box::pin(timeout(limits.first_request, shared.acceptor.accept(stream))).await??;
    let session = stream.get_ref().1;
    let connection = Connection::new(slot, scheme, peer, session.server_name().map(str::to_owned));
    match session.alpn_protocol() {
        Some(tls::ALPN_ACME) => timeout(limits.first_request, stream.shutdown()).await??,
        Some(tls::ALPN_HTTP2) => Box::pin(serve_http2(connection, stream)).await,
        _ => Box::pin(serve_http1(connection, stream)).await,
    }
    Ok(())
}

async fn serve_http1(connection: Arc<Connection>, stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) {
    let stream = TokioIo::new(Inspected::new(stream, Arc::clone(&connection)));
    let service = service_fn(|request| respond(OpenRequest::new(&connection), request));

    let mut builder = http1::Builder::new();
    builder.max_buf_size(HEAD_BYTES_MAX).header_read_timeout(None);
    let served = builder.serve_connection(stream, service).with_upgrades();
    // A busy client is told to reconnect by `Connection: close`, which cannot lose a request.
    connection.supervise(served, connection.shared.limits.retire_idle, |served| served.graceful_shutdown()).await;
}

async fn serve_http2(connection: Arc<Connection>, stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) {
    let service = service_fn(|request| respond(OpenRequest::new(&connection), request));

    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder.max_concurrent_streams(STREAMS_MAX).max_header_list_size(HEAD_BYTES_MAX as u32);
    builder.initial_stream_window_size(STREAM_WINDOW_BYTES).initial_connection_window_size(2 * STREAM_WINDOW_BYTES);
    builder.max_send_buf_size(HEAD_BYTES_MAX);
    let served = builder.serve_connection(TokioIo::new(stream), service);
    connection.supervise(served, Duration::ZERO, |served| served.graceful_shutdown()).await;
}

async fn respond(
    open: OpenRequest,
    request: hyper::Request<hyper::body::Incoming>,
) -> Result<hyper::Response<crate::body::ResponseBody>, Infallible> {
    Ok(request::handle(open, request).await)
}

impl Connection {
    fn new(slot: Slot, scheme: Scheme, peer: IpAddr, server_name: Option<String>) -> Arc<Self> {
        Arc::new(Self {
            shared: Arc::clone(&slot.shared),
            scheme,
            peer,
            peer_value: headers::address_value(peer),
            server_name,
            has_content_length: AtomicBool::new(false),
            has_body: AtomicBool::new(false),
            open_requests: AtomicU64::new(0),
            waiting_responses: AtomicU64::new(0),
            progress: AtomicU64::new(0),
            slot,
        })
    }

    /// Drives a connection until it ends or times out. Checking it now and then is cheaper than a timer per request.
    ///
    /// The connection is shut down gracefully `retire_delay` after the proxy has retired.
    async fn supervise<F: Future>(&self, served: F, retire_delay: Duration, shut_down: impl Fn(Pin<&mut F>)) {
        let limits = &self.shared.limits;
        let period = limits.first_request.min(limits.stall).min(limits.idle) / CHECKS_PER_TIMEOUT;
        let mut served = pin!(served);
        let mut check = pin!(sleep(period));
        let mut retired = pin!(async {
            self.shared.retired.cancelled().await;
            sleep(retire_delay).await;
        });

        let mut progress = 0;
        let mut quiet = Duration::ZERO;
        let mut is_closing = false;
        loop {
            tokio::select! {
                biased;
                _ = &mut served => return,
                () = &mut check => check.as_mut().reset(Instant::now() + period),
                () = &mut retired, if !is_closing => {
                    shut_down(served.as_mut());
                    is_closing = true;
                    continue;
                }
            }

            let previous = std::mem::replace(&mut progress, self.progress.load(Relaxed));
            quiet = if previous == progress { quiet + period } else { Duration::ZERO };
            let is_idle = self.open_requests.load(Relaxed) == 0;
            let is_stalled = self.waiting_responses.load(Relaxed) > 0 || is_idle && is_closing;
            if progress == 0 && quiet >= limits.first_request || is_stalled && quiet >= limits.stall {
                return;
            }

            if !is_closing && is_idle && quiet >= limits.idle {
                shut_down(served.as_mut());
                is_closing = true;
            }
        }
    }
}

impl OpenRequest {
    fn new(connection: &Arc<Connection>) -> Self {
        connection.open_requests.fetch_add(1, Relaxed);
        connection.slot.requests.fetch_add(1, Relaxed);
        connection.progress.fetch_add(1, Relaxed);
        Self { connection: Arc::clone(connection), waits_for_client: false }
    }

    pub(crate) fn connection(&self) -> &Arc<Connection> {
        &self.connection
    }

    pub(crate) fn set_waits_for_client(&mut self, waits: bool) {
        if waits {
            self.connection.progress.fetch_add(1, Relaxed);
        }
        match (std::mem::replace(&mut self.waits_for_client, waits), waits) {
            (false, true) => drop(self.connection.waiting_responses.fetch_add(1, Relaxed)),
            (true, false) => drop(self.connection.waiting_responses.fetch_sub(1, Relaxed)),
            _ => {}
        }
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.set_waits_for_client(false);
        self.connection.progress.fetch_add(1, Relaxed);
        self.connection.open_requests.fetch_sub(1, Relaxed);
        self.connection.slot.requests.fetch_sub(1, Relaxed);
    }
}
