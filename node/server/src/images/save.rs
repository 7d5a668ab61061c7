//! Handles `GET /images/get?names=…` and `GET /images/{name}/get`, which export images in `docker save` format.

use std::io;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::{Uri, header};
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use shoal_images::{Digest, ImageHold, Reference};
use tokio::sync::oneshot;
use tokio_util::io::{ReaderStream, SyncIoBridge};

use super::ImageAccess;
use crate::http::error::{ApiError, with_causes};
use crate::http::trace;

/// Size of the output buffer.
const BUFFER_BYTES: usize = 1 << 20;
/// Maximum number of images in one archive. Loading has the same limit.
const IMAGES_MAX: usize = 256;

/// `GET /images/get`. Docker repeats the `names` parameter for each image.
pub(crate) async fn save(State(node): State<ImageAccess>, uri: Uri) -> Result<Response, ApiError> {
    let axum::extract::Query(pairs): axum::extract::Query<Vec<(String, String)>> =
        axum::extract::Query::try_from_uri(&uri).map_err(|error| ApiError::BadRequest(error.body_text()))?;
    let names = pairs.into_iter().filter(|(key, _)| key == "names").map(|(_, name)| name);
    answer(&node, names.collect()).await
}

/// Streams the archive. All images are resolved before the first byte is sent.
pub(super) async fn answer(node: &ImageAccess, names: Vec<String>) -> Result<Response, ApiError> {
    if names.is_empty() || names.len() > IMAGES_MAX {
        return Err(ApiError::BadRequest(format!("specify between 1 and {IMAGES_MAX} images to save")));
    }

    let chosen: Vec<(Digest, Option<Reference>)> = super::blocking(&node.images, move |images| {
        let chosen = names.iter().map(|name| {
            let digest = super::resolve(images, name)?;
            let image = images.image(&digest).map_err(|error| ApiError::internal(&error))?;
            let named = name
                .parse::<Reference>()
                .ok()
                .filter(|name| name.digest().is_some() || image.references.contains(name));
            Ok((digest, named.and_then(|name| name.without_digest())))
        });
        chosen.collect()
    })
    .await?;

    let images = Arc::clone(&node.images);
    let (archive, sender) = tokio::io::duplex(BUFFER_BYTES);
    let (done, end) = oneshot::channel();
    trace::spawn_blocking(move || {
        // Protect the images from concurrent removal and pruning.
        let _held: Vec<ImageHold> = chosen.iter().map(|(digest, _)| ImageHold::new(&images, *digest)).collect();
        let mut writer = io::BufWriter::with_capacity(BUFFER_BYTES, SyncIoBridge::new(sender));
        let saved = images.save(&chosen, &mut writer).and_then(|()| Ok(io::Write::flush(&mut writer)?));
        if let Err(error) = &saved {
            tracing::warn!(error = with_causes(error), "cannot finish saving an image");
        }
        // Sending fails if the client has disconnected.
        let _ = done.send(saved.map_err(io::Error::other));
    });

    // End the stream with the error, so that the client does not mistake a partial archive for a complete one.
    let end = futures::stream::once(end).filter_map(|end| {
        let failure = end.unwrap_or_else(|gone| Err(io::Error::other(gone))).err();
        std::future::ready(failure.map(Err::<bytes::Bytes, _>))
    });

    let body = Body::from_stream(ReaderStream::with_capacity(archive, BUFFER_BYTES).chain(end));
    Ok(([(header::CONTENT_TYPE, "application/x-tar")], body).into_response())
}
