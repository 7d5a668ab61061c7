//! Connections to the API: bounded, so that clients that forget to close cannot exhaust the node, and so that streams
//! leave room for short requests.
//!
//! Input: the API's socket and its router. Output: answers. Who finds no place is told so.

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

use super::error::ApiError;
use crate::api::ApiSocket;

/// How long a client waits for a place before it is told that there is none.
const PATIENCE: Duration = Duration::from_secs(1);
/// How long a session waits for its client to read the head of the answer.
const HEAD_READ_MAX: Duration = Duration::from_secs(5);
/// How long answers that are under way may take after the node was told to stop.
const DRAIN_MAX: Duration = Duration::from_secs(2);

/// What clients may take.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// Connections that may be open at once. Docker's client opens one or two per command.
    pub(crate) connections: usize,
    /// How many of them may be streams, which last as long as their clients like: the others are left for the rest.
    pub(crate) streams: usize,
    /// How long a connection may take to send the head of its next request.
    pub(crate) head: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self { connections: 1_024, streams: 768, head: Duration::from_secs(30) }
    }
}

/// A place for one connection or stream, kept until it is dropped.
type Place = Option<OwnedSemaphorePermit>;

/// Answers requests until `stopped` is ready; answers that are under way then have a moment to end.
pub(crate) async fn serve(socket: ApiSocket, router: Router, limits: Limits, stopped: impl Future<Output = ()>) {
    let connections = Arc::new(Semaphore::new(limits.connections));
    let streams = Arc::new(Semaphore::new(limits.streams));
    let (open, stopping) = (TaskTracker::new(), CancellationToken::new());
    let accepting = async {
        loop {
            let stream = match socket.accept().await {
                Ok(stream) => stream,
                Err(error) => {
                    tracing::warn!(%error, "cannot take connections to the API yet");
                    sleep(PATIENCE).await;
                    continue;
                }
            };
            let place = timeout(PATIENCE, Arc::clone(&connections).acquire_owned()).await;
            let Ok(Ok(place)) = place else {
                let _ = timeout(PATIENCE, refuse(stream, limits)).await;
                continue;
            };
            let connection = Connection { stream, _place: place, long: Arc::default() };
            open.spawn(answer(connection, router.clone(), Arc::clone(&streams), limits, stopping.clone()));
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

/// Answers the requests of one connection.
async fn answer(
    connection: Connection,
    router: Router,
    streams: Arc<Semaphore>,
    limits: Limits,
    stopping: CancellationToken,
) {
    let long = Arc::clone(&connection.long);
    let service = service_fn(move |request: Request<Incoming>| {
        let place = is_stream(request.uri()).then(|| Arc::clone(&streams).try_acquire_owned()).transpose();
        let (router, long) = (router.clone(), Arc::clone(&long));
        async move {
            let Ok(place) = place else {
                return Ok(too_many(limits.streams, "streams (`logs -f`, `events`, `exec`, …)"));
            };
            *long.lock() = place;
            router.oneshot(request.map(Body::new)).await
        }
    });
    let mut serving = http1::Builder::new();
    let serving = serving.timer(TokioTimer::new()).header_read_timeout(limits.head);
    let mut serving = pin!(serving.serve_connection(TokioIo::new(connection), service).with_upgrades());
    // A client that breaks off is no concern of the node.
    tokio::select! {
        _ = serving.as_mut() => return,
        () = stopping.cancelled() => serving.as_mut().graceful_shutdown(),
    }
    let _ = serving.await;
}

/// Returns both directions of a connection that a client takes over, once the client has read the head of the answer.
/// Libraries read that through a buffer and what follows past it: they would lose what came with the head.
pub(crate) async fn take_over(upgraded: Upgraded) -> (impl AsyncRead + Unpin, impl AsyncWrite + Unpin) {
    let parts = upgraded.downcast::<TokioIo<Connection>>().expect("all connections are made by `serve`");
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

/// Tells a client that there is no place for it.
async fn refuse(stream: UnixStream, limits: Limits) {
    let service = service_fn(async |_| Ok::<_, Infallible>(too_many(limits.connections, "connections")));
    let _ = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service).await;
}

fn too_many(max: usize, what: &str) -> Response {
    let text = format!("this node's API has {max} {what} open, and takes no more: end some, or ask another node");
    ApiError::Busy(text).into_response()
}

/// Returns `true` if the answer to a request may last as long as the client likes.
fn is_stream(uri: &Uri) -> bool {
    let follows = |pair: &str| pair.strip_prefix("follow=").is_some_and(|value| !matches!(value, "" | "0" | "false"));
    match uri.path().rsplit('/').next() {
        Some("events" | "stats" | "attach" | "start" | "wait") => true,
        Some("logs") => uri.query().is_some_and(|query| query.split('&').any(follows)),
        _ => false,
    }
}

/// A connection that counts until it is dropped, whichever protocol it speaks by then.
#[derive(Debug)]
struct Connection {
    stream: UnixStream,
    _place: OwnedSemaphorePermit,
    /// The place among the streams, if its last request was for one.
    long: Arc<Mutex<Place>>,
}

nix::ioctl_read_bad!(
    /// SIOCOUTQ: how much of what was written to a socket its peer has not read.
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

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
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
