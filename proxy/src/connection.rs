//! Serves one client connection, and closes it if the client is idle or does not accept its responses.

use std::io;
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use hyper::Request;
use hyper::header::HeaderValue;
use socket2::SockRef;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::attempt::{Attempt, Delivery};
use crate::clients::Slot;
use crate::interim::Responder;
use crate::log::Record;
use crate::policy::Policy;
use crate::server::{Scheme, Shared};
use crate::{backend, headers, http1, http2, pass_on, proxy_protocol, tls};

/// The number of times that a connection is checked during its shortest timeout.
const CHECKS_PER_TIMEOUT: u32 = 4;

/// The state of a client connection. A WebSocket keeps it alive after hyper has handed the stream over.
pub(crate) struct Connection {
    pub(crate) shared: Arc<Shared>,
    pub(crate) scheme: Scheme,
    /// The address of the client, or of a proxy in front of the cluster.
    pub(crate) peer: Peer,
    /// The client that the peer has named with the PROXY protocol.
    announced: Option<Peer>,
    /// The node to which the client has connected, if that node has passed the connection on.
    pub(crate) passing_node: Option<IpAddr>,
    /// The name that the client sent in the TLS handshake.
    pub(crate) server_name: Option<String>,
    /// Whether the end of an HTTP/1.1 request was ambiguous.
    pub(crate) is_ambiguous: AtomicBool,
    /// Whether the last request had a body, of which the client may still be sending the rest.
    pub(crate) has_body: AtomicBool,
    open_requests: AtomicU64,
    /// The number of HTTP/1.1 responses that wait for the client to accept more data.
    waiting_responses: AtomicU64,
    /// Increases whenever a request starts or a response makes progress.
    progress: AtomicU64,
    pub(crate) slot: Slot,
}

pub(crate) struct Peer {
    pub(crate) address: IpAddr,
    pub(crate) value: HeaderValue,
}

/// Counts a request as open until its response has been sent, and then logs it.
pub(crate) struct OpenRequest {
    pub(crate) connection: Arc<Connection>,
    pub(crate) record: Box<Record>,
    /// The attempt whose response has not arrived yet.
    pub(crate) attempt: Option<Attempt>,
    /// The response whose body has not ended yet.
    pub(crate) delivery: Option<Delivery>,
    /// Only an HTTP/2 request has a responder.
    pub(crate) responder: Option<Responder>,
    waits_for_client: bool,
}

/// Serves a connection to its end.
pub(crate) async fn serve(
    shared: Arc<Shared>,
    stream: std::net::TcpStream,
    scheme: Scheme,
    permit: OwnedSemaphorePermit,
) {
    let Ok(mut peer) = stream.peer_addr().map(|address| address.ip().to_canonical()) else { return };

    // Other errors only mean that the client has gone, as a TCP health check does.
    if let Err(error) = try_serve(&shared, stream, &mut peer, scheme, permit).await
        && matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::QuotaExceeded)
    {
        shared.log.bad_connection(peer, "the connection was rejected", &error);
    }
}

/// Changes `peer` to the client's address if another node has passed the connection on.
async fn try_serve(
    shared: &Arc<Shared>,
    stream: std::net::TcpStream,
    peer: &mut IpAddr,
    scheme: Scheme,
    permit: OwnedSemaphorePermit,
) -> io::Result<()> {
    let limits = shared.limits;
    let mut stream = TcpStream::from_std(stream)?;
    backend::tune(&stream)?;
    SockRef::from(&stream).set_tcp_user_timeout(Some(limits.stall))?;

    let passed_on_for = timeout(limits.first_request, pass_on::accept(shared, &mut stream)).await??;
    let passing_node = passed_on_for.map(|client| std::mem::replace(peer, client));
    if passing_node.is_none() && shared.routing.read().pass_on_to.is_some() {
        // The header of a load balancer stays in the stream, and the other node reads it.
        let _slot = Slot::take(shared, *peer, permit)?;
        return Box::pin(pass_on::run(shared, stream)).await;
    }

    let mut announced = None;
    if shared.routing.read().load_balancers.contains(*peer) {
        announced = timeout(limits.first_request, proxy_protocol::read(&mut stream)).await??;
    }
    let slot = Slot::take(shared, announced.unwrap_or(*peer), permit)?;
    let mut connection =
        Connection { announced: announced.map(Peer::new), passing_node, ..Connection::new(slot, scheme, *peer) };
    if scheme == Scheme::Http {
        Box::pin(http1::serve(Arc::new(connection), stream)).await;
        return Ok(());
    }

    let mut stream = Box::pin(timeout(limits.first_request, shared.acceptor.accept(stream))).await??;
    let session = stream.get_ref().1;
    connection.server_name = session.server_name().map(str::to_owned);
    match session.alpn_protocol() {
        Some(tls::ALPN_ACME) => timeout(limits.first_request, stream.shutdown()).await??,
        Some(tls::ALPN_HTTP2) => Box::pin(http2::serve(Arc::new(connection), stream)).await,
        _ => Box::pin(http1::serve(Arc::new(connection), stream)).await,
    }
    Ok(())
}

