//! Formats alerts and posts them to a receiver. No error of this module contains the receiver's URL.

use std::error::Error;
use std::time::{Duration, SystemTime};

use reqwest::header::CONTENT_TYPE;
use reqwest::redirect::Policy;
use reqwest::{Client, RequestBuilder, StatusCode, Url};
use serde::Serialize;
use serde_json::json;
use shoal_api::alerts::{AlertFormat, URL_BYTES_MAX};
use shoal_api::escape::short_line;
use shoal_api::problems::Problem;
use shoal_api::timestamp::{now_ms, rfc3339};
use shoal_cluster::intent::model::monitoring::{Receiver, SentAlert};
use shoal_cluster::intent::model::table::Row;
use shoal_cluster::{ObjectId, Views, hash};
use shoal_images::registry::{TlsFiles, retry_after};
use shoal_sys::random::random;

use super::chat::{Markup, Parts};
use crate::cluster::ClusterAccess;

/// The timeout for a whole request.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum length of a cause.
const CAUSE_BYTES_MAX: usize = 1_500;
const ERROR_BYTES_MAX: usize = 200;
/// A longer `Retry-After` is shortened, so that one wrong header cannot disable a receiver.
const RETRY_AFTER_MAX: Duration = Duration::from_hours(24);
/// The length of the key in the URL of a Mattermost webhook.
const MATTERMOST_KEY_CHARS: usize = 26;

/// The reason why the URL of a receiver is invalid.
#[derive(Debug, thiserror::Error)]
pub enum UrlError {
    #[error("the URL is longer than {URL_BYTES_MAX} bytes")]
    TooLong,
    #[error("invalid URL ({0}): expected a URL such as https://ntfy.sh/TOPIC")]
    Malformed(String),
    #[error("the URL must begin with http:// or https://: expected a URL such as https://ntfy.sh/TOPIC")]
    Scheme,
}

/// The reason why a message did not reach a receiver.
#[derive(Debug, thiserror::Error)]
pub enum DeliveryError {
    #[error("this manager has not received the key for the URL yet")]
    NoKey,
    #[error(transparent)]
    Url(#[from] UrlError),
    /// The host's trusted certificates could not be loaded.
    #[error("{0}")]
    Tls(String),
    #[error("the receiver did not respond within {} s", TIMEOUT.as_secs())]
    Timeout,
    #[error("{0}")]
    Connection(String),
    #[error("the receiver responded with status {0}")]
    Status(StatusCode),
    #[error("the receiver responded with status {0} and asked for a pause of {seconds} s", seconds = .1.as_secs())]
    Busy(StatusCode, Duration),
    #[error("the receiver responded with status {0} to the format {1}: check the URL, or add it with another --format")]
    Format(StatusCode, &'static str),
}

impl DeliveryError {
    /// Returns the pause that the receiver has asked for.
    pub(super) fn retry_after(&self) -> Duration {
        if let Self::Busy(_, pause) = self { *pause } else { Duration::ZERO }
    }
}

/// The body of a request in the format `json`.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Message {
    /// The same for an alert, its retries and its resolution.
    id: String,
    /// `firing`, `resolved` or `test`.
    status: &'static str,
    kind: String,
    subject: String,
    summary: String,
    cause: String,
    advice: String,
    command: String,
    since: String,
    cluster: String,
    /// The node that sends the message.
    node: String,
    #[serde(skip)]
    is_critical: bool,
}

impl Message {
    /// Describes an alert. `problem` is `None` if the alert is resolved.
    pub(super) fn new(cluster: &ClusterAccess, alert: &SentAlert, problem: Option<&Problem>) -> Self {
        let id = hash::id128("alert-id", &[alert.name().as_bytes(), &alert.occurrence.to_be_bytes()]);
        let field = |get: fn(&Problem) -> &String| problem.map(get).cloned().unwrap_or_default();

        Self {
            id: ObjectId(id).to_string(),
            status: if alert.is_resolved { "resolved" } else { "firing" },
            kind: alert.kind.clone(),
            subject: alert.subject.clone(),
            summary: alert.summary.clone(),
            cause: short_line(&field(|problem| &problem.cause), CAUSE_BYTES_MAX),
            advice: field(|problem| &problem.advice),
            command: field(|problem| &problem.command),
            since: rfc3339(alert.since_ms),
            is_critical: problem.is_some_and(|problem| problem.kind.is_critical()),
            ..Self::test(cluster)
        }
    }

    pub(super) fn test(cluster: &ClusterAccess) -> Self {
        Self {
            id: ObjectId(random()).to_string(),
            status: "test",
            kind: "test".to_owned(),
            subject: cluster.about.name.to_string(),
            summary: "This is a test alert from shoal".to_owned(),
            cause: String::new(),
            advice: String::new(),
            command: String::new(),
            since: rfc3339(now_ms()),
            cluster: shoal_mesh::identity::short(&cluster.about.shoal),
            node: cluster.about.name.to_string(),
            is_critical: false,
        }
    }

    fn parts(&self) -> Parts<'_> {
        Parts {
            title: if self.status == "resolved" { format!("Resolved: {}", self.summary) } else { self.summary.clone() },
            cause: &self.cause,
            advice: &self.advice,
            command: &self.command,
            origin: format!("Cluster {}, since {}, code {}", self.cluster, self.since, self.kind),
        }
    }
}

/// A receiver with its decrypted URL.
pub(super) struct Webhook {
    url: Url,
    format: AlertFormat,
}

