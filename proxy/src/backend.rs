//! The connections to one task.
//!
//! Only routes and open requests keep a [`Backend`] alive. When a task leaves the table, its connections therefore
//! close as soon as its last request ends. The task's node waits for that before it stops the task.

mod multiplexed_stream;

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use self::multiplexed_stream::MultiplexedStream;
use crate::body::RequestBody;
use crate::limits::{HEAD_BYTES_MAX, STREAM_WINDOW_BYTES, STREAMS_MAX};
use crate::workers;

/// How long other tasks are preferred after a failure.
const AVOID: Duration = Duration::from_secs(3);
/// How long an unused connection stays open.
pub(crate) const IDLE_MAX: Duration = Duration::from_secs(30);
/// A request that cannot be sent twice avoids connections that have been idle for longer, because the task may be
/// closing them at this moment. Common servers do that after two to five seconds.
const FRESH: Duration = Duration::from_secs(1);
/// The maximum number of idle HTTP/1.1 connections of one worker to one task.
const IDLE_CONNECTIONS_MAX: usize = 256;
/// The kernel closes a connection if the task has acknowledged nothing for this long.
pub(crate) const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(15);

pub(crate) struct Backend {
    pub(crate) address: SocketAddr,
    /// One pool for each worker.
    pools: Box<[Mutex<Pool>]>,
    /// The number of open requests, except for streams and WebSockets, which are mostly idle.
    load: AtomicU64,
    failed: Mutex<Option<Instant>>,
    aborted: CancellationToken,
}

#[derive(Default)]
struct Pool {
    /// The idle connections of each [`Patience`] with the time of their last use, oldest first.
    http1: [Vec<(http1::SendRequest<RequestBody>, Instant)>; 2],
    http2: Vec<(Multiplexed, Instant)>,
}

/// How long an HTTP/1.1 connection waits for a task that accepts no data.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Patience {
    /// The connection fails after [`UNACKNOWLEDGED_MAX`], because the task is unreachable.
    Limited,
    /// The kernel applies that limit to a full receive buffer too, so it would break off an upload that a working task
    /// reads slowly.
    Unlimited,
}

pub(crate) type Sent = Result<Response<Incoming>, TrySendError<Request<RequestBody>>>;
type Http2Connection = http2::Connection<TokioIo<MultiplexedStream>, RequestBody, AbortableExecutor>;

#[derive(Clone)]
struct Multiplexed {
    sender: http2::SendRequest<RequestBody>,
    /// Knows how many streams the task allows at the moment.
    driver: Weak<Mutex<Http2Connection>>,
    /// The pool and each open stream hold one reference.
    users: Arc<()>,
}

enum Sender {
    Http1(http1::SendRequest<RequestBody>),
    Http2(Multiplexed),
}

/// The use of a task by one request. Dropping it returns the connection to the pool.
pub(crate) struct Lease {
    pub(crate) backend: Arc<Backend>,
    sender: Option<Sender>,
    /// Whether the connection was taken from the pool.
    pub(crate) is_reused: bool,
    /// Whether the connection may serve other requests.
    keeps_alive: bool,
    patience: Patience,
    is_load: bool,
}

impl Backend {
    pub(crate) fn new(address: SocketAddr, workers: usize) -> Self {
        Self {
            address,
            pools: (0..workers).map(|_| Mutex::default()).collect(),
            load: AtomicU64::new(0),
            failed: Mutex::new(None),
            aborted: CancellationToken::new(),
        }
    }

    pub(crate) fn load(&self) -> u64 {
        self.load.load(Relaxed)
    }

    /// Returns the time of the last failure, if other tasks should still be preferred.
    pub(crate) fn recent_failure(&self, now: Instant) -> Option<Instant> {
        self.failed.lock().filter(|failed| now.saturating_duration_since(*failed) < AVOID)
    }

    pub(crate) fn record_failure(&self) {
        *self.failed.lock() = Some(Instant::now());
    }

    /// Closes all connections, including those with open requests.
    pub(crate) fn abort(&self) {
        self.aborted.cancel();
    }

    pub(crate) fn is_aborted(&self) -> bool {
        self.aborted.is_cancelled()
    }

