//! Handles the endpoints that check and run a volume move.

use std::convert::Infallible;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use shoal_api::storage::{MoveEvent, PlannedMove};
use shoal_api::volumes::PlaceVolume;
use shoal_operations::volumes::VolumeAccess;
use shoal_operations::volumes::move_check::{self, CheckedMove, MoveRefusal};
use shoal_operations::volumes::relocate::start;

use super::parse;
use crate::http::body::Parsed;
use crate::http::error::ApiError;
use crate::http::params::{Params, Segment};
use crate::lookup;

/// `GET /shoal/volumes/{name}/relocation?node=NODE&force=1`: checks a move. Without `node`, chooses a destination.
pub(crate) async fn check(
    State(node): State<VolumeAccess>,
    Segment(name): Segment,
    params: Params,
) -> Result<Json<PlannedMove>, ApiError> {
    let checked = check_request(&node, &name, params.text("node"), params.flag("force")).await?;
    Ok(Json(checked.summary(&node.cluster.views())))
}

/// `POST /shoal/volumes/{name}/relocation?node=NODE&force=1`: moves the volumes, and reports progress as JSON lines.
pub(crate) async fn stream(
    State(node): State<VolumeAccess>,
    Segment(name): Segment,
    params: Params,
) -> Result<impl IntoResponse, ApiError> {
    let checked = check_request(&node, &name, params.text("node"), params.flag("force")).await?;
    let lines = futures::stream::unfold(start(node, checked), async |mut events| {
        let line = format!("{}\n", serde_json::json!(events.recv().await?));
        Some((Ok::<_, Infallible>(line), events))
    });
    Ok(([(header::CONTENT_TYPE, "application/json")], Body::from_stream(lines)))
}

/// `POST /shoal/volumes/{name}/move?force=1`: like [`stream`], but responds only once the move has ended.
pub(crate) async fn relocate(
    State(node): State<VolumeAccess>,
    Segment(name): Segment,
    params: Params,
    Parsed(PlaceVolume { node: to }): Parsed<PlaceVolume>,
) -> Result<StatusCode, ApiError> {
    // An empty name must not choose a destination here.
    lookup::node(&node.cluster.views(), node.cluster.about.id, &to)?;
    let checked = check_request(&node, &name, Some(&to), params.flag("force")).await?;

    let mut events = start(node, checked);
    while let Some(event) = events.recv().await {
        if let MoveEvent::Failed(why) = event {
            return Err(ApiError::Conflict(why));
        }
    }
    Ok(StatusCode::NO_CONTENT)
}

async fn check_request(
    node: &VolumeAccess,
    name: &str,
    to: Option<&str>,
    force: bool,
) -> Result<CheckedMove, ApiError> {
    node.cluster.check_manager()?;
    let name = parse(name)?;
    super::plugin::reject(node, &name)?;

    let to = match to {
        None | Some("") => None,
        Some(text) => Some(lookup::node(&node.cluster.views(), node.cluster.about.id, text)?.id),
    };
    Ok(move_check::check(node, name, to, force).await?)
}

impl From<MoveRefusal> for ApiError {
    fn from(refusal: MoveRefusal) -> Self {
        match refusal {
            MoveRefusal::NotFound(name) => Self::not_found("volume", name.as_str()),
            _ => Self::Conflict(refusal.to_string()),
        }
    }
}
