//! `POST /images/create`: an image from its registry, or from the nodes that have it, told as it comes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use axum::Json;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use base64::Engine as _;
use base64::alphabet::URL_SAFE;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use serde::Deserialize;
use serde_json::{Value, json};
use shoal_images::progress::Step;
use shoal_images::registry::Login;
use shoal_images::{Digest, Reference};
use tokio::sync::mpsc;

use super::progress::{LINE_INTERVAL, ProgressMessage, answer};
use crate::api::NodeHandle;
use crate::api::http::body::Parsed;
use crate::api::http::error::{ApiError, shown};
use crate::api::http::params::Params;
use crate::images::sources::PullError;
use shoal_api::units::progress_bar;

/// Longest header with a login, in bytes.
const LOGIN_BYTES_MAX: usize = 64 << 10;
/// Characters of the bar that Docker's client shows.
const BAR_CHARS: u64 = 50;
/// Characters of a digest by which Docker names a layer.
const ID_CHARS: usize = 12;

/// A login as Docker's clients send it.
#[derive(Deserialize, serde::Serialize)]
pub(crate) struct DockerLogin {
    #[serde(default)]
    username: Option<String>,
    #[serde(default)]
    password: Option<String>,
    #[serde(default)]
    serveraddress: Option<String>,
    #[serde(default)]
    email: Option<String>,
    #[serde(default)]
    identitytoken: Option<String>,
    #[serde(default)]
    registrytoken: Option<String>,
    #[serde(default)]
    auth: Option<String>,
}

impl DockerLogin {
    fn login(self) -> Result<Option<Login>, ApiError> {
        let given = |text: Option<String>| text.filter(|text| !text.is_empty());
        if given(self.registrytoken).is_some() {
            let why = "registrytoken is not supported: log in with a password, an access token or an identity token";
            return Err(ApiError::BadRequest(why.to_owned()));
        }
        let of_user = |username| Login { username, password: self.password.unwrap_or_default() };
        Ok(given(self.identitytoken).map(Login::identity_token).or_else(|| given(self.username).map(of_user)))
    }
}

/// Returns the login of a request's `X-Registry-Auth`, if it has one.
pub(crate) fn login(headers: &HeaderMap) -> Result<Option<Login>, ApiError> {
    let wrong = || ApiError::BadRequest("invalid X-Registry-Auth: expected base64url of a JSON object".to_owned());
    let Some(value) = headers.get("x-registry-auth") else { return Ok(None) };
    // Clients differ in padding.
    let config = GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
    let engine = GeneralPurpose::new(&URL_SAFE, config);
    let bytes = Some(value.as_bytes()).filter(|bytes| bytes.len() <= LOGIN_BYTES_MAX).ok_or_else(wrong)?;
    let bytes = engine.decode(bytes).map_err(|_| wrong())?;
    if bytes.is_empty() {
        return Ok(None);
    }
    serde_json::from_slice::<DockerLogin>(&bytes).map_err(|_| wrong())?.login()
}

/// `POST /auth`: whether a registry takes a login.
pub(crate) async fn check_login(
    State(node): State<NodeHandle>,
    Parsed(asked): Parsed<DockerLogin>,
) -> Result<Json<Value>, ApiError> {
    let registry = asked.serveraddress.clone().unwrap_or_default();
    let registry = registry.split_once("://").map_or(registry.as_str(), |(_, rest)| rest);
    let registry = match registry.split('/').next() {
        Some("") | None => "docker.io",
        Some(registry) => registry,
    };
    let login =
        asked.login()?.ok_or_else(|| ApiError::BadRequest("a user name and a password are needed".to_owned()))?;
    node.sources.check_login(registry.to_owned(), login).await.map_err(ApiError::from)?;
    Ok(Json(json!({ "Status": "Login Succeeded", "IdentityToken": "" })))
}

/// `POST /images/create?fromImage=NAME&tag=TAG_OR_DIGEST`
pub(crate) async fn create(
    State(node): State<NodeHandle>,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    if params.text("fromSrc").is_some() {
        return Err(ApiError::NotSupported("docker import".to_owned()));
    }
    let reference = reference(&params)?;
    if let Some(platform) = params.text("platform").filter(|platform| !is_ours(platform)) {
        return Err(ApiError::NotSupported(format!("pulling for another platform ({})", shown(platform))));
    }
    let login = login(&headers)?;
    let (sender, lines) = mpsc::unbounded_channel();
    tokio::spawn(pull(node, reference, login, sender));
    answer(lines).await
}

fn reference(params: &Params) -> Result<Reference, ApiError> {
    let name = params.text("fromImage").ok_or_else(|| ApiError::BadRequest("fromImage is missing".to_owned()))?;
    let wanted = match params.text("tag") {
        Some(digest) if digest.contains(':') => format!("{name}@{digest}"),
        Some(tag) => format!("{name}:{tag}"),
        None => name.to_owned(),
    };
    wanted.parse().map_err(|error| ApiError::BadRequest(format!("invalid image name {:?}: {error}", shown(&wanted))))
}

fn is_ours(platform: &str) -> bool {
    let own = format!("linux/{}", crate::sys::host::architecture());
    platform == own || platform.strip_prefix(&own).is_some_and(|variant| variant.starts_with('/'))
}

