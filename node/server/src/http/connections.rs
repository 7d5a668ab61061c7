//! Accepts API connections and enforces the connection limits.
//!
//! The total limit protects the node from clients that never close their connections. A lower limit for streams keeps
//! connections available for short requests. Clients beyond either limit get status 503.

use std::convert::Infallible;
use std::io;
use std::os::fd::AsRawFd;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::{Request, Uri};
use axum::response::{IntoResponse, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::upgrade::Upgraded;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::net::UnixStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::ServiceExt;

use super::credential::{Clients, Session};
use super::error::ApiError;
use super::peer::Peer;
use super::socket::ApiSocket;

/// Time that a new connection waits for a permit before it gets status 503.
const PERMIT_WAIT: Duration = Duration::from_secs(1);
/// Time that an upgraded connection waits for the client to read the response headers.
const HEAD_READ_MAX: Duration = Duration::from_secs(5);
/// Grace period for responses in progress when the node stops.
const DRAIN_MAX: Duration = Duration::from_secs(2);

/// Limits on API clients.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// Maximum number of open connections. The Docker CLI opens one or two for each command.
    pub(crate) connections: usize,
    /// Maximum number of connections that are streams, which stay open for as long as the client wants.
    pub(crate) streams: usize,
    /// Timeout for receiving the headers of a connection's next request.
    pub(crate) head: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self { connections: 1_024, streams: 768, head: Duration::from_secs(30) }
    }
}

/// The permit of a stream. Dropping it releases the permit.
type StreamPermit = Option<OwnedSemaphorePermit>;

/// Serves requests until `stopped` completes, then briefly waits for responses in progress.
pub(crate) async fn serve(socket: ApiSocket, router: Router, limits: Limits, stopped: impl Future<Output = ()>) {
    serve_clients(socket, Clients::Administrators, router, limits, stopped).await;
}

/// Like [`serve`], for any kind of client.
pub(crate) async fn serve_clients(
    socket: ApiSocket,
    clients: Clients,
    router: Router,
    limits: Limits,
    stopped: impl Future<Output = ()>,
) {
    let connections = Arc::new(Semaphore::new(limits.connections));
    let streams = Arc::new(Semaphore::new(limits.streams));
    let open = TaskTracker::new();
    let stopping = CancellationToken::new();

    let accepting = async {
        loop {
            let stream = match socket.accept().await {
                Ok(stream) => stream,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept an API connection; retrying");
                    sleep(PERMIT_WAIT).await;
                    continue;
                }
            };
            let permit = timeout(PERMIT_WAIT, Arc::clone(&connections).acquire_owned()).await;
            let Ok(Ok(permit)) = permit else {
                let _ = timeout(PERMIT_WAIT, refuse(stream, limits)).await;
                continue;
            };
            let connection = Connection {
                stream,
                session: Session::default(),
                _permit: permit,
                stream_permit: Arc::default(),
                is_past_first_line: false,
            };
            let streams = Arc::clone(&streams);
            open.spawn(serve_connection(
                connection,
                clients.clone(),
                router.clone(),
                streams,
                limits,
                stopping.clone(),
            ));
        }
    };

    tokio::select! {
        biased;
        () = stopped => {}
        () = accepting => {}
    }

    drop(socket);
    stopping.cancel();
    open.close();
    let _ = timeout(DRAIN_MAX, open.wait()).await;
}

/// Serves the requests on one connection.
async fn serve_connection(
    mut connection: Connection,
    clients: Clients,
    router: Router,
    streams: Arc<Semaphore>,
    limits: Limits,
    stopping: CancellationToken,
) {
    let Some(session) = clients.identify(&mut connection.stream).await else { return };
    connection.session = session;

    let credential = connection.session.credential.clone();
    let stream_permit = Arc::clone(&connection.stream_permit);
    let peer = Peer::of(&connection.stream);
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(peer);
        if let Some(credential) = &credential {
            request.extensions_mut().insert(credential.clone());
        }
        let permit = is_stream(request.uri()).then(|| Arc::clone(&streams).try_acquire_owned()).transpose();
        let router = router.clone();
        let stream_permit = Arc::clone(&stream_permit);
        async move {
            let Ok(permit) = permit else {
                return Ok(too_many(limits.streams, "streams (`logs -f`, `events`, `exec`, …)"));
            };
            *stream_permit.lock() = permit;
            router.oneshot(request.map(Body::new)).await
        }
    });

    let mut serving = http1::Builder::new();
    let serving = serving.timer(TokioTimer::new()).header_read_timeout(limits.head);
    let mut serving = pin!(serving.serve_connection(TokioIo::new(connection), service).with_upgrades());

    // Errors are ignored, because they only mean that the client disconnected.
    tokio::select! {
        _ = serving.as_mut() => return,
        () = stopping.cancelled() => serving.as_mut().graceful_shutdown(),
    }
    let _ = serving.await;
}

