//! Sends requests for one repository to one registry, and handles authorization, retries and size limits.

use std::time::Duration;

use reqwest::{
    Method, RequestBuilder, Response, StatusCode, Url,
    header::{ACCEPT, CONTENT_LENGTH, RANGE, RETRY_AFTER},
    redirect::Policy,
};
use serde::Deserialize;
use tokio::{sync::RwLock, time::timeout};

use super::{
    Resolved,
    authorization::{Authorization, Challenge, TokenService, parse_token},
    credentials::Login,
    endpoint::Endpoint,
    error::RegistryError,
    redirect::{self, SendError, is_same_origin},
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
pub(super) fn http() -> Result<reqwest::Client, RegistryError> {
    let builder = || {
        reqwest::Client::builder()
            .user_agent(USER_AGENT)
            .connect_timeout(CONNECT_TIMEOUT)
            .read_timeout(READ_TIMEOUT)
            .redirect(Policy::none())
    };

    // A machine without root certificates can still use registries over plain HTTP.
    builder().build().or_else(|_| builder().tls_certs_only([]).build()).map_err(RegistryError::Setup)
}

/// The state shared by all requests for one repository at one endpoint.
pub(super) struct Session {
    http: reqwest::Client,
    endpoint: Endpoint,
    repository: String,
    login: Option<Login>,
    /// Timeout for the response to a manifest request. If `None`, only [`READ_TIMEOUT`] applies.
    response_timeout: Option<Duration>,
    authorization: RwLock<Authorization>,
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
    pub(super) fn new(http: reqwest::Client, endpoint: Endpoint, repository: String, login: Option<Login>) -> Self {
        let authorization = RwLock::new(Authorization::None);
        Self { http, endpoint, repository, login, response_timeout: None, authorization }
    }

    /// Sets a timeout for manifest requests, for use when other endpoints remain to be tried.
    pub(super) fn with_response_timeout(self, time: Duration) -> Self {
        Self { response_timeout: Some(time), ..self }
    }

    pub(super) fn host(&self) -> &str {
        &self.endpoint.host
    }

    /// Returns `true` for the registry named in the image reference, and `false` for a mirror.
    pub(super) fn is_origin(&self) -> bool {
        self.endpoint.is_origin
    }

    /// Looks up a manifest's digest with a HEAD request, which registries do not count towards their rate limits.
    pub(super) async fn resolve(&self, which: &str) -> Result<Resolved, RegistryError> {
        let response = self.request(&Method::HEAD, &format!("manifests/{which}"), 0).await?;
        let size_bytes = header(&response, CONTENT_LENGTH.as_str()).and_then(|text| text.parse().ok());
        match header(&response, CONTENT_DIGEST).and_then(|text| text.parse().ok()) {
            Some(digest) => Ok(Resolved { digest, size_bytes }),
            None => {
                let (digest, document) = self.manifest(which, 4 << 20).await?;
                Ok(Resolved { digest, size_bytes: Some(document.len() as u64) })
            }
        }
    }

    /// Fetches a manifest or index by tag or digest, and verifies its digest.
    pub(super) async fn manifest(&self, which: &str, bytes_max: u64) -> Result<(Digest, Vec<u8>), RegistryError> {
        let path = format!("manifests/{which}");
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

    /// Sends a request, authenticates if challenged, and retries after transient errors.
    async fn request(&self, method: &Method, path: &str, from: u64) -> Result<Response, RegistryError> {
        let mut attempts = 0;
        let mut is_authorized = false;
        loop {
            attempts += 1;
            let error = match self.send(method, path, from).await {
                Ok(response) if response.status().is_success() => return Ok(response),
                Ok(response)
                    if response.status() == StatusCode::UNAUTHORIZED && self.is_own(&response) && !is_authorized =>
                {
                    self.authorize(response, path).await?;
                    is_authorized = true;
                    continue;
                }
                Ok(response) => self.status_error(response, path).await,
                Err(error) => error,
            };

            let pause = match &error {
                RegistryError::TooMany { wait: Some(wait), .. } => *wait,
                _ => PAUSE * 2u32.pow(attempts.min(6) - 1),
            };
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

    /// Sends a request once, with the response timeout for manifests if the session has one.
    async fn send(&self, method: &Method, path: &str, from: u64) -> Result<Response, RegistryError> {
        let sending = self.follow(method, path, from);
        match self.response_timeout.filter(|_| path.starts_with("manifests/")) {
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

    /// Answers a challenge from the registry itself, and stores the authorization for later requests.
    async fn authorize(&self, refusal: Response, path: &str) -> Result<(), RegistryError> {
        let authorization = match (Challenge::parse(refusal.headers()), &self.login) {
            (Some(Challenge::Bearer(service)), login) => {
                Authorization::Bearer(self.token(&service, refusal.url(), login.as_ref(), path).await?)
            }
            (Some(Challenge::Basic) | None, Some(login)) => Authorization::Basic(login.clone()),
            (Some(Challenge::Basic) | None, None) => return Err(self.status_error(refusal, path).await),
        };

        *self.authorization.write().await = authorization;
        Ok(())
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
            let response = sent.map_err(|error| unreachable(&format!("cannot be reached: {error}")))?;
            Ok((response.status(), read_short_body(response).await))
        };
        let fetched = timeout(TOKEN_TIMEOUT, fetch).await;
        let (status, document) = fetched.unwrap_or_else(|_| Err(unreachable("timed out")))?;

        match parse_token(&document) {
            Some(token) if status.is_success() => Ok(token),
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
        let status = response.status();
        let host = self.host().to_owned();
        let what = self.describe(path);
        let wait = header(&response, RETRY_AFTER.as_str()).and_then(|text| text.parse().ok()).map(Duration::from_secs);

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
            StatusCode::TOO_MANY_REQUESTS => RegistryError::TooMany { host, wait },
            _ => RegistryError::Status { host, status: status.as_u16(), what, detail },
        }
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
            error => RegistryError::Unreachable { host: self.host().to_owned(), cause: error.to_string() },
        }
    }

    /// Describes the resource at a path, for use in messages.
    pub(super) fn describe(&self, path: &str) -> String {
        match path.split_once('/') {
            Some(("manifests", which)) if which.contains(':') => format!("image {}@{which}", self.repository),
            Some(("manifests", which)) => format!("image {}:{which}", self.repository),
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