async fn pull(
    node: NodeHandle,
    reference: Reference,
    login: Option<Login>,
    lines: mpsc::UnboundedSender<ProgressMessage>,
) {
    // A client that went away need not be told; the pull goes on, as with Docker's engine.
    let tell = {
        let lines = lines.clone();
        move |value: Value| drop(lines.send(ProgressMessage::Line(value)))
    };
    let report_times = Arc::new(parking_lot::Mutex::new(ReportTimes::default()));
    let progress = {
        let (tell, report_times) = (tell.clone(), Arc::clone(&report_times));
        Arc::new(move |step: Step| {
            let mut report_times = report_times.lock();
            report_times.message(step).into_iter().for_each(&tell);
        })
    };
    let pulled = node.sources.pull(reference.clone(), login, progress).await;
    node.images_changed.notify_one();
    match pulled {
        Ok((digest, is_newer)) => {
            node.events.image("pull", &reference.to_string());
            tell(json!({ "status": format!("Digest: {digest}") }));
            let what = if is_newer { "Downloaded newer image for" } else { "Image is up to date for" };
            tell(json!({ "status": format!("Status: {what} {reference}") }));
        }
        // As Docker's engine has it. At a 401 its clients would ask for a name and a password, and wait for them for
        // ever where nobody is.
        Err(PullError::Denied(text)) => drop(lines.send(ProgressMessage::Failed(ApiError::NotFound(text)))),
        Err(error) => drop(lines.send(ProgressMessage::Failed(error.into()))),
    }
}

impl From<PullError> for ApiError {
    fn from(error: PullError) -> Self {
        match error {
            PullError::NotFound(text) | PullError::AtWorkers(text) => Self::NotFound(text),
            PullError::Denied(text) => Self::Denied(text),
            PullError::Failed(text) => Self::Internal(text),
        }
    }
}

/// When progress of each blob was last reported.
#[derive(Default)]
struct ReportTimes(HashMap<Digest, Instant>);

impl ReportTimes {
    /// Returns Docker's words for what happened, unless the last ones are too recent.
    fn message(&mut self, step: Step) -> Option<Value> {
        let line = |digest: Digest, status: &str| json!({ "status": status, "progressDetail": {}, "id": id(digest) });
        match step {
            Step::Wanted(digest) => Some(line(digest, "Pulling fs layer")),
            Step::Exists(digest) => Some(line(digest, "Already exists")),
            Step::Complete(digest) => Some(line(digest, "Pull complete")),
            Step::Downloading { digest, done_bytes, total_bytes } => {
                let is_due = self.0.get(&digest).is_none_or(|last| last.elapsed() >= LINE_INTERVAL);
                if !is_due && done_bytes < total_bytes {
                    return None;
                }
                self.0.insert(digest, Instant::now());
                Some(json!({
                    "status": "Downloading", "id": id(digest), "progress": progress_bar(done_bytes, total_bytes, BAR_CHARS),
                    "progressDetail": { "current": done_bytes, "total": total_bytes },
                }))
            }
        }
    }
}

fn id(digest: Digest) -> String {
    digest.hex()[..ID_CHARS].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_is_read_whatever_the_padding() {
        let headers = |text: &str| HeaderMap::from_iter([("x-registry-auth".parse().unwrap(), text.parse().unwrap())]);
        // {"username":"a","password":"b"} and {}
        for text in ["eyJ1c2VybmFtZSI6ImEiLCJwYXNzd29yZCI6ImIifQ==", "eyJ1c2VybmFtZSI6ImEiLCJwYXNzd29yZCI6ImIifQ"] {
            let found = login(&headers(text)).unwrap().unwrap();
            assert_eq!((found.username.as_str(), found.password.as_str()), ("a", "b"));
        }
        assert_eq!(login(&headers("e30=")).unwrap(), None);
        assert_eq!(login(&HeaderMap::new()).unwrap(), None);
        for text in ["!", "AAAA", &"e".repeat(100_000)] {
            assert!(login(&headers(text)).is_err());
        }
    }

    #[test]
    fn an_identity_token_counts_before_the_name_beside_it_and_a_registrys_is_refused() {
        let login = |text: Value| serde_json::from_value::<DockerLogin>(text).unwrap().login();
        let token = login(json!({ "username": "a", "password": "", "identitytoken": "t" })).unwrap();
        assert_eq!(token, Some(Login::identity_token("t".to_owned())));
        let named = login(json!({ "username": "a", "password": "b", "identitytoken": "", "registrytoken": "" }));
        assert_eq!(named.unwrap().unwrap().username, "a");
        let refused = login(json!({ "username": "a", "registrytoken": "t" })).unwrap_err().to_string();
        assert!(refused.contains("registrytoken"), "{refused}");
    }

    #[test]
    fn progress_is_told_as_dockers_client_expects_it() {
        let mut report_times = ReportTimes::default();
        let digest = Digest::of(b"x");
        let step = |done_bytes| Step::Downloading { digest, done_bytes, total_bytes: 1000 };
        let line = report_times.message(step(500)).unwrap();
        assert_eq!(line["progressDetail"], json!({ "current": 500, "total": 1000 }));
        assert_eq!(line["id"].as_str().unwrap().len(), ID_CHARS);
        assert!(line["progress"].as_str().unwrap().starts_with(&format!("[{}>{}] ", "=".repeat(25), " ".repeat(25))));
        assert!(report_times.message(step(501)).is_none(), "not more often than somebody can read");
        assert!(report_times.message(step(1000)).is_some());
    }
}
