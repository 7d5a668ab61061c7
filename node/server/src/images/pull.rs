//! Handles `POST /images/create`, which pulls an image from its registry or other nodes and streams the progress.

use std::sync::Arc;

use axum::http::HeaderMap;
use axum::response::Response;
use shoal_engine::images::sources::PullError;
use shoal_images::Reference;
use shoal_images::progress::Step;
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
    let (sender, lines) = mpsc::unbounded_channel();
    trace::spawn(pull(node, reference, login, sender));
    answer(lines).await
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
    node: ImageAccess,
    reference: Reference,
    login: Option<Login>,
    lines: mpsc::UnboundedSender<ProgressMessage>,
) {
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
    match pulled {
        Ok((digest, is_newer)) => {
            node.events.image("pull", &reference.to_string());
            send(ProgressMessage::Line(Line::Status { status: format!("Digest: {digest}") }));
            let what = if is_newer { "Downloaded newer image for" } else { "Image is up to date for" };
            send(ProgressMessage::Line(Line::Status { status: format!("Status: {what} {reference}") }));
        }
        // Return 404 as Docker Engine does. On a 401, clients prompt for credentials, which makes scripts hang.
        // Client libraries recognise a missing image by the first words.
        Err(PullError::Denied(text) | PullError::NotFound(text)) => {
            send(ProgressMessage::Failed(ApiError::NotFound(format!("No such image: {reference}: {text}"))));
        }
        Err(error) => send(ProgressMessage::Failed(error.into())),
    }
}

impl From<PullError> for ApiError {
    fn from(error: PullError) -> Self {
        match error {
            PullError::NotFound(text) | PullError::AtWorkers(text) => Self::NotFound(text),
            PullError::Denied(text) => Self::Denied(text),
            PullError::Outdated(text) => Self::Conflict(text),
            PullError::Failed(text) => Self::Internal(text),
        }
    }
}
