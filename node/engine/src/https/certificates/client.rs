//! The HTTP client through which `instant-acme` talks to the CA.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::{HeaderMap, RETRY_AFTER, USER_AGENT};
use hyper::{Method, Request, Response, StatusCode, Uri};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use reqwest::redirect::Policy;
use serde::Deserialize;
use serde_json::{Map, Value};
use shoal_api::timestamp::now_ms;
use shoal_cluster::intent::model::certificates::AcmeSettings;
use shoal_images::registry::TlsFiles;
use shoal_sys::error_chain::chain;

use super::bundle::parse_certificates;
use super::stop::{Stop, temporary};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_BYTES_MAX: usize = 256 * 1024;
/// The maximum length of a URL from the CA that is stored.
pub(super) const URL_BYTES_MAX: usize = 2_048;

/// The parts of the CA's directory that the library does not expose.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Directory {
    new_nonce: String,
    key_change: Option<String>,
}

/// A client for one attempt. Clones share their state.
#[derive(Clone)]
pub(super) struct Client {
    http: reqwest::Client,
    /// The time from the `Retry-After` header of the last response, or 0.
    retry_after_ms: Arc<AtomicU64>,
    offers_key_change: Arc<AtomicBool>,
}

impl Client {
    pub(super) async fn new(settings: &AcmeSettings) -> Result<Self, Stop> {
        Self::build(settings).await.map_err(|reason| temporary(format!("cannot create a client for the CA: {reason}")))
    }

    async fn build(settings: &AcmeSettings) -> Result<Self, String> {
        let trusted = settings.trusted_pem.as_ref().map(|pem| parse_certificates(pem.as_bytes())).transpose()?;
        let tls = tokio::task::spawn_blocking(|| TlsFiles::trusting(trusted.unwrap_or_default()));

        let http = reqwest::Client::builder()
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(REQUEST_TIMEOUT)
            .user_agent(concat!("shoal/", env!("CARGO_PKG_VERSION"), " instant-acme"))
            .https_only(true)
            .redirect(Policy::none())
            .tls_backend_preconfigured(tls.await.map_err(|error| error.to_string())?)
            .build();
        Ok(Self {
            http: http.map_err(|error| chain(&error))?,
            retry_after_ms: Arc::default(),
            offers_key_change: Arc::default(),
        })
    }

    pub(super) fn offers_key_change(&self) -> bool {
        self.offers_key_change.load(Ordering::Relaxed)
    }

    /// Returns the time before which the CA does not want the next request, in milliseconds since the Unix epoch.
    pub(super) fn retry_after_ms(&self) -> Option<u64> {
        Some(self.retry_after_ms.load(Ordering::Relaxed)).filter(|at_ms| *at_ms > now_ms())
    }

    async fn send(self, request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, String> {
        let (mut head, body) = request.into_parts();
        head.headers.remove(USER_AGENT);
        let is_signed = head.method == Method::POST;
        let Ok(body) = body.collect().await;
        let request = self.http.request(head.method, head.uri.to_string()).headers(head.headers).body(body.to_bytes());
        let response = request.send().await.map_err(|error| chain(&error.without_url()))?;

        let (head, body) = Response::from(response).into_parts();
        self.retry_after_ms.store(retry_after_ms(&head.headers, now_ms()).unwrap_or(0), Ordering::Relaxed);
        let mut body =
            Limited::new(body, RESPONSE_BYTES_MAX).collect().await.map_err(|error| chain(&*error))?.to_bytes();

        // The library would report the error page of a load balancer, or any error for the directory, as invalid JSON.
        if head.status >= StatusCode::MULTIPLE_CHOICES {
            let problem = if is_signed { complete_problem(&body, head.status) } else { None };
            body = problem.ok_or_else(|| format!("the server responded with status {}", head.status))?;
        } else if let Ok(directory) = serde_json::from_slice::<Directory>(&body) {
            // The library would panic.
            directory.new_nonce.parse::<Uri>().map_err(|_| "its directory contains an invalid URL")?;
            self.offers_key_change.store(directory.key_change.is_some(), Ordering::Relaxed);
        }
        Ok(Response::from_parts(head, Full::new(body)).into())
    }
}

impl HttpClient for Client {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let sent = self.clone().send(request);
        Box::pin(async { sent.await.map_err(|reason| Error::Other(reason.into())) })
    }
}

/// Copies two facts into the fields of a problem document that the library keeps: the HTTP status, and the page that
/// the user must visit (RFC 8555, section 7.3.3).
fn complete_problem(body: &[u8], status: StatusCode) -> Option<Bytes> {
    let mut problem: Map<String, Value> = serde_json::from_slice(body).ok()?;
    problem.insert("status".to_owned(), status.as_u16().into());

    if let Some(Value::String(page)) = problem.remove("instance") {
        let detail = problem.get("detail").and_then(Value::as_str).unwrap_or_default();
        problem.insert("detail".to_owned(), format!("{detail} (see {page})").into());
    }
    serde_json::to_vec(&problem).ok().map(Bytes::from)
}

/// Parses a `Retry-After` header, which has a number of seconds or a date.
fn retry_after_ms(headers: &HeaderMap, now_ms: u64) -> Option<u64> {
    let value = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    if let Ok(seconds) = value.parse::<u64>() {
        return Some(now_ms.saturating_add(seconds.saturating_mul(1_000)));
    }

    let date = httpdate::parse_http_date(value).ok()?;
    u64::try_from(date.duration_since(UNIX_EPOCH).ok()?.as_millis()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problems_keep_their_status_and_page() {
        let body = br#"{"detail": "new terms", "instance": "https://ca.test/terms"}"#;
        let completed = complete_problem(body, StatusCode::FORBIDDEN).unwrap();
        let problem: instant_acme::Problem = serde_json::from_slice(&completed).unwrap();

        assert_eq!(problem.status, Some(403));
        assert_eq!(problem.detail.unwrap(), "new terms (see https://ca.test/terms)");
        assert_eq!(complete_problem(b"<html>", StatusCode::BAD_GATEWAY), None);
    }

    #[test]
    fn parses_retry_after() {
        let cases = [
            ("120", Some(120_005)),
            ("Thu, 01 Jan 1970 00:01:00 GMT", Some(60_000)),
            ("18446744073709551615", Some(u64::MAX)),
            ("soon", None),
        ];
        for (value, expected) in cases {
            let headers = HeaderMap::from_iter([(RETRY_AFTER, value.parse().unwrap())]);
            assert_eq!(retry_after_ms(&headers, 5), expected, "{value}");
        }
    }
}
