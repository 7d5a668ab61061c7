//! Sends requests for one repository to one registry, and handles authorization, retries and size limits.

mod tags;
mod upload;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant, SystemTime},
};

use reqwest::{
    Method, RequestBuilder, Response, StatusCode, Url,
    header::{ACCEPT, CONTENT_LENGTH, RANGE},
    redirect::Policy,
};
use rustls::{AlertDescription, CertificateError};
use serde::Deserialize;
use tokio::{sync::RwLock, time::timeout};

use super::{
    Resolved,
    authorization::{Authorization, Challenge, TokenService, parse_token},
    certificates,
    credentials::Login,
    endpoint::Endpoint,
    error::RegistryError,
    redirect::{self, SendError, is_same_origin},
    retry_after::{self, Delays, Scope},
};
use crate::{digest::Digest, document::DocumentError};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time without receiving any data from a registry.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a request to a token service.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of attempts for a request that fails with a transient error.
const ATTEMPTS_MAX: u32 = 4;
/// The delay before the first retry. It doubles for each further retry.
const PAUSE: Duration = Duration::from_millis(250);
/// Maximum `Retry-After` delay to wait for. A longer delay fails the request.
const PAUSE_MAX: Duration = Duration::from_secs(20);
/// Maximum number of bytes to read from an error response or a token response.
const SHORT_DOCUMENT_BYTES_MAX: usize = 64 << 10;
/// Maximum number of characters of a registry's error text to include in a message.
const DETAIL_CHARS_MAX: usize = 200;

const MANIFEST_TYPES: &str = "application/vnd.oci.image.index.v1+json, \
     application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.oci.image.manifest.v1+json, \
     application/vnd.docker.distribution.manifest.v2+json";

/// The header in which a registry reports the digest of a response.
const CONTENT_DIGEST: &str = "docker-content-digest";
const USER_AGENT: &str = concat!("shoal/", env!("CARGO_PKG_VERSION"));

/// Creates the HTTP client. It follows no redirects, because [`redirect::send`] does that.
pub(super) fn http(tls: rustls::ClientConfig) -> Result<reqwest::Client, RegistryError> {
    client_builder(tls).read_timeout(READ_TIMEOUT).build().map_err(RegistryError::Setup)
}

/// Creates the HTTP client for uploads, during which the registry sends nothing for a long time.
pub(super) fn upload_http(tls: rustls::ClientConfig) -> Result<reqwest::Client, RegistryError> {
    client_builder(tls).build().map_err(RegistryError::Setup)
}

fn client_builder(tls: rustls::ClientConfig) -> reqwest::ClientBuilder {
    reqwest::Client::builder()
        .user_agent(USER_AGENT)
        .connect_timeout(CONNECT_TIMEOUT)
        .redirect(Policy::none())
        .tls_backend_preconfigured(tls)
}

/// The state shared by all requests for one repository at one endpoint.
pub(super) struct Session {
    http: reqwest::Client,
    endpoint: Endpoint,
    repository: String,
    login: Option<Login>,
    /// Whether tokens must allow pushing.
    is_push: bool,
    /// Timeout for the response to any request except for a blob. If `None`, only [`READ_TIMEOUT`] applies.
    response_timeout: Option<Duration>,
    authorization: RwLock<Authorization>,
    delays: Arc<Delays>,
    /// Whether the endpoint has responded in the expected protocol, which is TLS or plain HTTP.
    has_responded: AtomicBool,
}

#[derive(Deserialize)]
struct ErrorDocument {
    errors: Vec<ErrorEntry>,
}

#[derive(Deserialize)]
struct ErrorEntry {
    #[serde(default)]
    message: String,
}

impl Session {
    pub(super) fn new(
        http: reqwest::Client,
        endpoint: Endpoint,
        repository: String,
        login: Option<Login>,
        delays: Arc<Delays>,
    ) -> Self {
        let authorization = RwLock::new(Authorization::None);
        Self {
            http,
            endpoint,
            repository,
            login,
            is_push: false,
            response_timeout: None,
            authorization,
            delays,
            has_responded: AtomicBool::new(false),
        }
    }

    /// Sets a timeout for manifest requests, for use when other endpoints remain to be tried.
    pub(super) fn with_response_timeout(self, time: Duration) -> Self {
        Self { response_timeout: Some(time), ..self }
    }

    pub(super) fn for_push(self) -> Self {
        Self { is_push: true, ..self }
    }

