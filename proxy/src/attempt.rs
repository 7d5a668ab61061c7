//! Counts the outcome of each attempt to get a response from a task, for the task and for its revision.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use hyper::body::Body;
use hyper::{HeaderMap, Method, Request, Response, StatusCode, header};
use parking_lot::Mutex;

use crate::body::{Content, RequestBody};
use crate::connection::OpenRequest;
use crate::headers;
use crate::log::Record;
use crate::metrics::Counters;
use crate::outliers::{Departure, Failure, Outliers, Source};

/// A body of unknown length that has lasted this long is a stream, which may end in any way.
const STREAM_AFTER: Duration = Duration::from_secs(1);
/// The gRPC status codes that blame the server: UNKNOWN, DEADLINE_EXCEEDED, INTERNAL, UNAVAILABLE and DATA_LOSS.
const GRPC_FAILURES: [u8; 5] = [2, 4, 13, 14, 15];
const HANG: &str = "the task did not respond before the client gave up";

/// Receives the outcomes of one task on one route.
pub(crate) struct Outcomes {
    pub(crate) address: SocketAddr,
    pub(crate) name: String,
    /// Counts the requests for all tasks of this route and revision.
    pub(crate) counters: Arc<Counters>,
    pub(crate) outliers: Arc<Mutex<Outliers>>,
}

/// The time from which a client waits for the task.
#[derive(Clone)]
pub(crate) enum Wait {
    FromStart,
    /// Until the request body has ended, the task may be waiting for the client.
    AfterBody(Arc<OnceLock<Instant>>),
    /// Many servers send the headers of an event stream only with its first event.
    Never,
}

/// A request that a task has received. If it is dropped, it counts for nothing.
#[derive(Clone)]
pub(crate) struct Attempt {
    task: Arc<Outcomes>,
    sent: Instant,
    wait: Wait,
}

/// A response whose headers have arrived from the task, and whose body may still fail.
pub(crate) struct Delivery {
    attempt: Attempt,
    status: StatusCode,
    latency: Duration,
    ending: Ending,
    /// Since when the client has waited for the next part of the body.
    waits_since: Option<Instant>,
}

/// What the end of a response's body means.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ending {
    /// The response succeeds if the whole body arrives.
    KnownLength,
    /// The body may never end, so the response was counted with its headers.
    Counted,
    /// The trailers contain the result.
    Grpc,
}

impl Outcomes {
    pub(crate) fn count_failed_connection(&self, started: Instant) {
        self.outliers.lock().record_failure(self.address, None, Failure::Connection, started, Instant::now());
    }
}

impl Wait {
    pub(crate) fn of(request: &mut Request<RequestBody>) -> Self {
        if request.headers().get(header::ACCEPT).is_some_and(|kind| kind == "text/event-stream") {
            Self::Never
        } else if request.body().is_end_stream() {
            Self::FromStart
        } else {
            Self::AfterBody(Arc::clone(request.body_mut().ended.insert(Arc::default())))
        }
    }
}

impl Attempt {
    pub(crate) fn new(task: Arc<Outcomes>, sent: Instant, wait: Wait) -> Self {
        Self { task, sent, wait }
    }

    /// Handles the headers of a response. Returns its delivery if the body can still change the outcome.
    pub(crate) fn respond(
        self,
        response: &Response<Content>,
        latency: Duration,
        record: &mut Record,
    ) -> Option<Delivery> {
        let status = with_grpc_status(response.status(), response.headers(), record);
        let incoming = match response.body() {
            Content::Task { incoming, .. } if !incoming.is_end_stream() && !status.is_server_error() => incoming,
            _ => {
                self.finish(status, latency, record);
                return None;
            }
        };

        let ending = if headers::is_grpc(response.headers()) {
            Ending::Grpc
        } else if incoming.size_hint().exact().is_some() {
            Ending::KnownLength
        } else {
            self.finish(status, latency, record);
            Ending::Counted
        };
        Some(Delivery { attempt: self, status, latency, ending, waits_since: None })
    }

    /// Counts a response of the task.
    fn finish(&self, status: StatusCode, latency: Duration, record: &Record) {
        // Any client can choose a method that the server does not know. Only GET and HEAD are mandatory.
        let is_unsupported =
            status == StatusCode::NOT_IMPLEMENTED && ![Method::GET, Method::HEAD].contains(&record.method);
        let status = if is_unsupported { StatusCode::METHOD_NOT_ALLOWED } else { status };
        self.task.counters.count_response(status, latency);

        if status.is_server_error() {
            self.fail(Failure::Status, source(record), Instant::now());
        } else {
            self.task.outliers.lock().record_success(self.task.address, source(record), record.started + latency);
        }
    }

    /// Counts a response of the proxy itself. A status below 500 means that the client is at fault.
    pub(crate) fn reject(self, status: StatusCode, latency: Duration, record: &Record) {
        self.task.counters.count_response(status, latency);
        if status.is_server_error() {
            self.fail(Failure::Broken, source(record), Instant::now());
        }
    }

    /// Counts a request that the proxy sends again, because the task has not answered it.
    pub(crate) fn retry(self, was_reused: bool, record: &Record, now: Instant) {
        self.task.counters.count_retry();
        // A healthy task can close an idle connection just as a request arrives.
        if !was_reused {
            self.fail(Failure::Broken, source(record), now);
        }
    }

