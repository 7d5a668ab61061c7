//! Sends a request to a task, and tries another task when that is safe.
//!
//! A request that no task has received is retried until `wait_for_task` expires. A request that a task may have
//! received is sent again only if it is idempotent and has no body.

use std::error::Error;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper::body::{Body, Incoming};
use hyper::header::{self, HeaderValue};
use hyper::http::uri::{self, Authority, PathAndQuery};
use hyper::{Request, Response, StatusCode, Uri, Version};

use crate::attempt::{Attempt, Outcomes, Wait};
use crate::backend::{Lease, Patience, Sent};
use crate::body::{ClientError, Content, RequestBody};
use crate::connection::OpenRequest;
use crate::metrics::Counters;
use crate::request::{Rejection, bad_request};
use crate::routing::Route;
use crate::upgrade::{self, Offer};
use crate::{headers, interim, log};

/// The pause before another attempt if no task is ready, or if all tasks have just failed.
const PAUSE: Duration = Duration::from_millis(50);
/// The usual number of headers that the proxy adds to a request.
const ADDED_HEADERS: usize = 6;
/// A request body of this size fits into the receive buffer of a task that is not reading.
const SMALL_BODY_BYTES_MAX: u64 = 32 * 1024;

const NO_TASK: Rejection = Rejection(StatusCode::SERVICE_UNAVAILABLE, "the service has no running task");
const NO_CONNECTION: Rejection = Rejection(StatusCode::BAD_GATEWAY, "no task of the service accepts connections");
const NO_RESPONSE: Rejection = Rejection(StatusCode::BAD_GATEWAY, "the task did not send a valid response");

/// The task for the next attempt.
struct Choice {
    lease: Lease,
    h2c: bool,
    outcomes: Arc<Outcomes>,
}

type Sending = Pin<Box<dyn Future<Output = (Lease, Sent)> + Send>>;

/// A request that waits for its response. If the client leaves, it is dropped and passes the wait on to its attempt.
struct Exchange<'a> {
    open: &'a mut OpenRequest,
    sending: Option<Sending>,
}

impl Exchange<'_> {
    async fn run(open: &mut OpenRequest, lease: Lease, request: Request<RequestBody>) -> (Lease, Sent) {
        let mut exchange = Exchange { open, sending: None };
        let result = exchange.sending.insert(Box::pin(lease.send(request))).await;
        exchange.sending = None;
        result
    }
}

impl Drop for Exchange<'_> {
    fn drop(&mut self) {
        if let Some(sending) = self.sending.take()
            && let Some(attempt) = self.open.attempt.take()
        {
            attempt.abandon(self.open, async { sending.await.1.ok().map(|response| response.status()) });
        }
    }
}

/// A request that is being forwarded.
pub(crate) struct Forward<'a> {
    open: &'a mut OpenRequest,
    /// The route for the first attempt. It is not kept, because it would keep other tasks' connections open.
    route: Option<Arc<Route>>,
    key: Arc<(String, String)>,
    counters: Arc<Counters>,
    wait: Wait,
    patience: Patience,
    is_sticky: bool,
    /// The task that has received the request without responding.
    failed: Option<SocketAddr>,
    may_reuse: bool,
    authority: HeaderValue,
    deadline: Instant,
    upgrade: Option<Offer>,
}

impl<'a> Forward<'a> {
    /// Rewrites a request for the tasks of a route. [`Self::send`] leaves its last attempt in the open request.
    pub(crate) fn new(
        open: &'a mut OpenRequest,
        route: Arc<Route>,
        authority: HeaderValue,
        request: &mut Request<RequestBody>,
    ) -> Result<Self, Rejection> {
        let mut forward = Self {
            deadline: Instant::now() + open.connection.shared.limits.wait_for_task,
            open,
            key: Arc::clone(&route.key),
            counters: Arc::clone(&route.counters),
            route: None,
            wait: Wait::of(request),
            patience: Patience::Unlimited,
            is_sticky: route.is_sticky,
            failed: None,
            may_reuse: true,
            authority,
            upgrade: Offer::take(request),
        };

        if forward.upgrade.is_none() && !matches!(forward.wait, Wait::Never) && has_small_body(request) {
            forward.patience = Patience::Limited;
        }
        forward.prepare(request, &route);
        if route.policy.options.strips_prefix && !route.key.1.is_empty() {
            strip_prefix(request, &route.key.1).ok_or(bad_request("the path does not start exactly like its route"))?;
        }
        forward.route = Some(route);
        Ok(forward)
    }

