//! A conversation with one registry about one repository: requests, authorization, retries, and limits on answers.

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

/// How long connecting may take.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(10);
/// How long a registry may be silent in the middle of an answer.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// How long a token service may take to answer.
const TOKEN_TIME_MAX: Duration = Duration::from_secs(30);
/// Most attempts of a request, if the error may be temporary.
const ATTEMPTS_MAX: u32 = 4;
/// The first pause between attempts. Each further one is twice as long.
const PAUSE: Duration = Duration::from_millis(250);
/// The longest pause that a registry may ask for. Beyond it the request fails.
const PAUSE_MAX: Duration = Duration::from_secs(20);
/// Most bytes that are read of an error document or a token.
const SHORT_DOCUMENT_BYTES_MAX: usize = 64 << 10;
/// Most characters of a registry's error in a message.
const DETAIL_CHARS_MAX: usize = 200;

const MANIFEST_TYPES: &str = "application/vnd.oci.image.index.v1+json, \
     application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.oci.image.manifest.v1+json, \
     application/vnd.docker.distribution.manifest.v2+json";

/// The header by which registries name what they send.
const CONTENT_DIGEST: &str = "docker-content-digest";
const USER_AGENT: &str = concat!("shoal/", env!("CARGO_PKG_VERSION"));

/// Creates the HTTP client. It follows no redirects, because [`redirect::send`] does that.
pub(super) fn http() -> Result<reqwest::Client, RegistryError> {
    let builder = || {
        reqwest::Client::builder()
            .user_agent(USER_AGENT)
            .connect_timeout(CONNECT_TIME_MAX)
            .read_timeout(SILENCE_MAX)
            .redirect(Policy::none())
    };

    // A machine without root certificates can still use registries over plain HTTP.
    builder().build().or_else(|_| builder().tls_certs_only([]).build()).map_err(RegistryError::Setup)
}

/// A conversation with one registry.
pub(super) struct Session {
    http: reqwest::Client,
    endpoint: Endpoint,
    repository: String,
    login: Option<Login>,
    /// How long a manifest may take. `None`: as long as the registry is not silent for [`SILENCE_MAX`].
    answer_time_max: Option<Duration>,
    authorization: RwLock<Authorization>,
}

#[derive(Deserialize)]
struct Refusal {
    errors: Vec<RefusalError>,
}

#[derive(Deserialize)]
struct RefusalError {
    #[serde(default)]
    message: String,
}

impl Session {
    pub(super) fn new(http: reqwest::Client, endpoint: Endpoint, repository: String, login: Option<Login>) -> Self {
        let authorization = RwLock::new(Authorization::None);
        Self { http, endpoint, repository, login, answer_time_max: None, authorization }
    }

    /// Limits the time that a manifest may take, for registries that are not the only ones to ask.
    pub(super) fn with_answer_time_max(self, time: Duration) -> Self {
        Self { answer_time_max: Some(time), ..self }
    }

    pub(super) fn host(&self) -> &str {
        &self.endpoint.host
    }

    /// Returns `true` if this is the registry that the image's name refers to, `false` if it is a mirror.
    pub(super) fn is_origin(&self) -> bool {
        self.endpoint.is_origin
    }

    /// Asks for the digest of a manifest, by a request that registries do not count against their limits.
    pub(super) async fn resolve(&self, which: &str) -> Result<Resolved, RegistryError> {
        let answer = self.request(&Method::HEAD, &format!("manifests/{which}"), 0).await?;
        let size_bytes = header(&answer, CONTENT_LENGTH.as_str()).and_then(|text| text.parse().ok());
        match header(&answer, CONTENT_DIGEST).and_then(|text| text.parse().ok()) {
            Some(digest) => Ok(Resolved { digest, size_bytes }),
            None => {
                let (digest, document) = self.manifest(which, 4 << 20).await?;
                Ok(Resolved { digest, size_bytes: Some(document.len() as u64) })
            }
        }
    }

    /// Fetches a manifest or index by tag or digest, verified.
    pub(super) async fn manifest(&self, which: &str, bytes_max: u64) -> Result<(Digest, Vec<u8>), RegistryError> {
        let path = format!("manifests/{which}");
        let mut answer = self.request(&Method::GET, &path, 0).await?;
        let mut document = Vec::new();
        while let Some(chunk) = answer.chunk().await.map_err(|error| self.unreachable(error.into()))? {
            if (document.len() + chunk.len()) as u64 > bytes_max {
                let bytes = answer.content_length().unwrap_or(bytes_max + 1).max(bytes_max + 1);
                return Err(DocumentError::TooLong { what: "manifest", bytes, max: bytes_max }.into());
            }
            document.extend_from_slice(&chunk);
        }
        let found = Digest::of(&document);
        let named = header(&answer, CONTENT_DIGEST).and_then(|text| text.parse().ok());
        let expected = which.parse::<Digest>().ok().or(named);
        if expected.is_some_and(|expected| expected != found) {
            return Err(RegistryError::Digest { host: self.host().to_owned(), what: self.what(&path), found });
        }
        Ok((found, document))
    }