/// Splits an upgraded connection into its two halves, after the client has read the response headers.
///
/// Some client libraries read the headers through a buffer and then read the socket directly. They would lose any
/// data that arrived together with the headers.
pub(crate) async fn split_upgraded(upgraded: Upgraded) -> (impl AsyncRead + Unpin, impl AsyncWrite + Unpin) {
    let parts = upgraded.downcast::<TokioIo<Connection>>().expect("`serve` creates all connections");
    let connection = parts.io.into_inner();
    let read = async {
        while connection.has_unread() {
            sleep(Duration::from_millis(1)).await;
        }
    };

    let _ = timeout(HEAD_READ_MAX, read).await;
    let (reading, writing) = tokio::io::split(connection);
    (io::Cursor::new(parts.read_buf).chain(reading), writing)
}

/// Responds with status 503 and closes the connection.
async fn refuse(stream: UnixStream, limits: Limits) {
    let service = service_fn(async |_| Ok::<_, Infallible>(too_many(limits.connections, "connections")));
    let _ = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service).await;
}

fn too_many(max: usize, what: &str) -> Response {
    let text = format!("this node's API has {max} {what} open, which is the limit: close some, or use another node");
    ApiError::Busy(text).into_response()
}

/// Returns `true` if the response to a request can stay open indefinitely.
fn is_stream(uri: &Uri) -> bool {
    let follows = |pair: &str| pair.strip_prefix("follow=").is_some_and(|value| !matches!(value, "" | "0" | "false"));
    match uri.path().rsplit('/').next() {
        Some("events" | "stats" | "attach" | "port-forward" | "ws" | "start" | "wait") => true,
        Some("logs") => uri.query().is_some_and(|query| query.split('&').any(follows)),
        _ => false,
    }
}

/// A connection that holds its permits until it is dropped, even after a protocol upgrade.
#[derive(Debug)]
struct Connection {
    stream: UnixStream,
    session: Session,
    _permit: OwnedSemaphorePermit,
    /// The stream permit, if the latest request was a stream.
    stream_permit: Arc<Mutex<StreamPermit>>,
    is_past_first_line: bool,
}

nix::ioctl_read_bad!(
    /// SIOCOUTQ returns the number of bytes written to a socket that the peer has not read yet.
    unread,
    nix::libc::TIOCOUTQ,
    nix::libc::c_int
);

impl Connection {
    fn has_unread(&self) -> bool {
        let mut bytes = 0;
        #[expect(unsafe_code, reason = "SIOCOUTQ has no safe wrapper")]
        // SAFETY: the descriptor is open, and SIOCOUTQ writes one integer.
        let asked = unsafe { unread(self.stream.as_raw_fd(), &mut bytes) };
        asked.is_ok() && bytes > 0
    }
}

const ENCODED_QUOTE: &[u8] = b"%22";

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.is_past_first_line || buffer.remaining() < ENCODED_QUOTE.len() {
            return Pin::new(&mut self.stream).poll_read(cx, buffer);
        }

        // Docker accepts unencoded quotes in a query, as `curl -g` sends them, but hyper does not. Only hyper knows
        // where later requests begin, so this applies to the first one.
        let mut bytes = vec![0; buffer.remaining() / ENCODED_QUOTE.len()];
        let mut received = ReadBuf::new(&mut bytes);
        std::task::ready!(Pin::new(&mut self.stream).poll_read(cx, &mut received))?;
        for byte in received.filled() {
            self.is_past_first_line |= *byte == b'\n';
            let is_encoded = *byte == b'"' && !self.is_past_first_line;
            buffer.put_slice(if is_encoded { ENCODED_QUOTE } else { std::slice::from_ref(byte) });
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