    fn prepare(&self, request: &mut Request<RequestBody>, route: &Route) {
        request.extensions_mut().clear();
        if request.version() == Version::HTTP_10 || request.body().is_end_stream() {
            request.headers_mut().remove(header::EXPECT);
        }

        let fields = request.headers_mut();
        let wants_trailers = headers::has_token(fields, &header::TE, "trailers");
        let peer = self.open.connection.peer_for(&route.policy);
        let trusted_client = route.trusted_proxies.contains(peer.address).then_some(self.open.record.client);

        headers::remove_hop_by_hop(fields);
        headers::join_cookies(fields);
        fields.reserve(ADDED_HEADERS);
        headers::set_forwarded(fields, &peer.value, trusted_client, &self.authority);
        if let Some(user) = &self.open.record.user {
            headers::set_user(fields, user.clone());
        }
        if wants_trailers {
            fields.insert(header::TE, HeaderValue::from_static("trailers"));
        }
        if let Some(offer) = &self.upgrade {
            upgrade::set_headers(fields, offer.protocols.clone());
        } else if route.policy.options.closes_connections {
            fields.insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
    }

    pub(crate) async fn send(&mut self, mut request: Request<RequestBody>) -> Result<Response<Content>, Rejection> {
        let mut now = Instant::now();
        let mut is_repeatable = request.method().is_idempotent() && request.body().is_end_stream();
        let mut sticky_task = None;
        loop {
            let (mut lease, h2c) = self.connect(is_repeatable, now).await?;
            is_repeatable &= sticky_task.is_none_or(|address| address == lease.backend.address);
            self.set_protocol(&mut request, h2c)?;
            let copy = is_repeatable.then(|| copy_of(&request));
            interim::forward(&mut request, self.open.responder.clone(), self.open.connection.shared.limits.expect);
            if matches!(self.wait, Wait::Never) {
                lease.end_load();
            }

            let (lease, sent) = Exchange::run(self.open, lease, request).await;
            let mut error = match sent {
                Ok(response) => return self.respond(response, lease),
                Err(error) => error,
            };
            if lease.backend.is_aborted() {
                self.cancel_attempt();
            }
            if let Some(rejection) = fault_of_client(error.error()) {
                return Err(rejection);
            }
            self.open.record.set_failure(explain_failure(&lease, h2c, error.error()));

            now = Instant::now();
            request = match error.take_message() {
                Some(unsent) if now < self.deadline => {
                    self.cancel_attempt();
                    unsent
                }
                Some(_) => return Err(NO_CONNECTION),
                None => {
                    // A healthy task can close an idle connection just as a request arrives. One request that crashes
                    // a worker must not move the other clients of a sticky task.
                    if !lease.is_reused && !self.is_sticky {
                        lease.backend.record_failure();
                    }
                    // Another task would not know the session. A new connection shows whether this task is gone.
                    // A dying server can still accept that connection, so the attempt on another task is kept.
                    if lease.is_reused && self.is_sticky {
                        self.may_reuse = false;
                        sticky_task = Some(lease.backend.address);
                    } else {
                        self.failed = Some(lease.backend.address);
                        is_repeatable = false;
                    }
                    copy.ok_or(NO_RESPONSE)?
                }
            };
            self.counters.count_retry();
            if let Some(attempt) = self.open.attempt.take() {
                attempt.retry(lease.is_reused, &self.open.record, now);
            }
        }
    }

    /// Keeps a failure from counting against the task's revision, because the task is not at fault.
    fn cancel_attempt(&mut self) {
        self.open.attempt = None;
    }

    /// Returns a connection to a task, and whether it uses HTTP/2.
    async fn connect(&mut self, is_repeatable: bool, mut now: Instant) -> Result<(Lease, bool), Rejection> {
        let mut has_failed = false;
        loop {
            let chosen = self.choose(now);
            let rejection = if chosen.is_some() { NO_CONNECTION } else { NO_TASK };

            if let Some(Choice { mut lease, h2c, outcomes }) = chosen {
                self.open.record.task = Some(Arc::clone(&outcomes));
                if has_failed && lease.backend.recent_failure(now).is_some() {
                    tokio::time::sleep(PAUSE).await;
                } else if has_failed {
                    self.counters.count_retry();
                }

                let is_reused = self.may_reuse && lease.reuse(h2c, is_repeatable, now);
                // Connecting is rare, and its state would make the future of every request larger.
                if is_reused || Box::pin(self.open_connection(&mut lease, h2c)).await {
                    let sent = if lease.is_reused { now } else { Instant::now() };
                    self.open.attempt = Some(Attempt::new(outcomes, sent, self.wait.clone()));
                    self.open.record.clear_failure();
                    return Ok((lease, h2c));
                }

                // This does not count against the revision: the task may be starting, or its node may have died.
                if !lease.backend.is_aborted() {
                    outcomes.count_failed_connection(now);
                }
                has_failed = true;
            } else {
                self.open.record.set_failure(NO_TASK.1);
                tokio::time::sleep(PAUSE).await;
            }

            now = Instant::now();
            if now >= self.deadline {
                return Err(rejection);
            }
        }
    }

    /// Returns `false` if the task accepts no connection.
    async fn open_connection(&mut self, lease: &mut Lease, h2c: bool) -> bool {
        let Err(error) = lease.connect(h2c, self.open.connection.shared.limits.connect).await else { return true };
        self.open.record.set_failure(log::explain("cannot connect to the task", &error));
        lease.backend.record_failure();
        false
    }

    fn choose(&mut self, now: Instant) -> Option<Choice> {
        let current = || {
            let routing = self.open.connection.shared.routing.read();
            let (host, path) = &*self.key;
            routing.find(host, path).filter(|route| Arc::ptr_eq(&route.counters, &self.counters)).cloned()
        };

        let route = self.route.take().or_else(current)?;
        let target = route.choose(self.open.record.client, self.failed, now)?;
        Some(Choice {
            lease: Lease::new(&target.backend, !route.policy.options.closes_connections, self.patience),
            h2c: target.h2c && self.upgrade.is_none(),
            outcomes: Arc::clone(&target.outcomes),
        })
    }

    /// Adapts the host name and the framing of a request to the task's protocol.
    fn set_protocol(&self, request: &mut Request<RequestBody>, h2c: bool) -> Result<(), Rejection> {
        let mut target = uri::Parts::default();
        target.path_and_query = Some(request.uri().path_and_query().cloned().unwrap_or(PathAndQuery::from_static("/")));

        if h2c {
            target.scheme = Some(uri::Scheme::HTTP);
            target.authority = Authority::try_from(self.authority.as_bytes()).ok();
            request.headers_mut().remove(header::HOST);
        } else {
            request.headers_mut().insert(header::HOST, self.authority.clone());
        }

        // Without this header, hyper would drop the body of a GET request. It removes the header for HTTP/2.
        if !request.body().is_end_stream() && !request.headers().contains_key(header::CONTENT_LENGTH) {
            request.headers_mut().insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }

        // A gRPC stream may be idle indefinitely.
        let is_stream = h2c && headers::is_grpc(request.headers());
        request.body_mut().stall_limit = (!is_stream).then_some(self.open.connection.shared.limits.stall);

        *request.version_mut() = if h2c { Version::HTTP_2 } else { Version::HTTP_11 };
        *request.uri_mut() = Uri::from_parts(target).map_err(|_| bad_request("invalid request target"))?;
        Ok(())
    }

    fn respond(&mut self, mut response: Response<Incoming>, mut lease: Lease) -> Result<Response<Content>, Rejection> {
        if response.status() == StatusCode::SWITCHING_PROTOCOLS || response.body().size_hint().exact().is_none() {
            lease.end_load();
        }

        *response.version_mut() = Version::HTTP_11;
        let status = response.status();
        let fields = response.headers_mut();

        let is_encoded = fields.contains_key(header::TRANSFER_ENCODING);
        if is_encoded && !headers::is_only_chunked(fields) && !is_identity(fields) {
            return Err(Rejection(StatusCode::BAD_GATEWAY, "the task used a Transfer-Encoding other than chunked"));
        }
        if is_encoded || status == StatusCode::NO_CONTENT || status.is_informational() {
            fields.remove(header::CONTENT_LENGTH);
        }
        if !headers::merge_lengths(fields) {
            return Err(Rejection(StatusCode::BAD_GATEWAY, "the task sent different values of Content-Length"));
        }

        let names_protocols = matches!(status, StatusCode::SWITCHING_PROTOCOLS | StatusCode::UPGRADE_REQUIRED);
        let protocols =
            if names_protocols && self.open.responder.is_none() { upgrade::protocols(fields) } else { None };
        headers::remove_hop_by_hop(fields);
        if let Some(protocols) = protocols {
            upgrade::set_headers(fields, protocols);
        }
        if status != StatusCode::SWITCHING_PROTOCOLS {
            return Ok(response.map(|incoming| Content::Task { incoming, lease }));
        }

        match self.upgrade.take() {
            Some(offer) if fields.contains_key(header::UPGRADE) => {
                tokio::spawn(offer.tunnel(hyper::upgrade::on(&mut response), lease));
                Ok(response.map(|_| Content::Text(None)))
            }
            _ => Err(Rejection(StatusCode::BAD_GATEWAY, "the task switched to a protocol that was not offered")),
        }
    }
}

fn has_small_body(request: &Request<RequestBody>) -> bool {
    let length = request.headers().get(header::CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok());
    request.body().is_end_stream() || length.is_some_and(|length: u64| length <= SMALL_BODY_BYTES_MAX)
}

/// Some servers use this obsolete coding for a stream that ends with the connection.
fn is_identity(fields: &hyper::HeaderMap) -> bool {
    headers::tokens(fields, &header::TRANSFER_ENCODING).all(|coding| coding.eq_ignore_ascii_case("identity"))
}

/// Removes a route's path from a request. Returns `None` if the request spells that path in another way.
fn strip_prefix(request: &mut Request<RequestBody>, prefix: &str) -> Option<()> {
    let rest = request.uri().path_and_query()?.as_str().strip_prefix(prefix)?;
    let target = match rest.bytes().next() {
        Some(b'/') => rest.to_owned(),
        Some(b'?' | b';') | None => format!("/{rest}"),
        Some(_) => return None,
    };

    *request.uri_mut() = PathAndQuery::try_from(target).ok()?.into();
    request.headers_mut().insert(headers::FORWARDED_PREFIX, prefix.parse().ok()?);
    Some(())
}

/// Explains for the log why a task did not respond.
fn explain_failure(lease: &Lease, h2c: bool, error: &hyper::Error) -> String {
    let summary = if lease.backend.is_aborted() {
        "the task's node is down"
    } else if h2c {
        "the task sent no valid HTTP/2 response"
    } else if error.is_parse() {
        "the task sent no valid HTTP/1.1 response"
    } else if lease.is_reused {
        "the task closed a reused connection (unless it crashed, set shoal.https.keep-alive=off)"
    } else {
        "the task closed the connection without a response"
    };
    log::explain(summary, error)
}

/// Copies a request that has no body.
fn copy_of(request: &Request<RequestBody>) -> Request<RequestBody> {
    let mut copy = Request::new(RequestBody::default());
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.headers_mut() = request.headers().clone();
    copy
}

fn fault_of_client(error: &hyper::Error) -> Option<Rejection> {
    let mut causes = std::iter::successors(error.source(), |cause| (*cause).source());
    Some(match causes.find_map(|cause| cause.downcast_ref())? {
        ClientError::Stalled => Rejection(StatusCode::REQUEST_TIMEOUT, "the request body did not arrive in time"),
        ClientError::Invalid => bad_request("invalid request body"),
    })
}