    /// Counts a request whose client has left before the response. `late` waits for the status of that response.
    pub(crate) fn abandon(
        self,
        open: &mut OpenRequest,
        late: impl Future<Output = Option<StatusCode>> + Send + 'static,
    ) {
        open.record.is_slow = self.is_slow(open);
        let task = Arc::clone(&self.task);
        let is_judged = self.waits_since().is_some_and(|since| self.judge_silence(since, open, late));
        if !is_judged {
            task.counters.count_retry();
        }
    }

    /// Finds out whether a task hangs, for which a client has waited `since` then. Returns `false`, and counts
    /// nothing, if the task is clearly not at fault.
    fn judge_silence(
        self,
        since: Instant,
        open: &mut OpenRequest,
        late: impl Future<Output = Option<StatusCode>> + Send + 'static,
    ) -> bool {
        let source = source(&open.record);
        let departure = self.task.outliers.lock().record_departure(self.task.address, source, since, Instant::now());

        match departure {
            Departure::Harmless => return false,
            Departure::Pending => {}
            Departure::Hang => {
                self.count_hang(source);
                open.record.set_failure(HANG);
            }
            Departure::Watch => {
                let shared = Arc::clone(&open.connection.shared);
                let mut record = open.record.clone();
                tokio::spawn(async move {
                    let status = tokio::time::timeout(shared.limits.hang, late).await.ok().flatten();
                    // A long poll can outlast the watch, while its task answers other requests.
                    let hangs = status.is_none() && self.task.outliers.lock().is_silent(self.task.address, since);
                    self.end_watch(status, hangs, &record);
                    if hangs {
                        record.set_failure(HANG);
                        shared.log.request(&record);
                    }
                });
            }
        }
        true
    }

    /// Counts a watched request by its late response, and with it the requests that were left in the meantime.
    fn end_watch(&self, status: Option<StatusCode>, hangs: bool, record: &Record) {
        let watched = self.task.outliers.lock().end_watch(self.task.address);
        for (position, source) in watched.into_iter().enumerate() {
            match status {
                None if hangs => self.count_hang(source),
                Some(status) if position == 0 => self.finish(status, record.started.elapsed(), record),
                _ => self.task.counters.count_retry(),
            }
        }
    }

    fn count_hang(&self, source: Source) {
        self.task.counters.count_response(StatusCode::GATEWAY_TIMEOUT, self.sent.elapsed());
        self.fail(Failure::Hang, source, Instant::now());
    }

    fn fail(&self, failure: Failure, source: Source, now: Instant) {
        self.task.outliers.lock().record_failure(self.task.address, Some(source), failure, self.sent, now);
    }

    /// Returns `true` if the client has waited long for the headers by now. The time of its upload does not count.
    pub(crate) fn is_slow(&self, open: &OpenRequest) -> bool {
        let since = if matches!(self.wait, Wait::FromStart) { Some(open.record.started) } else { self.waits_since() };
        since.is_some_and(|since| since.elapsed() >= open.connection.shared.limits.slow)
    }

    fn waits_since(&self) -> Option<Instant> {
        match &self.wait {
            Wait::FromStart => Some(self.sent),
            Wait::AfterBody(ended) => ended.get().copied(),
            Wait::Never => None,
        }
    }
}

impl Delivery {
    pub(crate) fn set_waits_for_task(&mut self, waits: bool) {
        self.waits_since = if waits { self.waits_since.or_else(|| Some(Instant::now())) } else { None };
    }

    /// Counts a body that has ended, with these trailers.
    pub(crate) fn complete(self, trailers: Option<&HeaderMap>, record: &mut Record) {
        if self.ending != Ending::Counted {
            let status = trailers.map_or(self.status, |trailers| with_grpc_status(self.status, trailers, record));
            self.attempt.finish(status, self.latency, record);
        }
    }

    /// Counts a body that the task has broken off.
    pub(crate) fn break_off(self, record: &mut Record) {
        let is_stream = self.ending != Ending::KnownLength && record.started.elapsed() >= self.latency + STREAM_AFTER;
        if is_stream {
            self.complete(None, record);
        } else {
            // Counters only grow, so a success that was counted with the headers remains.
            self.attempt.reject(StatusCode::BAD_GATEWAY, self.latency, record);
        }
    }

    /// Counts a body whose client has left before its end. `continues` waits for the next part of the body.
    pub(crate) fn abandon(self, open: &mut OpenRequest, continues: impl Future<Output = bool> + Send + 'static) {
        let status = self.status;
        let is_judged = match self.waits_since {
            Some(since) if self.ending == Ending::KnownLength => {
                self.attempt.clone().judge_silence(since, open, async move { continues.await.then_some(status) })
            }
            _ => false,
        };
        if !is_judged {
            self.complete(None, &mut open.record);
        }
    }
}

fn source(record: &Record) -> Source {
    Source::new(record.client, &record.method, record.path())
}

/// Returns status 500 if these headers or trailers report the failure of a gRPC server, and otherwise `status`.
fn with_grpc_status(status: StatusCode, fields: &HeaderMap, record: &mut Record) -> StatusCode {
    match fields.get("grpc-status").and_then(|code| code.to_str().ok()?.parse().ok()) {
        Some(code) if GRPC_FAILURES.contains(&code) => {
            record.set_failure(format!("the task responded with gRPC status {code}"));
            StatusCode::INTERNAL_SERVER_ERROR
        }
        _ => status,
    }
}