    pub(super) fn host(&self) -> &str {
        &self.endpoint.host
    }

    /// Returns `true` for the registry named in the image reference, and `false` for a mirror.
    pub(super) fn is_origin(&self) -> bool {
        self.endpoint.is_origin
    }

    /// Returns `true` if the endpoint has responded in the expected protocol, even if only with an error.
    pub(super) fn has_responded(&self) -> bool {
        self.has_responded.load(Ordering::Relaxed)
    }

    /// Looks up a manifest's digest with a HEAD request, which registries do not count towards their rate limits.
    ///
    /// Registries without HEAD refuse it with various statuses, so GET is tried after any refusal, as in Docker.
    pub(super) async fn resolve(&self, which: &str) -> Result<Resolved, RegistryError> {
        let refusal = match self.request(&Method::HEAD, &format!("manifests/{which}"), 0).await {
            Ok(response) => {
                let size_bytes = header(&response, CONTENT_LENGTH.as_str()).and_then(|text| text.parse().ok());
                if let Some(digest) = header(&response, CONTENT_DIGEST).and_then(|text| text.parse().ok()) {
                    return Ok(Resolved { digest, size_bytes });
                }
                None
            }
            Err(error) if error.is_transient() => return Err(error),
            Err(refusal) => Some(refusal),
        };

        match (self.manifest(which, 4 << 20).await, refusal) {
            (Ok((digest, document)), _) => Ok(Resolved { digest, size_bytes: Some(document.len() as u64) }),
            (Err(RegistryError::Unreachable { .. }), Some(refusal)) => Err(refusal),
            (Err(error), _) => Err(error),
        }
    }

    /// Fetches a manifest or index by tag or digest, and verifies its digest.
    pub(super) async fn manifest(&self, which: &str, bytes_max: u64) -> Result<(Digest, Vec<u8>), RegistryError> {
        self.document("manifests", which, bytes_max).await
    }

    /// Downloads and verifies a document from the repository's `manifests` or `blobs`.
    pub(super) async fn document(
        &self,
        kind: &str,
        which: &str,
        bytes_max: u64,
    ) -> Result<(Digest, Vec<u8>), RegistryError> {
        let path = format!("{kind}/{which}");
        let mut response = self.request(&Method::GET, &path, 0).await?;
        let mut document = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(|error| self.unreachable(error.into()))? {
            if (document.len() + chunk.len()) as u64 > bytes_max {
                let bytes = response.content_length().unwrap_or(bytes_max + 1).max(bytes_max + 1);
                return Err(DocumentError::TooLong { what: "manifest", bytes, max: bytes_max }.into());
            }
            document.extend_from_slice(&chunk);
        }

        let found = Digest::of(&document);
        let named = header(&response, CONTENT_DIGEST).and_then(|text| text.parse().ok());
        let expected = which.parse::<Digest>().ok().or(named);
        if expected.is_some_and(|expected| expected != found) {
            return Err(RegistryError::Digest { host: self.host().to_owned(), what: self.describe(&path), found });
        }
        Ok((found, document))
    }

    /// Requests a blob, starting at the byte offset `from`.
    pub(super) async fn blob(&self, digest: &Digest, from: u64) -> Result<Response, RegistryError> {
        self.request(&Method::GET, &format!("blobs/{digest}"), from).await
    }

    /// Checks that the registry accepts the login.
    pub(super) async fn check(&self) -> Result<(), RegistryError> {
        self.request(&Method::GET, "", 0).await?;
        Ok(())
    }