    /// Runs `work` until it completes or the task's connections are aborted.
    pub(crate) fn until_aborted<F: Future>(&self, work: F) -> impl Future<Output = Option<F::Output>> + use<F> {
        self.aborted.clone().run_until_cancelled_owned(work)
    }

    pub(crate) fn close_idle(&self, now: Instant) {
        let is_recent = |used: &Instant| now.saturating_duration_since(*used) < IDLE_MAX;
        for pool in &self.pools {
            let mut pool = pool.lock();
            for idle in &mut pool.http1 {
                idle.retain(|(sender, used)| is_recent(used) && !sender.is_closed());
            }
            pool.http2.retain(|(connection, used)| is_recent(used) || connection.streams() > 0);
        }
    }

    fn pool(&self) -> parking_lot::MutexGuard<'_, Pool> {
        self.pools[workers::index()].lock()
    }

    fn put_back(&self, sender: http1::SendRequest<RequestBody>, patience: Patience) {
        let idle = &mut self.pool().http1[patience as usize];
        if idle.len() < IDLE_CONNECTIONS_MAX {
            idle.push((sender, Instant::now()));
        }
    }

    async fn connect(&self, h2c: bool, patience: Patience) -> io::Result<Sender> {
        let stream = TcpStream::connect(self.address).await?;
        tune(&stream)?;
        if h2c || patience == Patience::Limited {
            limit_silence(&stream)?;
        }

        if !h2c {
            let mut builder = http1::Builder::new();
            builder.max_buf_size(HEAD_BYTES_MAX);
            // The client gets these headers in their standard form (RFC 9112, sections 5.1 and 5.2).
            builder.allow_spaces_after_header_name_in_responses(true);
            builder.allow_obsolete_multiline_headers_in_responses(true);
            let (sender, connection) = builder.handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
            // A second task waits for the abort, because polling the token would take two locks at every wake-up.
            let driver = AbortOnDropHandle::new(tokio::spawn(connection.with_upgrades()));
            tokio::spawn(self.until_aborted(driver));
            return Ok(Sender::Http1(sender));
        }

        // Clients share this connection, so one slow client must not be able to use up its window.
        let mut builder = http2::Builder::new(AbortableExecutor(self.aborted.clone()));
        builder.initial_stream_window_size(STREAM_WINDOW_BYTES).max_header_list_size(HEAD_BYTES_MAX as u32);
        builder.initial_connection_window_size(STREAM_WINDOW_BYTES * STREAMS_MAX);
        // Until the task has announced its limit, it might refuse a second stream.
        builder.initial_max_send_streams(1);
        let stream = TokioIo::new(MultiplexedStream::new(stream));
        let (sender, connection) = builder.handshake(stream).await.map_err(io::Error::other)?;

        let connection = Arc::new(Mutex::new(connection));
        let driver = Arc::downgrade(&connection);
        tokio::spawn(poll_fn(move |cx| Pin::new(&mut *connection.lock()).poll(cx)));
        Ok(Sender::Http2(Multiplexed { sender, driver, users: Arc::default() }))
    }
}

/// hyper drives an HTTP/2 connection in a task that it spawns itself, which must also end on an abort.
#[derive(Clone)]
struct AbortableExecutor(CancellationToken);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for AbortableExecutor {
    fn execute(&self, work: F) {
        TokioExecutor::new().execute(self.0.clone().run_until_cancelled_owned(work));
    }
}

impl Multiplexed {
    fn has_room(&self) -> bool {
        let allowed = self.driver.upgrade().map_or(0, |driver| driver.lock().current_max_send_streams());
        self.streams() < allowed.min(STREAMS_MAX as usize)
    }

    fn streams(&self) -> usize {
        Arc::strong_count(&self.users) - 1
    }
}

impl Pool {
    fn take_http1(&mut self, patience: Patience, is_repeatable: bool, now: Instant) -> Option<Sender> {
        let is_usable = |(_, used): &mut (_, Instant)| is_repeatable || now.saturating_duration_since(*used) < FRESH;
        std::iter::from_fn(|| self.http1[patience as usize].pop_if(is_usable))
            .find(|(sender, _)| sender.is_ready())
            .map(|(sender, _)| Sender::Http1(sender))
    }