impl Webhook {
    pub(super) fn of(cluster: &ClusterAccess, views: &Views, receiver: &Receiver) -> Result<Self, DeliveryError> {
        let plain = cluster.unwrap(views, &receiver.url).ok_or(DeliveryError::NoKey)?;
        let url = parse_url(&String::from_utf8_lossy(&plain.0))?;
        Ok(Self { url, format: receiver.format.parse().unwrap_or(AlertFormat::Json) })
    }

    /// Posts a message. Redirects are not followed, because they would send the message to an unknown server.
    pub(super) async fn send(&self, message: &Message) -> Result<(), DeliveryError> {
        let tls = tokio::task::spawn_blocking(|| TlsFiles::default().client_config(""));
        let tls = tls.await.map_err(|error| DeliveryError::Tls(error.to_string()))?.map_err(DeliveryError::Tls)?;
        let client = Client::builder()
            .user_agent(concat!("shoal/", env!("CARGO_PKG_VERSION")))
            .timeout(TIMEOUT)
            .redirect(Policy::none())
            .tls_backend_preconfigured(tls)
            .build()
            .map_err(describe)?;

        tracing::debug!(id = message.id, status = message.status, format = self.format.word(), "sending an alert");
        let response = self.with_body(client.post(self.url.clone()), message).send().await.map_err(describe)?;
        let status = response.status();
        tracing::debug!(%status, "the receiver responded");

        if status.is_success() {
            Ok(())
        } else if let Some(pause) = retry_after::parse(response.headers(), SystemTime::now()) {
            Err(DeliveryError::Busy(status, pause.min(RETRY_AFTER_MAX)))
        } else if status == StatusCode::BAD_REQUEST {
            Err(DeliveryError::Format(status, self.format.word()))
        } else {
            Err(DeliveryError::Status(status))
        }
    }

    fn with_body(&self, request: RequestBuilder, message: &Message) -> RequestBuilder {
        let parts = message.parts();
        let body = match self.format {
            AlertFormat::Json => json!(message),
            AlertFormat::Slack => json!(parts.for_slack()),
            AlertFormat::Discord => json!(parts.for_discord()),
            AlertFormat::Mattermost => json!(parts.for_mattermost()),
            AlertFormat::Ntfy => {
                let (tag, priority) = match message.status {
                    "firing" if message.is_critical => ("rotating_light", "high"),
                    "firing" => ("warning", "default"),
                    _ => ("white_check_mark", "default"),
                };
                let request = request
                    .header("Title", parts.heading(Markup::Plain))
                    .header("Tags", tag)
                    .header("Priority", priority);
                return request.header(CONTENT_TYPE, "text/plain; charset=utf-8").body(parts.details(Markup::Plain));
            }
        };
        request.header(CONTENT_TYPE, "application/json").body(body.to_string())
    }
}

fn describe(error: reqwest::Error) -> DeliveryError {
    if error.is_timeout() {
        return DeliveryError::Timeout;
    }

    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn Error), |error| (*error).source());
    DeliveryError::Connection(short_line(&causes.last().map_or_default(ToString::to_string), ERROR_BYTES_MAX))
}

pub(super) fn parse_url(text: &str) -> Result<Url, UrlError> {
    if text.len() > URL_BYTES_MAX {
        return Err(UrlError::TooLong);
    }

    let url = Url::parse(text.trim()).map_err(|error| UrlError::Malformed(error.to_string()))?;
    if !matches!(url.scheme(), "http" | "https") {
        return Err(UrlError::Scheme);
    }
    Ok(url)
}

/// Chooses a format from the host and the path of a URL.
pub(super) fn format_for(url: &Url) -> AlertFormat {
    let host = url.host_str().unwrap_or_default();
    let path: Vec<&str> = url.path().split('/').filter(|segment| !segment.is_empty()).collect();

    match path[..] {
        _ if host == "hooks.slack.com" => AlertFormat::Slack,
        [.., "slack"] => AlertFormat::Slack,
        _ if host.starts_with("ntfy.") => AlertFormat::Ntfy,
        ["api", .., "webhooks", id, _token] if id.parse::<u64>().is_ok() => AlertFormat::Discord,
        [.., "hooks", key]
            if key.len() == MATTERMOST_KEY_CHARS && key.bytes().all(|byte| byte.is_ascii_alphanumeric()) =>
        {
            AlertFormat::Mattermost
        }
        _ => AlertFormat::Json,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_follows_the_url() {
        for (url, format) in [
            ("https://hooks.slack.com/services/T/B/x", AlertFormat::Slack),
            ("https://chat.example.com/api/webhooks/1/x/slack", AlertFormat::Slack),
            ("https://discord.com/api/v10/webhooks/1/x?thread_id=2", AlertFormat::Discord),
            ("https://example.com/chat/hooks/abcdefghijklmnopqrstuvwxyz", AlertFormat::Mattermost),
            ("https://example.com/hooks/redeploy", AlertFormat::Json),
            ("https://ntfy.example.com/topic", AlertFormat::Ntfy),
            ("http://192.0.2.1:8080/ntfy.sh", AlertFormat::Json),
        ] {
            assert_eq!(format_for(&parse_url(url).unwrap()), format, "{url}");
        }
    }

    #[test]
    fn errors_do_not_quote_the_url() {
        for url in
            ["s3cret", "ftp://example.com/s3cret", "http://[s3cret", &format!("http://a/{}", "s3cret".repeat(999))]
        {
            assert!(!parse_url(url).unwrap_err().to_string().contains("s3cret"), "{url}");
        }
    }
}