    /// Sends a request, and retries after transient errors.
    async fn request(&self, method: &Method, path: &str, from: u64) -> Result<Response, RegistryError> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            self.respect_delay().await?;
            let error = match self.attempt(method, path, from).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };

            let pause = error.retry_after().unwrap_or(PAUSE * 2u32.pow(attempts.min(6) - 1));
            // An unreachable registry is unlikely to recover within seconds, and other endpoints may be waiting.
            let is_unreachable = matches!(&error, RegistryError::Unreachable { .. }) && from == 0;
            let attempts_max = if !is_unreachable {
                ATTEMPTS_MAX
            } else if self.is_origin() {
                2
            } else {
                1
            };
            if !error.is_transient() || attempts >= attempts_max || pause > PAUSE_MAX {
                return Err(error);
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Sends a request. If the registry refuses it, authenticates and sends it again.
    async fn attempt(&self, method: &Method, path: &str, from: u64) -> Result<Response, RegistryError> {
        let is_anonymous = matches!(*self.authorization.read().await, Authorization::None);
        let mut response = self.send(method, path, from).await?;

        let own_status = self.is_own(&response).then(|| response.status());
        let challenge = Challenge::parse(response.headers());
        let is_authorized = match own_status {
            Some(StatusCode::UNAUTHORIZED) => self.authorize(challenge, path).await?,
            Some(StatusCode::FORBIDDEN | StatusCode::NOT_FOUND) if is_anonymous && !path.is_empty() => {
                self.authorize_at_root(path).await?
            }
            _ => false,
        };
        if is_authorized {
            response = self.send(method, path, from).await?;
        }

        if response.status().is_success() { Ok(response) } else { Err(self.status_error(response, path).await) }
    }

    /// Sends a request once, with the response timeout if the session has one.
    async fn send(&self, method: &Method, path: &str, from: u64) -> Result<Response, RegistryError> {
        let sending = self.follow(method, path, from);
        match self.response_timeout.filter(|_| !path.starts_with("blobs/")) {
            Some(time) => timeout(time, sending).await.map_err(|_| self.timed_out())?,
            None => sending.await,
        }
    }

    /// Sends a request and follows its redirects. Only the registry's own origin receives the session's authorization.
    ///
    /// Some public registries redirect to another registry that requires an anonymous token. That token is requested
    /// without the login and is sent only to the origin that asked for it.
    async fn follow(&self, method: &Method, path: &str, from: u64) -> Result<Response, RegistryError> {
        let registry_url = self.url(path)?;
        let authorization = self.authorization.read().await.clone();
        let prepare = |mut request: RequestBuilder, _: &Method, url: &Url| {
            if path.starts_with("manifests/") {
                request = request.header(ACCEPT, MANIFEST_TYPES);
            }
            if from > 0 {
                request = request.header(RANGE, format!("bytes={from}-"));
            }
            if is_same_origin(url, &registry_url) { authorization.add_to(request) } else { request }
        };

        let sent = redirect::send(&self.http, method.clone(), registry_url.clone(), prepare).await;
        let has_responded = match &sent {
            // A plain HTTP server answers a TLS handshake with something that is not a TLS message.
            Err(SendError::Http(_) | SendError::Tls { error: rustls::Error::InvalidMessage(_), .. }) => false,
            Ok(_) | Err(_) => true,
        };
        self.has_responded.fetch_or(has_responded, Ordering::Relaxed);
        let response = sent.map_err(|error| self.unreachable(error))?;

        // An anonymous token would make every login look valid, so a login check never requests one.
        let is_login_check = path.is_empty();
        if response.status() != StatusCode::UNAUTHORIZED || self.is_own(&response) || is_login_check {
            return Ok(response);
        }
        let Some(Challenge::Bearer(service)) = Challenge::parse(response.headers()) else { return Ok(response) };
        let other_url = response.url().clone();
        let token = match self.token(&service, &other_url, None, path).await {
            Err(RegistryError::Denied { .. }) => return Ok(response),
            result => result?,
        };

        let prepare_with_token = |request, method: &Method, url: &Url| {
            let request = prepare(request, method, url);
            if is_same_origin(url, &other_url) { request.bearer_auth(&token) } else { request }
        };
        let sent = redirect::send(&self.http, method.clone(), other_url.clone(), prepare_with_token).await;
        sent.map_err(|error| self.unreachable(error))
    }

    /// Returns the URL of a path in the repository, or the URL of the API root if the path is empty.
    fn url(&self, path: &str) -> Result<Url, RegistryError> {
        let url = match path {
            "" => self.endpoint.api_root(),
            path => format!("{}{}/{path}", self.endpoint.api_root(), self.repository),
        };
        url.parse().map_err(|_| RegistryError::invalid_host(self.host()))
    }

    /// Returns `true` if the registry itself sent the response, and `false` if it came from another origin.
    fn is_own(&self, response: &Response) -> bool {
        self.url("").is_ok_and(|url| is_same_origin(&url, response.url()))
    }

    /// Answers a challenge from the registry itself, and stores the authorization for later requests. Returns `false`
    /// if that needs a login and there is none.
    async fn authorize(&self, challenge: Option<Challenge>, path: &str) -> Result<bool, RegistryError> {
        let authorization = match (challenge, &self.login) {
            (Some(Challenge::Bearer(service)), login) => {
                let service = if self.is_push { service.for_push(&self.repository) } else { service };
                Authorization::Bearer(self.token(&service, &self.url("")?, login.as_ref(), path).await?)
            }
            (Some(Challenge::Basic) | None, Some(login)) => Authorization::Basic(login.clone()),
            (Some(Challenge::Basic) | None, None) => return Ok(false),
        };

        *self.authorization.write().await = authorization;
        Ok(true)
    }

    /// Answers the challenge of `/v2/`, if it has one. Some registries hide private repositories from anonymous
    /// clients and ask for a login only there.
    async fn authorize_at_root(&self, path: &str) -> Result<bool, RegistryError> {
        let root = self.send(&Method::GET, "", 0).await.ok();
        let refusal = root.filter(|root| root.status() == StatusCode::UNAUTHORIZED && self.is_own(root));
        let Some(challenge) = refusal.and_then(|refusal| Challenge::parse(refusal.headers())) else { return Ok(false) };

        match self.authorize(Some(challenge.without_scope()), path).await {
            Err(RegistryError::Denied { .. }) if self.login.is_none() => Ok(false),
            result => result,
        }
    }

    /// Fetches a token from the service that the server at `challenger` named in its challenge.
    async fn token(
        &self,
        service: &TokenService,
        challenger: &Url,
        login: Option<&Login>,
        path: &str,
    ) -> Result<String, RegistryError> {
        let unreachable = |cause: &str| {
            let cause = format!("its token service at {} {cause}", service.url.host_str().unwrap_or_default());
            RegistryError::Unreachable { host: self.host().to_owned(), cause }
        };
        if challenger.scheme() == "https" && service.url.scheme() != "https" {
            return Err(unreachable("does not use TLS"));
        }

        let fetch = async {
            let sent = service.request(&self.http, &self.repository, login).await;
            let response =
                sent.map_err(|error| unreachable(&format!("cannot be reached: {}", self.explain(&error))))?;
            if let Some(error) = self.note_delay(&response) {
                return Err(error);
            }
            Ok((response.status(), read_short_body(response).await))
        };
        let fetched = timeout(TOKEN_TIMEOUT, fetch).await;
        let (status, document) = fetched.unwrap_or_else(|_| Err(unreachable("timed out")))?;

        match parse_token(&document) {
            Some(token) if status.is_success() => Ok(token),
            None if status.is_success() => Err(unreachable("returned no token")),
            _ if status.is_server_error() => Err(unreachable(&format!("returned status {}", status.as_u16()))),
            _ => Err(RegistryError::Denied {
                host: self.host().to_owned(),
                what: self.describe(path),
                detail: self.detail(&document).await,
            }),
        }
    }

    /// Converts an unsuccessful response into an error.
    async fn status_error(&self, response: Response, path: &str) -> RegistryError {
        if let Some(error) = self.note_delay(&response) {
            return error;
        }

        let status = response.status();
        let host = self.host().to_owned();
        let what = self.describe(path);

        // Only the origin of another server is shown, because its path, query and error text can contain a signature.
        let is_own = self.is_own(&response);
        let detail = if is_own {
            self.detail(&read_short_body(response).await).await
        } else {
            format!(
                " (redirected to {}, which does not receive your login)",
                response.url().origin().ascii_serialization()
            )
        };

        match status {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN if is_own => RegistryError::Denied { host, what, detail },
            StatusCode::NOT_FOUND => RegistryError::NotFound { host, what },
            _ => RegistryError::Status { host, status: status.as_u16(), what, detail },
        }
    }

    /// If a response tells the client to come back later, remembers the delay and returns the error for it.
    fn note_delay(&self, response: &Response) -> Option<RegistryError> {
        let status = response.status();
        let wait = retry_after::parse(response.headers(), SystemTime::now());
        let error = self.delay_error(status, wait)?;

        if let Some(wait) = wait {
            self.delays.add(self.scope(), status, wait, Instant::now());
        }
        Some(error)
    }

    fn delay_error(&self, status: StatusCode, wait: Option<Duration>) -> Option<RegistryError> {
        let host = self.host().to_owned();
        match (status, wait) {
            (StatusCode::TOO_MANY_REQUESTS, wait) => Some(RegistryError::TooMany { host, wait }),
            (StatusCode::SERVICE_UNAVAILABLE, Some(wait)) => Some(RegistryError::Unavailable { host, wait }),
            _ => None,
        }
    }

    /// Waits for the rest of a short delay that the registry has asked for. Fails at once if the delay is long.
    async fn respect_delay(&self) -> Result<(), RegistryError> {
        let Some((status, wait)) = self.delays.remaining(&self.scope(), Instant::now()) else { return Ok(()) };
        self.has_responded.store(true, Ordering::Relaxed);

        if let Some(error) = self.delay_error(status, Some(wait)).filter(|_| wait > PAUSE_MAX) {
            return Err(error);
        }
        tokio::time::sleep(wait).await;
        Ok(())
    }

    fn scope(&self) -> Scope {
        let username = self.login.as_ref().map(|login| login.username.clone());
        Scope { endpoint: self.endpoint.base(), repository: self.repository.clone(), username }
    }

    /// Formats the message of an error document as ` (message)`.
    ///
    /// Returns an empty string if there is no message, or if the message repeats the password or the token. Errors are
    /// logged and replicated to other nodes.
    async fn detail(&self, document: &[u8]) -> String {
        let refusal = serde_json::from_slice::<ErrorDocument>(document).ok();
        let Some(error) = refusal.and_then(|refusal| refusal.errors.into_iter().next()) else { return String::new() };

        let repeats = |secret: &str| !secret.is_empty() && error.message.contains(secret);
        let repeats_password = self.login.as_ref().is_some_and(|login| repeats(&login.password));
        let repeats_token = matches!(&*self.authorization.read().await, Authorization::Bearer(token) if repeats(token));
        if repeats_password || repeats_token {
            return String::new();
        }

        let printable = error.message.chars().filter(|character| !character.is_control());
        let message: String = printable.take(DETAIL_CHARS_MAX).collect();
        if message.is_empty() { message } else { format!(" ({message})") }
    }

    fn timed_out(&self) -> RegistryError {
        RegistryError::Unreachable { host: self.host().to_owned(), cause: "the request timed out".to_owned() }
    }

    pub(super) fn unreachable(&self, error: SendError) -> RegistryError {
        match error {
            SendError::Http(error) if error.is_timeout() => self.timed_out(),
            error => RegistryError::Unreachable { host: self.host().to_owned(), cause: self.explain(&error) },
        }
    }

    /// Describes a failed request. For common TLS problems, the description includes the fix.
    fn explain(&self, error: &SendError) -> String {
        let SendError::Tls { host, error: cause } = error else { return error.to_string() };
        let registry = self.host();
        let directory = format!("{}/{registry}", certificates::DIRECTORY);

        match cause {
            rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer) => format!(
                "the certificate of {host} is from an unknown CA: copy the CA certificate to {directory}/ca.crt on \
                 each node"
            ),
            rustls::Error::AlertReceived(
                AlertDescription::CertificateRequired | AlertDescription::BadCertificate | AlertDescription::UnknownCA,
            ) => format!("{host} requires a valid client certificate: put client.cert and client.key in {directory}"),
            rustls::Error::InvalidMessage(_) if !self.endpoint.is_insecure => format!(
                "{host} does not use TLS: to allow plain HTTP, start each node with `--insecure-registry {registry}`"
            ),
            _ => error.to_string(),
        }
    }

    /// Describes the resource at a path, for use in messages.
    pub(super) fn describe(&self, path: &str) -> String {
        match path.split_once('/') {
            Some(("manifests", which)) if which.contains(':') => format!("image {}@{which}", self.repository),
            Some(("manifests", which)) => format!("image {}:{which}", self.repository),
            Some(("tags", _)) => format!("repository {}", self.repository),
            Some((_, digest)) => format!("blob {digest} of {}", self.repository),
            None => "its API".to_owned(),
        }
    }
}

fn header<'a>(response: &'a Response, name: &str) -> Option<&'a str> {
    response.headers().get(name)?.to_str().ok()
}

/// Reads up to [`SHORT_DOCUMENT_BYTES_MAX`] bytes of a body. After an error, returns the bytes read so far.
async fn read_short_body(mut response: Response) -> Vec<u8> {
    let mut body = Vec::new();
    while let Ok(Some(chunk)) = response.chunk().await {
        body.extend_from_slice(&chunk[..chunk.len().min(SHORT_DOCUMENT_BYTES_MAX - body.len())]);
        if body.len() == SHORT_DOCUMENT_BYTES_MAX {
            break;
        }
    }
    body
}
