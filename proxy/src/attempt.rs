//! Counts the outcome of each attempt to get a response from a task, for the task and for its revision.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use hyper::body::Body;
use hyper::{Request, Response, StatusCode, header};
use parking_lot::Mutex;

use crate::body::{Content, RequestBody};
use crate::log::Record;
use crate::metrics::Counters;
use crate::outliers::{Failure, Outliers};

/// A task hangs if a client leaves after it has waited this long for the rest of a body of known length.
const BODY_STALL: Duration = Duration::from_secs(1);
/// A body of unknown length that has lasted this long is a stream, which may end in any way.
const STREAM_AFTER: Duration = Duration::from_secs(1);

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
    /// A response of unknown length may never end, so it was counted with its headers.
    is_counted: bool,
    /// Since when the client has waited for the next part of the body.
    waits_since: Option<Instant>,
}

impl Outcomes {
    pub(crate) fn count_failed_connection(&self, started: Instant) {
        self.outliers.lock().record_failure(self.address, Failure::Connection, started, Instant::now());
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
    pub(crate) fn respond(self, response: &Response<Content>, latency: Duration, record: &Record) -> Option<Delivery> {
        let status = response.status();
        let incoming = match response.body() {
            Content::Task { incoming, .. } if !incoming.is_end_stream() && !status.is_server_error() => incoming,
            _ => {
                self.finish(status, latency, record);
                return None;
            }
        };

        let is_counted = incoming.size_hint().exact().is_none();
        if is_counted {
            self.finish(status, latency, record);
        }
        Some(Delivery { attempt: self, status, latency, is_counted, waits_since: None })
    }

    /// Counts a response of the task.
    fn finish(&self, status: StatusCode, latency: Duration, record: &Record) {
        self.task.counters.count_response(status, latency);

        let now = record.started + latency;
        if status.is_server_error() {
            self.fail(Failure::Status, now);
        } else {
            let waited = self.waits_since().map_or(Duration::ZERO, |since| now.saturating_duration_since(since));
            self.task.outliers.lock().record_success(self.task.address, record.path(), waited, now);
        }
    }

    /// Counts a response of the proxy itself. A status below 500 means that the client is at fault.
    pub(crate) fn reject(self, status: StatusCode, latency: Duration) {
        self.task.counters.count_response(status, latency);
        if status.is_server_error() {
            self.fail(Failure::Broken, Instant::now());
        }
    }

    /// Counts a request that the proxy sends again, because the task has not answered it.
    pub(crate) fn retry(self, was_reused: bool, now: Instant) {
        self.task.counters.count_retry();
        // A healthy task can close an idle connection just as a request arrives.
        if !was_reused {
            self.fail(Failure::Broken, now);
        }
    }

    /// Counts a request whose client has left before the response.
    pub(crate) fn abandon(self, record: &mut Record) {
        let now = Instant::now();
        let hangs = |since| self.task.outliers.lock().hangs(self.task.address, record.path(), since, now);

        if self.waits_since().is_some_and(hangs) {
            self.task.counters.count_response(StatusCode::GATEWAY_TIMEOUT, now - record.started);
            self.fail(Failure::Hang, now);
            record.set_failure("the task did not respond before the client gave up");
        } else {
            self.task.counters.count_retry();
        }
    }

    fn fail(&self, failure: Failure, now: Instant) {
        self.task.outliers.lock().record_failure(self.task.address, failure, self.sent, now);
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

    /// Counts a body that has ended without a fault of the task.
    pub(crate) fn complete(self, record: &Record) {
        if !self.is_counted {
            self.attempt.finish(self.status, self.latency, record);
        }
    }

    /// Counts a body that the task has broken off.
    pub(crate) fn break_off(self, record: &Record) {
        if !self.is_counted {
            self.attempt.reject(StatusCode::BAD_GATEWAY, self.latency);
        } else if record.started.elapsed() < self.latency + STREAM_AFTER {
            self.attempt.task.counters.count_retry();
            self.attempt.fail(Failure::Broken, Instant::now());
        }
    }

    /// Counts a body whose client has left before its end.
    pub(crate) fn abandon(self, record: &mut Record) {
        if self.is_counted || self.waits_since.is_none_or(|since| since.elapsed() < BODY_STALL) {
            return self.complete(record);
        }

        self.attempt.task.counters.count_response(StatusCode::GATEWAY_TIMEOUT, record.started.elapsed());
        self.attempt.fail(Failure::Hang, Instant::now());
        record.set_failure("the task did not finish its response before the client gave up");
    }
}
