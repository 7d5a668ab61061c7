//! Handles `POST /images/create?fromSrc=…`, which creates an image from an archive of a file system.

use axum::body::Body;
use axum::response::Response;
use bollard::models::ContainerConfig;

use super::draft::Draft;
use super::progress::{Line, ProgressMessage, respond};
use super::{ImageAccess, upload};
use crate::http::body::drain;
use crate::http::error::{ApiError, with_causes};
use crate::http::params::Params;

/// Imports the request body if `source` is `-`, and otherwise the archive at that URL.
pub(super) async fn import(
    node: &ImageAccess,
    source: &str,
    params: &Params,
    body: Body,
) -> Result<Response, ApiError> {
    // A URL can contain credentials, so it is not recorded in the image.
    let default_comment = if source == "-" { "Imported from -" } else { "Imported from a URL" };
    let comment = params.text("message").unwrap_or(default_comment);
    let draft = super::require_own_platform(params, "importing")
        .and_then(|()| Draft::read(params, ContainerConfig::default(), comment));
    let draft = match draft {
        Ok(draft) => draft,
        Err(error) => {
            drain(body).await;
            return Err(error);
        }
    };

    let body = if source == "-" { body } else { upload::download(node, "fromSrc", source).await? };
    let mut archive = upload::reader(body);
    let staged = super::blocking(&node.images, move |images| {
        let staged = images.stage_archive(&mut archive);
        upload::discard(archive);
        staged.map_err(|error| ApiError::BadRequest(format!("cannot import the archive: {}", with_causes(&error))))
    });

    let (layer, diff_id) = staged.await?;
    let id = draft.finish(node, None, layer, diff_id).await?;
    node.events.image("import", &id.to_string());
    respond(futures::stream::iter([ProgressMessage::Line(Line::Status { status: id.to_string() })])).await
}
