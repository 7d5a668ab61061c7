//! Handles `POST /images/{name}/push`, which uploads images to their registry.

use std::sync::Arc;

use axum::http::HeaderMap;
use axum::response::Response;
use shoal_images::progress::PushProgress;
use shoal_images::registry::Login;
use shoal_images::{Descriptor, ImageSummary, Reference};

use super::progress::{self, Detail, Line, Lines, ProgressMessage, PushedImage, ReportTimes};
use super::{ImageAccess, login, tag};
use crate::http::error::{ApiError, abbreviate};
use crate::http::params::Params;

/// Pushes one tag, or all tags of the repository if the request has no tag.
pub(super) async fn push(
    node: ImageAccess,
    name: &str,
    params: &Params,
    headers: &HeaderMap,
) -> Result<Response, ApiError> {
    let login = login(headers)?;
    let name = tag::with_tag(name, params.text("tag"));
    let wanted = tag::parse(&name)?;
    let has_tag = tag::repository(&name) != name;

    let mut selected = Vec::new();
    for image in super::blocking(&node.images, |images| Ok(images.list())).await? {
        for reference in image.references.iter().filter(|reference| reference.tag().is_some()) {
            if *reference == wanted || !has_tag && reference.familiar_name() == wanted.familiar_name() {
                selected.push((reference.clone(), image.clone()));
            }
        }
    }
    if selected.is_empty() {
        return Err(ApiError::NotFound(format!("An image does not exist locally with the tag: {}", abbreviate(&name))));
    }

    let heading = format!("The push refers to repository [{}/{}]", wanted.domain(), wanted.path());
    progress::follow(move |lines| async move {
        // Sending fails if the client has disconnected, which also cancels the push.
        let _ = lines.send(ProgressMessage::Line(Line::Status { status: heading })).await;
        for (reference, image) in selected {
            tokio::select! {
                pushed = push_tag(&node, &reference, &image, login.as_ref(), &lines) => pushed?,
                () = lines.closed() => break,
            }
        }
        Ok(())
    })
    .await
}

async fn push_tag(
    node: &ImageAccess,
    reference: &Reference,
    image: &ImageSummary,
    login: Option<&Login>,
    lines: &Lines,
) -> Result<(), ApiError> {
    let watcher = lines.downgrade();
    let config = image.config_digest;
    let report_times = parking_lot::Mutex::new(ReportTimes::default());
    let progress: Arc<PushProgress> = Arc::new(move |blob: Descriptor, step| {
        if blob.digest != config {
            progress::offer(&watcher, report_times.lock().push_line(blob, step));
        }
    });

    let pushed = node.sources.registries().push(&node.images, image.digest, reference, login, &progress).await;
    let Descriptor { digest, size_bytes } = pushed.map_err(|error| ApiError::internal(&error))?;
    tag::record_push(node, reference, &image.digest).await?;
    node.events.image("push", &reference.to_string());

    let tag = reference.tag().unwrap_or_default();
    for line in [
        Line::Status { status: format!("{tag}: digest: {digest} size: {size_bytes}") },
        Line::Pushed {
            aux: PushedImage { digest, size: size_bytes, tag: tag.to_owned() },
            progress_detail: Detail::Empty {},
        },
    ] {
        let _ = lines.send(ProgressMessage::Line(line)).await;
    }
    Ok(())
}
