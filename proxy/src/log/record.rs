//! Collects the facts of a request, and converts them into a log line. A request that is not logged formats nothing.

use std::borrow::Cow;
use std::net::{IpAddr, SocketAddr};
use std::ops::Not;
use std::sync::Arc;
use std::time::{Instant, UNIX_EPOCH};

use hyper::header::{self, HeaderValue};
use hyper::{Method, Request, StatusCode, Uri, Version};
use serde::Serialize;

use crate::attempt::Outcomes;
use crate::policy::Policy;

const PATH_BYTES_MAX: usize = 2_048;
const TEXT_BYTES_MAX: usize = 512;
/// The status with which nginx logs a client that left before the response.
const CLIENT_LEFT: u16 = 499;

#[derive(Clone)]
pub(crate) struct Record {
    pub(crate) started: Instant,
    pub(crate) client: IpAddr,
    pub(crate) method: Method,
    pub(crate) version: Version,
    uri: Uri,
    referer: Option<HeaderValue>,
    user_agent: Option<HeaderValue>,
    pub(crate) authority: Option<HeaderValue>,
    pub(crate) policy: Option<Arc<Policy>>,
    pub(crate) user: Option<HeaderValue>,
    /// The last task that was tried.
    pub(crate) task: Option<Arc<Outcomes>>,
    pub(crate) status: Option<StatusCode>,
    pub(crate) bytes: u64,
    pub(crate) error: Option<Cow<'static, str>>,
    /// Whether a task has failed, even if the status does not show it.
    has_task_failed: bool,
    pub(crate) is_slow: bool,
    pub(crate) is_health_check: bool,
}

/// The stored form of an entry. The daemon reads it as the API's `RequestEntry`.
#[derive(Default, Serialize)]
pub(super) struct Line<'a> {
    time_ms: u64,
    service: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    client: Option<IpAddr>,
    #[serde(skip_serializing_if = "str::is_empty")]
    user: Cow<'a, str>,
    method: Cow<'a, str>,
    host: Cow<'a, str>,
    path: Cow<'a, str>,
    protocol: &'a str,
    status: u16,
    bytes: u64,
    duration_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    task: Option<SocketAddr>,
    #[serde(skip_serializing_if = "str::is_empty")]
    task_name: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    referer: Cow<'a, str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    user_agent: Cow<'a, str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    error: Cow<'a, str>,
    #[serde(skip_serializing_if = "Not::not")]
    is_failure: bool,
    #[serde(skip_serializing_if = "Not::not")]
    is_slow: bool,
    /// Whether this entry reports that earlier entries were lost.
    #[serde(skip_serializing_if = "Not::not")]
    is_loss: bool,
}

impl Record {
    pub(crate) fn new<B>(client: IpAddr, request: &Request<B>) -> Self {
        Self {
            started: Instant::now(),
            client,
            method: request.method().clone(),
            version: request.version(),
            uri: request.uri().clone(),
            referer: request.headers().get(header::REFERER).cloned(),
            user_agent: request.headers().get(header::USER_AGENT).cloned(),
            authority: None,
            policy: None,
            user: None,
            task: None,
            status: None,
            bytes: 0,
            error: None,
            has_task_failed: false,
            is_slow: false,
            is_health_check: false,
        }
    }

    pub(crate) fn path(&self) -> &str {
        self.uri.path()
    }

    pub(crate) fn set_failure(&mut self, reason: impl Into<Cow<'static, str>>) {
        self.error = Some(reason.into());
        self.has_task_failed = true;
    }

    /// Forgets the failures of earlier attempts.
    pub(crate) fn clear_failure(&mut self) {
        self.error = None;
        self.has_task_failed = false;
    }

    pub(super) fn is_failure(&self) -> bool {
        self.has_task_failed || self.status.is_some_and(|status| status.is_server_error())
    }

    pub(super) fn line(&self) -> Line<'_> {
        let error = match (&self.error, self.status) {
            (Some(error), _) => error.as_ref(),
            (None, None) => "the client left before the response",
            (None, Some(status)) if status.is_server_error() => "the task responded with this status",
            (None, Some(_)) => "",
        };
        Line {
            service: self.policy.as_ref().map_or("", |policy| &policy.service),
            user: header_text(self.user.as_ref()),
            method: text(self.method.as_str(), TEXT_BYTES_MAX),
            host: header_text(self.authority.as_ref()),
            path: text(self.uri.path_and_query().map_or("", |path| path.as_str()), PATH_BYTES_MAX),
            protocol: match self.version {
                Version::HTTP_2 => "HTTP/2",
                Version::HTTP_11 => "HTTP/1.1",
                _ => "HTTP/1.0",
            },
            status: self.status.map_or(CLIENT_LEFT, |status| status.as_u16()),
            bytes: self.bytes,
            duration_ms: self.started.elapsed().as_millis() as u64,
            task: self.task.as_ref().map(|task| task.address),
            task_name: self.task.as_ref().map_or("", |task| &task.name),
            referer: header_text(self.referer.as_ref()),
            user_agent: header_text(self.user_agent.as_ref()),
            is_failure: self.is_failure(),
            is_slow: self.is_slow,
            ..Line::without_request(Some(self.client), error)
        }
    }
}

impl<'a> Line<'a> {
    pub(super) fn without_request(client: Option<IpAddr>, error: &'a str) -> Self {
        let time_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        Self { time_ms, client, error: text(error, TEXT_BYTES_MAX), ..Self::default() }
    }

    pub(super) fn failure(error: &'a str) -> Self {
        Self { is_failure: true, ..Self::without_request(None, error) }
    }

    pub(super) fn loss(error: &'a str) -> Self {
        Self { is_loss: true, ..Self::failure(error) }
    }
}

fn text(text: &str, bytes_max: usize) -> Cow<'_, str> {
    text[..text.floor_char_boundary(bytes_max)].into()
}

fn header_text(value: Option<&HeaderValue>) -> Cow<'_, str> {
    let bytes = value.map_or_default(HeaderValue::as_bytes);
    String::from_utf8_lossy(&bytes[..bytes.len().min(TEXT_BYTES_MAX)])
}
