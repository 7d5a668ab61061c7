//! Handles `/shoal/volumes/{name}/archive`, which exports and imports the contents of a volume on any node.

use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::TryStreamExt;
use shoal_api::snapshot::{self, PAUSE_DEFAULT, PAUSE_MAX, SnapshotReport};
use shoal_cluster::NodeId;
use shoal_engine::tasks::{Session, SessionOutput, VolumeRequest};
use shoal_engine::volumes::users;
use shoal_operations::backups;
use shoal_operations::cluster::ClusterAccess;
use shoal_operations::volumes::import::{self, ImportError};
use shoal_operations::volumes::transfer::{TransferError, open, output};
use shoal_operations::volumes::{VolumeAccess, anonymous, homes};

use super::parse;
use crate::http::body::drain;
use crate::http::error::ApiError;
use crate::http::params::{Params, Segment};
use crate::lookup;

/// `GET /shoal/volumes/{name}/archive?node=NODE&pause=MS`. The default source is the node that holds the volume.
pub(crate) async fn export(
    State(node): State<VolumeAccess>,
    Segment(name): Segment,
    params: Params,
) -> Result<Response, ApiError> {
    let name = parse(&name)?;
    super::plugin::reject(&node, &name)?;
    let views = node.cluster.views();
    homes::reject(&views, &name)?;
    let requested = named(&node.cluster, &params)?;
    if requested.is_none() && users::is_share(&views, &name) {
        return Err(ApiError::Conflict(format!(
            "volume {name} is a share: use the tools of its storage system, or add --node to export a directory that a \
             node has under this name"
        )));
    }

    let current = views.volumes.get(&name).copied().or_else(|| anonymous::node_of_slot(&views, &name));
    let at = requested.or(current).unwrap_or(node.cluster.about.id);
    let pause_ms = Some(pause_limit(&params)?.as_millis() as u64);
    snapshot_response(open(&node.cluster, at, VolumeRequest::Snapshot { name, pause_ms }).await?).await
}

/// Returns the longest pause that the client allows.
pub(crate) fn pause_limit(params: &Params) -> Result<Duration, ApiError> {
    if params.text("pause").is_none() {
        return Ok(PAUSE_DEFAULT);
    }

    let limit = Duration::from_millis(params.number("pause")?);
    if limit.is_zero() || limit > PAUSE_MAX {
        return Err(ApiError::BadRequest("invalid pause timeout: it must be between 1 ms and 1 hour".to_owned()));
    }
    Ok(limit)
}

/// Waits until a session has taken its snapshot, and responds with the report in a header and the archive as the body.
pub(crate) async fn snapshot_response(mut session: Session) -> Result<Response, ApiError> {
    let report = match session.output.recv().await {
        Some(SessionOutput::Stdout(report)) => report,
        Some(SessionOutput::Stderr(why)) => return Err(ApiError::Conflict(String::from_utf8_lossy(&why).into_owned())),
        Some(SessionOutput::Exit(_)) | None => {
            return Err(ApiError::Unavailable("lost the connection to the volume's node".to_owned()));
        }
    };

    // The report comes from another node, so it is parsed instead of being forwarded.
    let report = serde_json::from_slice::<SnapshotReport>(&report).and_then(|report| serde_json::to_string(&report));
    let report = report.map_err(|error| ApiError::internal(&error))?;
    let report = HeaderValue::try_from(report).map_err(|error| ApiError::internal(&error))?;

    // Once the response has started, an error can only abort it.
    let archive = output(session).inspect_err(|error| tracing::warn!(%error, "the export of a volume failed"));
    let mut response = ([(header::CONTENT_TYPE, "application/x-tar")], Body::from_stream(archive)).into_response();
    response.headers_mut().insert(snapshot::HEADER, report);
    Ok(response)
}

/// `PUT /shoal/volumes/{name}/archive?node=NODE&force=1`. Defaults to the volume's node if it is up, else this node.
pub(crate) async fn import(
    State(node): State<VolumeAccess>,
    Segment(name): Segment,
    params: Params,
    body: Body,
) -> Result<StatusCode, ApiError> {
    let mut archive = body.into_data_stream();
    let imported = async {
        let name = parse(&name)?;
        super::plugin::reject(&node, &name)?;
        homes::reject(&node.cluster.views(), &name)?;
        let force = params.flag("force");
        let at = import::destination(&node.cluster, &name, named(&node.cluster, &params)?, force)?;
        import::write(&node, &name, at, force, (&mut archive).map_err(io::Error::other)).await?;

        // Without this, the next backup is made at its usual time, and `status` asks for a choice.
        if let Err(error) = backups::setup::accept_import(&node.cluster, &name, at).await {
            tracing::info!(volume = %name, error = format!("{error:#}"), "cannot start a backup after an import");
        }
        Ok(())
    };

    let imported = imported.await;
    drain(Body::from_stream(archive)).await;
    imported.map(|()| StatusCode::NO_CONTENT)
}

fn named(cluster: &ClusterAccess, params: &Params) -> Result<Option<NodeId>, ApiError> {
    let text = params.text("node").filter(|text| !text.is_empty());
    text.map(|text| Ok(lookup::node(&cluster.views(), cluster.about.id, text)?.id)).transpose()
}

impl From<TransferError> for ApiError {
    fn from(error: TransferError) -> Self {
        Self::Conflict(error.to_string())
    }
}

impl From<ImportError> for ApiError {
    fn from(error: ImportError) -> Self {
        match error {
            ImportError::Apply(error) => error.into(),
            _ => Self::Conflict(error.to_string()),
        }
    }
}