impl Peer {
    fn new(address: IpAddr) -> Self {
        Self { address, value: headers::address_value(address) }
    }
}

impl Connection {
    fn new(slot: Slot, scheme: Scheme, peer: IpAddr) -> Self {
        Self {
            shared: Arc::clone(&slot.shared),
            scheme,
            peer: Peer::new(peer),
            announced: None,
            passing_node: None,
            server_name: None,
            is_ambiguous: AtomicBool::new(false),
            has_body: AtomicBool::new(false),
            open_requests: AtomicU64::new(0),
            waiting_responses: AtomicU64::new(0),
            progress: AtomicU64::new(0),
            slot,
        }
    }

    /// Returns the peer as a service sees it. A service believes only the load balancers that it lists itself.
    pub(crate) fn peer_for(&self, policy: &Policy) -> &Peer {
        match &self.announced {
            Some(announced) if policy.load_balancers.contains(self.peer.address) => announced,
            _ => &self.peer,
        }
    }

    /// Returns the client that a load balancer has named, if the service does not list that load balancer.
    pub(crate) fn ignored_client(&self, policy: &Policy) -> Option<IpAddr> {
        let announced = self.announced.as_ref()?;
        if policy.load_balancers.contains(self.peer.address) { None } else { Some(announced.address) }
    }

    /// Drives a connection until it ends. Returns `None` if it times out.
    ///
    /// The connection is shut down gracefully `retire_delay` after the proxy has retired.
    pub(crate) async fn supervise<F: Future>(
        self: &Arc<Self>,
        served: F,
        retire_delay: Duration,
        shut_down: impl Fn(Pin<&mut F>),
    ) -> Option<F::Output> {
        // The timers have their own task, so they are not polled whenever data arrives.
        let (closing, must_close) = oneshot::channel();
        let timed_out = AbortOnDropHandle::new(tokio::spawn(Arc::clone(self).watch(retire_delay, closing)));
        let mut served = pin!(served);

        tokio::select! {
            biased;
            ended = &mut served => return Some(ended),
            closing = must_close => closing.ok()?,
        }
        shut_down(served.as_mut());
        tokio::select! {
            ended = served => Some(ended),
            _ = timed_out => None,
        }
    }

    /// Signals when the connection should close, and returns when it has timed out. Checking it now and then
    /// is cheaper than a timer per request.
    async fn watch(self: Arc<Self>, retire_delay: Duration, closing: oneshot::Sender<()>) {
        let limits = &self.shared.limits;
        let period = limits.first_request.min(limits.stall).min(limits.idle) / CHECKS_PER_TIMEOUT;
        let mut check = pin!(sleep(period));
        let mut retired = pin!(async {
            self.shared.retired.cancelled().await;
            sleep(retire_delay).await;
        });

        let mut progress = 0;
        let mut quiet = Duration::ZERO;
        let mut closing = Some(closing);
        loop {
            let is_closing = closing.is_none();
            tokio::select! {
                () = &mut check => check.as_mut().reset(Instant::now() + period),
                () = &mut retired, if !is_closing => {
                    signal(&mut closing);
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

            if is_idle && quiet >= limits.idle {
                signal(&mut closing);
            }
        }
    }
}

fn signal(sender: &mut Option<oneshot::Sender<()>>) {
    if let Some(sender) = sender.take() {
        // The connection may have just ended.
        let _ = sender.send(());
    }
}

impl OpenRequest {
    pub(crate) fn new<B>(connection: &Arc<Connection>, request: &Request<B>, responder: Option<Responder>) -> Self {
        connection.open_requests.fetch_add(1, Relaxed);
        connection.slot.requests.fetch_add(1, Relaxed);
        connection.progress.fetch_add(1, Relaxed);

        let record = Box::new(Record::new(connection.announced.as_ref().unwrap_or(&connection.peer).address, request));
        Self {
            connection: Arc::clone(connection),
            record,
            attempt: None,
            delivery: None,
            responder,
            waits_for_client: false,
        }
    }

    pub(crate) fn set_waits_for_client(&mut self, waits: bool) {
        // Each HTTP/2 stream has its own timeout, which spares the other streams.
        if self.responder.is_some() {
            return;
        }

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
        if !self.record.is_health_check {
            self.connection.shared.log.request(&self.record);
        }

        self.set_waits_for_client(false);
        self.connection.progress.fetch_add(1, Relaxed);
        self.connection.open_requests.fetch_sub(1, Relaxed);
        self.connection.slot.requests.fetch_sub(1, Relaxed);
    }
}