    /// Opens a blob from byte `from` on.
    pub(super) async fn blob(&self, digest: &Digest, from: u64) -> Result<Response, RegistryError> {
        self.request(&Method::GET, &format!("blobs/{digest}"), from).await
    }

    /// Checks that the registry accepts the login.
    pub(super) async fn check(&self) -> Result<(), RegistryError> {
        self.request(&Method::GET, "", 0).await.map(drop)
    }

    /// Makes a request, and repeats it after temporary errors.
    async fn request(&self, method: &Method, path: &str, from: u64) -> Result<Response, RegistryError> {
        let (mut attempts, mut is_authorized) = (0, false);
        loop {
            attempts += 1;
            let error = match self.send(method, path, from).await {
                Ok(answer) if answer.status().is_success() => return Ok(answer),
                Ok(answer) if answer.status() == StatusCode::UNAUTHORIZED && self.is_own(&answer) && !is_authorized => {
                    self.authorize(answer, path).await?;
                    is_authorized = true;
                    continue;
                }
                Ok(answer) => self.refused(answer, path).await,
                Err(error) => error,
            };
            let pause = match &error {
                RegistryError::TooMany { wait: Some(wait), .. } => *wait,
                _ => PAUSE * 2u32.pow(attempts.min(6) - 1),
            };
            // A registry that cannot be reached will not be there a second later, and there may be others to ask.
            let is_unreachable = matches!(&error, RegistryError::Unreachable { .. }) && from == 0;
            let attempts_max = match is_unreachable {
                true if self.is_origin() => 2,
                true => 1,
                false => ATTEMPTS_MAX,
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
        match self.answer_time_max.filter(|_| path.starts_with("manifests/")) {
            Some(time) => timeout(time, sending).await.map_err(|_| self.silent())?,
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
        url.parse().map_err(|_| RegistryError::no_such(self.host()))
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
            (Some(Challenge::Basic) | None, None) => return Err(self.refused(refusal, path).await),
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
            Ok((response.status(), beginning(response).await))
        };
        let fetched = timeout(TOKEN_TIME_MAX, fetch).await;
        let (status, document) = fetched.unwrap_or_else(|_| Err(unreachable("does not answer in time")))?;

        match parse_token(&document) {
            Some(token) if status.is_success() => Ok(token),
            _ if status.is_server_error() => Err(unreachable(&format!("answers {}", status.as_u16()))),
            _ => Err(RegistryError::Denied {
                host: self.host().to_owned(),
                what: self.what(path),
                detail: self.detail(&document).await,
            }),
        }
    }

    /// Converts an unsuccessful response into an error.
    async fn refused(&self, response: Response, path: &str) -> RegistryError {
        let status = response.status();
        let host = self.host().to_owned();
        let what = self.what(path);
        let wait = header(&response, RETRY_AFTER.as_str()).and_then(|text| text.parse().ok()).map(Duration::from_secs);

        // Only the origin of another server is shown, because its path, query and error text can contain a signature.
        let is_own = self.is_own(&response);
        let detail = if is_own {
            self.detail(&beginning(response).await).await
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
        let refusal = serde_json::from_slice::<Refusal>(document).ok();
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

    fn silent(&self) -> RegistryError {
        RegistryError::Unreachable { host: self.host().to_owned(), cause: "it does not answer in time".to_owned() }
    }

    pub(super) fn unreachable(&self, error: SendError) -> RegistryError {
        match error {
            SendError::Http(error) if error.is_timeout() => self.silent(),
            error => RegistryError::Unreachable { host: self.host().to_owned(), cause: error.to_string() },
        }
    }

    /// Returns the thing that a path refers to, for messages.
    pub(super) fn what(&self, path: &str) -> String {
        match path.split_once('/') {
            Some(("manifests", which)) if which.contains(':') => format!("image {}@{which}", self.repository),
            Some(("manifests", which)) => format!("image {}:{which}", self.repository),
            Some((_, digest)) => format!("blob {digest} of {}", self.repository),
            None => "its users".to_owned(),
        }
    }
}

fn header<'a>(answer: &'a Response, name: &str) -> Option<&'a str> {
    answer.headers().get(name)?.to_str().ok()
}

/// Reads the beginning of a body. Stops at an error.
async fn beginning(mut answer: Response) -> Vec<u8> {
    let mut body = Vec::new();
    while let Ok(Some(chunk)) = answer.chunk().await {
        body.extend_from_slice(&chunk[..chunk.len().min(SHORT_DOCUMENT_BYTES_MAX - body.len())]);
        if body.len() == SHORT_DOCUMENT_BYTES_MAX {
            break;
        }
    }
    body
}
