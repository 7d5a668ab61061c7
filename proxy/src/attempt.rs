//! Counts the outcome of each attempt to get a response from a task, for the task and for its revision.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use hyper::body::Body;
use hyper::{Request, StatusCode, header};
use parking_lot::Mutex;

use crate::body::RequestBody;
use crate::log::Record;
use crate::metrics::Counters;
use crate::outliers::{Failure, Outliers};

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

    /// Counts a response of the task.
    pub(crate) fn finish(self, status: StatusCode, latency: Duration, record: &Record) {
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
