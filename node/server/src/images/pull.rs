//! Handles `POST /images/create`, which pulls an image from its registry or other nodes and streams the progress.

use std::sync::Arc;

use axum::http::HeaderMap;
use axum::http::header::USER_AGENT;
use axum::response::Response;
use shoal_engine::images::sources::{Lookup, PullError, Pulled};
use shoal_images::Reference;
use shoal_images::progress::{Progress, Step};
use shoal_images::registry::Login;
use tokio::sync::mpsc;

use super::ImageAccess;
use super::progress::{Line, ProgressMessage, ReportTimes, answer};
use crate::http::error::ApiError;
use crate::http::params::Params;
use crate::http::trace;

/// `POST /images/create?fromImage=NAME&tag=TAG_OR_DIGEST`
pub(super) async fn start(node: ImageAccess, params: &Params, headers: &HeaderMap) -> Result<Response, ApiError> {
    let reference = reference(params)?;
    super::require_own_platform(params, "pulling")?;

    let login = super::login(headers)?;
    let references = if wants_all_tags(params, headers) {
        all_tags(&node, &reference, login.clone()).await?
    } else {
        vec![reference]
    };

    let (sender, lines) = mpsc::unbounded_channel();
    trace::spawn(async move {
        for reference in references {
            if let Err(error) = pull(&node, &reference, login.clone(), sender.clone()).await {
                let _ = sender.send(ProgressMessage::Failed(refusal(&reference, error)));
                break;
            }
        }
    });
    answer(lines).await
}

/// Docker's own clients omit the tag only to ask for all tags. Scripts and earlier `shoal` clients mean `latest`.
fn wants_all_tags(params: &Params, headers: &HeaderMap) -> bool {
    let agent = headers.get(USER_AGENT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let is_docker = agent.starts_with("Docker-Client/") || agent.starts_with("docker-sdk-python/");
    is_docker
        && params.text("tag").is_none()
        && params.text("fromImage").is_some_and(|name| super::tag::repository(name) == name)
}

async fn all_tags(node: &ImageAccess, reference: &Reference, login: Option<Login>) -> Result<Vec<Reference>, ApiError> {
    let tags = node.sources.tags(reference.clone(), login).await.map_err(|error| refusal(reference, error))?;
    let repository = reference.familiar_name();

    // The list comes from the registry, and must not lead to another repository.
    let tags = tags.iter().filter(|tag| !tag.contains('/'));
    tags.map(|tag| super::tag::parse(&format!("{repository}:{tag}"))).collect()
}

fn reference(params: &Params) -> Result<Reference, ApiError> {
    let name = params.text("fromImage").ok_or_else(|| ApiError::BadRequest("fromImage is missing".to_owned()))?;
    let wanted = match params.text("tag") {
        Some(digest) if digest.contains(':') => format!("{name}@{digest}"),
        tag => super::tag::with_tag(name, tag),
    };
    super::parse_name(&wanted)
}

async fn pull(
    node: &ImageAccess,
    reference: &Reference,
    login: Option<Login>,
    lines: mpsc::UnboundedSender<ProgressMessage>,
) -> Result<(), PullError> {
    // Send errors are ignored. As in Docker Engine, the pull continues after the client disconnects.
    let send = move |message| {
        let _ = lines.send(message);
    };

    let report_times = parking_lot::Mutex::new(ReportTimes::default());
    let progress = {
        let send = send.clone();
        Arc::new(move |step: Step| {
            let mut report_times = report_times.lock();
            if let Some(line) = report_times.pull_line(step) {
                send(ProgressMessage::Line(line));
            }
        })
    };

    let pulled = node.sources.pull(reference.clone(), login, progress).await;
    node.images_changed.notify_one();
    let Pulled { digest, is_newer, warning } = pulled?;

    node.events.image("pull", &reference.to_string());
    if let Some(warning) = &warning {
        send(ProgressMessage::Line(Line::Status { status: format!("WARNING: {warning}") }));
    }
    send(ProgressMessage::Line(Line::Status { status: format!("Digest: {digest}") }));
    let what = if is_newer || warning.is_some() { "Downloaded newer image for" } else { "Image is up to date for" };
    send(ProgressMessage::Line(Line::Status { status: format!("Status: {what} {reference}") }));
    Ok(())
}

/// Pulls the base image of a build. Unless it must be `fresh`, the cluster's image serves if the registry fails.
pub(super) async fn base_image(
    node: &ImageAccess,
    reference: &Reference,
    login: Option<Login>,
    progress: Arc<Progress>,
    fresh: bool,
) -> Result<Pulled, ApiError> {
    match node.sources.pull(reference.clone(), login.clone(), Arc::clone(&progress)).await {
        Err(error) if !fresh && reference.digest().is_none() => {
            let (digest, warning) =
                node.sources.find(reference.clone(), login.clone(), Lookup::REGISTRY).await.map_err(|_| error)?;
            let pinned = super::parse_name(&format!("{reference}@{digest}"))?;
            Ok(Pulled { warning, ..node.sources.pull(pinned, login, progress).await? })
        }
        pulled => Ok(pulled?),
    }
}

/// Gives this node the cluster's own image with this name, so that a registry's image is not pulled in its place.
pub(super) async fn fetch_own(node: &ImageAccess, name: &str) -> Result<(), ApiError> {
    // An invalid name is reported by the lookup that follows.
    let Ok(reference) = name.parse() else { return Ok(()) };
    Ok(node.sources.fetch_own(reference).await?)
}

/// Like [`fetch_own`], but keeps an image that this node has. Clients pull an image that a new container lacks.
pub(crate) async fn fetch_own_if_missing(node: &ImageAccess, name: &str) -> Result<(), ApiError> {
    if node.images.resolve(name).is_some() { Ok(()) } else { fetch_own(node, name).await }
}

fn refusal(reference: &Reference, error: PullError) -> ApiError {
    match error {
        // Return 404 as Docker Engine does. On a 401, clients prompt for credentials, which makes scripts hang.
        // Client libraries recognise a missing image by the first words.
        PullError::Denied(text) | PullError::NotFound(text) => {
            ApiError::NotFound(format!("No such image: {reference}: {text}"))
        }
        error => error.into(),
    }
}

impl From<PullError> for ApiError {
    fn from(error: PullError) -> Self {
        match error {
            PullError::NotFound(text) | PullError::AtWorkers(text) => Self::NotFound(text),
            PullError::Denied(text) => Self::Denied(text),
            PullError::Undecided(text) => Self::Conflict(text),
            PullError::Failed(text) => Self::Internal(text),
        }
    }
}