    fn share_http2(&mut self, now: Instant) -> Option<Sender> {
        self.http2.retain(|(connection, _)| !connection.sender.is_closed());
        let (connection, used) = self.http2.iter_mut().find(|(one, _)| one.has_room())?;
        *used = now;
        Some(Sender::Http2(connection.clone()))
    }
}

impl Lease {
    pub(crate) fn new(backend: &Arc<Backend>, keeps_alive: bool, patience: Patience) -> Self {
        backend.load.fetch_add(1, Relaxed);
        Self { backend: Arc::clone(backend), sender: None, is_reused: false, keeps_alive, patience, is_load: true }
    }

    /// Removes the request from the load of its task.
    pub(crate) fn end_load(&mut self) {
        if std::mem::take(&mut self.is_load) {
            self.backend.load.fetch_sub(1, Relaxed);
        }
    }

    /// Takes an open connection from the pool. Returns `false` if there is none.
    pub(crate) fn reuse(&mut self, h2c: bool, is_repeatable: bool, now: Instant) -> bool {
        if !self.keeps_alive {
            return false;
        }

        let mut pool = self.backend.pool();
        self.sender = if h2c { pool.share_http2(now) } else { pool.take_http1(self.patience, is_repeatable, now) };
        self.is_reused = self.sender.is_some();
        self.is_reused
    }

    /// Opens a new connection.
    pub(crate) async fn connect(&mut self, h2c: bool, limit: Duration) -> io::Result<()> {
        let connecting = self.backend.until_aborted(self.backend.connect(h2c, self.patience));
        let connected = tokio::time::timeout(limit, connecting).await?;
        let sender = connected.ok_or_else(|| io::Error::other("its node is down"))??;
        if self.keeps_alive
            && let Sender::Http2(connection) = &sender
        {
            self.backend.pool().http2.push((connection.clone(), Instant::now()));
        }
        self.sender = Some(sender);
        Ok(())
    }

    /// Sends a request. The future owns the lease, so that it can outlive the client.
    pub(crate) async fn send(mut self, request: Request<RequestBody>) -> (Self, Sent) {
        let sent = match self.sender.as_mut().expect("the lease has a connection") {
            Sender::Http1(sender) => sender.try_send_request(request).await,
            Sender::Http2(connection) => connection.sender.try_send_request(request).await,
        };
        (self, sent)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.end_load();
        if !self.keeps_alive {
            return;
        }

        let Some(Sender::Http1(mut sender)) = self.sender.take() else { return };
        if sender.is_ready() {
            self.backend.put_back(sender, self.patience);
        } else if !sender.is_closed() {
            // The connection has not noticed the end of the response yet, or is still sending the request.
            let backend = Arc::downgrade(&self.backend);
            let patience = self.patience;
            tokio::spawn(async move {
                if sender.ready().await.is_ok()
                    && let Some(backend) = backend.upgrade()
                {
                    backend.put_back(sender, patience);
                }
            });
        }
    }
}

/// Lets the kernel close the connection if the task has acknowledged nothing for [`UNACKNOWLEDGED_MAX`].
fn limit_silence(stream: &TcpStream) -> io::Result<()> {
    // The limit also applies to keep-alive probes. They must be frequent, or a single loss would reach it. Their
    // number counts only while the limit is suspended.
    let probes = TcpKeepalive::new().with_time(UNACKNOWLEDGED_MAX / 3).with_interval(Duration::from_secs(1));
    SockRef::from(stream).set_tcp_keepalive(&probes.with_retries(10))?;
    SockRef::from(stream).set_tcp_user_timeout(Some(UNACKNOWLEDGED_MAX))
}

/// Disables Nagle's algorithm, and lets the kernel close the connection if the peer has been gone for a minute.
pub(crate) fn tune(stream: &TcpStream) -> io::Result<()> {
    let keepalive = TcpKeepalive::new().with_time(Duration::from_secs(30)).with_interval(Duration::from_secs(10));
    stream.set_nodelay(true)?;
    SockRef::from(stream).set_tcp_keepalive(&keepalive.with_retries(3))
}
