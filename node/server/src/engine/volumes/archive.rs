//! Exports and imports the contents of a volume on any node as a tar archive.
//!
//! A volume is written only while no task uses it. Its new location is recorded only after all data has arrived.

use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt};
use shoal_api::snapshot::{self, PAUSE_MAX, SnapshotReport};
use shoal_cluster::intent::model::service::TaskSpec;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::rules::Rules;
use shoal_cluster::{Command, NodeId, Views};
use shoal_engine::tasks::{PIECE_BYTES_MAX, Session, SessionInput, SessionOutput, VolumeRequest};
use shoal_engine::volumes::inventory::InventoryRequest;
use shoal_engine::volumes::users;

use super::{inventories, parse};
use crate::http::body::drain;
use crate::http::error::ApiError;
use crate::http::params::{Params, Segment};
use crate::swarm::tasks;
use crate::{NodeHandle, lookup};

/// The headers and files of a tar archive start at multiples of this size.
const TAR_BLOCK_BYTES: usize = 512;

/// `GET /shoal/volumes/{name}/archive?node=NODE&pause=MS`. The default source is the node that holds the volume.
pub(crate) async fn export(
    State(node): State<NodeHandle>,
    Segment(name): Segment,
    params: Params,
) -> Result<Response, ApiError> {
    let name = parse(&name)?;
    super::plugin::reject(&node, &name)?;
    let views = node.views();
    let at = named(&node, &params)?.or(views.volumes.get(&name).copied()).unwrap_or(node.about.id);
    let pause_ms = pause_limit(&params)?.map(|limit| limit.as_millis() as u64);

    if at != node.about.id && views.member(&at).is_some_and(|member| member.meta.rules() < Rules::V15) {
        if pause_ms.is_some() {
            return Err(ApiError::Conflict(format!(
                "node {}: its release cannot pause tasks: upgrade it, or scale the service to 0 and omit --pause",
                lookup::node_name(&views, &at)
            )));
        }
        return Ok(archive_response(open(&node, at, VolumeRequest::Export(name)).await?));
    }
    snapshot_response(open(&node, at, VolumeRequest::Snapshot { name, pause_ms }).await?).await
}

/// Returns the longest pause that the client allows, if it allows one.
pub(crate) fn pause_limit(params: &Params) -> Result<Option<Duration>, ApiError> {
    if params.text("pause").is_none() {
        return Ok(None);
    }

    let limit = Duration::from_millis(params.number("pause")?);
    if limit.is_zero() || limit > PAUSE_MAX {
        return Err(ApiError::BadRequest("invalid pause timeout: it must be between 1 ms and 1 hour".to_owned()));
    }
    Ok(Some(limit))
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

    let mut response = archive_response(session);
    let value = HeaderValue::try_from(report).map_err(|error| ApiError::internal(&error))?;
    response.headers_mut().insert(snapshot::HEADER, value);
    Ok(response)
}

fn archive_response(session: Session) -> Response {
    // Once the response has started, an error can only abort it.
    let archive = output(session).inspect_err(|error| tracing::warn!(%error, "the export of a volume failed"));
    ([(header::CONTENT_TYPE, "application/x-tar")], Body::from_stream(archive)).into_response()
}

/// `PUT /shoal/volumes/{name}/archive?node=NODE&force=1`. Defaults to the volume's node if it is up, else this node.
pub(crate) async fn import(
    State(node): State<NodeHandle>,
    Segment(name): Segment,
    params: Params,
    body: Body,
) -> Result<StatusCode, ApiError> {
    let mut archive = body.into_data_stream();
    let imported = async {
        let name = parse(&name)?;
        super::plugin::reject(&node, &name)?;
        let views = node.views();
        let holder = views.volumes.get(&name).copied();
        let live = holder.filter(|holder| views.member(holder).is_some_and(|member| member.state.is_up()));
        let at = named(&node, &params)?.or(live).unwrap_or(node.about.id);
        if let Some(other) = live.filter(|live| *live != at) {
            let other = lookup::node_name(&views, &other);
            return Err(ApiError::Conflict(format!(
                "volume {name} lives on node {other}: import it there, then move it"
            )));
        }

        // The node may only be restarting, and then the archive would replace newer data.
        if let Some(away) =
            holder.filter(|holder| live.is_none() && !params.flag("force") && !views.removed.contains_key(holder))
        {
            let away = lookup::node_name(&views, &away);
            return Err(ApiError::Conflict(format!(
                "volume {name} lives on node {away}, which is not up and may have newer data: start that node, or use \
                 --force to replace the volume with the archive"
            )));
        }
        write(&node, &name, at, params.flag("force"), (&mut archive).map_err(io::Error::other)).await
    };

    let imported = imported.await;
    drain(Body::from_stream(archive)).await;
    imported.map(|()| StatusCode::NO_CONTENT)
}

fn named(node: &NodeHandle, params: &Params) -> Result<Option<NodeId>, ApiError> {
    let text = params.text("node").filter(|text| !text.is_empty());
    text.map(|text| Ok(lookup::node(&node.views(), node.about.id, text)?.id)).transpose()
}

pub(super) async fn open(node: &NodeHandle, at: NodeId, request: VolumeRequest) -> Result<Session, ApiError> {
    let views = node.views();
    let refused = |why: String| ApiError::Conflict(format!("node {}: {why}", lookup::node_name(&views, &at)));
    if at != node.about.id && views.member(&at).is_some_and(|member| member.meta.rules() < Rules::V5) {
        return Err(refused("its release does not support volume transfers: upgrade it".to_owned()));
    }
    (node.task_router)(at).volume(request).await.map_err(|error| refused(error.to_string()))
}

/// Extracts an archive into a volume on node `at`, and records that node as its location unless it is local.
async fn write(
    node: &NodeHandle,
    name: &VolumeName,
    at: NodeId,
    replace: bool,
    archive: impl Stream<Item = io::Result<Bytes>>,
) -> Result<(), ApiError> {
    check_unused(&node.views(), name)?;
    let is_placed = node.is_waiting() || node.views().volumes.get(name) == Some(&at);
    let is_local = !is_placed && is_local(node, name, at).await;
    if !is_placed && node.views().volumes.contains_key(name) {
        if is_local {
            return Err(ApiError::Conflict(format!(
                "node {} has a local volume {name}, which is not the cluster's volume: choose another node with --node",
                lookup::node_name(&node.views(), &at)
            )));
        }
        node.check_manager()?;
    }

    let session = open(node, at, VolumeRequest::Import { name: name.clone(), replace }).await?;
    // A task may have started in the meantime and written data that the archive lacks.
    send(session, archive, || check_unused(&node.views(), name)).await?;

    // A service that mounts this name must find the imported data.
    let stays_local = is_local && users::services(&node.views(), name).is_empty();
    if !is_placed && !stays_local {
        let command = match node.check_manager() {
            Ok(()) => Command::PlaceVolume { name: name.clone(), node: at },
            Err(_) => Command::ClaimVolume(name.clone()),
        };
        node.apply(command).await?;
    }

    Ok(())
}

/// Returns `true` if the node `at` reports a local volume with this name.
async fn is_local(node: &NodeHandle, name: &VolumeName, at: NodeId) -> bool {
    let request = InventoryRequest { names: [name.clone()].into(), ..Default::default() };
    let inventory = inventories::of(node, at, request).await;
    inventory.is_ok_and(|inventory| inventory.volumes.get(name).is_some_and(|copy| copy.is_local))
}

/// Sends an archive to an import session. The import is completed only if `confirm` succeeds at the end of the
/// archive.
pub(super) async fn send(
    session: Session,
    archive: impl Stream<Item = io::Result<Bytes>>,
    confirm: impl FnOnce() -> Result<(), ApiError>,
) -> Result<(), ApiError> {
    let mut archive = std::pin::pin!(archive);

    // Hold back the last bytes, so that an archive whose source fails at the very end is not accepted as complete.
    let mut held = Bytes::new();
    // Earlier releases take an archive for complete if it is interrupted after a file that ends in zeros. Every piece
    // therefore ends one byte into a block, where no archive can end.
    let mut length = PIECE_BYTES_MAX - TAR_BLOCK_BYTES + 1;
    while let Some(piece) = archive.try_next().await.map_err(|why| ApiError::Conflict(why.to_string()))? {
        held = [held, piece].concat().into();
        while held.len() >= 2 * PIECE_BYTES_MAX {
            if session.input.send(SessionInput::Data(held.split_to(length))).await.is_err() {
                return finish(session).await;
            }
            length = PIECE_BYTES_MAX;
        }
    }

    confirm()?;
    let last = held.chunks(PIECE_BYTES_MAX).map(|piece| SessionInput::Data(held.slice_ref(piece)));
    for input in last.chain([SessionInput::End]) {
        // If sending fails, the session's output contains the reason.
        let _ = session.input.send(input).await;
    }

    finish(session).await
}

/// Returns an error if the volume is a share, or if a task uses it or is about to.
pub(super) fn check_unused(views: &Views, name: &VolumeName) -> Result<(), ApiError> {
    if views.shares.contains_key(name) {
        return Err(ApiError::Conflict(format!("volume {name} is a share: its data is not stored on a node")));
    }

    let mounts = |task: &TaskSpec, slot| task.container.volumes_of_slot(slot).any(|mounted| mounted == *name);
    let live = views.tasks.iter().filter(|task| task.reachable && !task.report.state.is_final());
    let running = live.filter_map(|task| {
        lookup::service_of(views, task)
            .filter(|of| tasks::spec_of(of, task.report.revision).is_some_and(|spec| mounts(spec, task.report.slot)))
    });

    let wanted =
        views.services.iter().filter(|it| views.assignments.slots(&it.id).any(|(slot, _)| mounts(&it.spec.task, slot)));
    match running.chain(wanted).next().map(|service| &service.spec.name) {
        Some(user) => {
            Err(ApiError::Conflict(format!("volume {name} is in use: run `shoal service scale {user}=0` first")))
        }
        None => Ok(()),
    }
}

pub(super) async fn finish(session: Session) -> Result<(), ApiError> {
    output(session).try_for_each(async |_| Ok(())).await.map_err(|why| ApiError::Conflict(why.to_string()))
}

/// Returns a session's output as a stream, which ends with an error if the session failed.
pub(super) fn output(session: Session) -> impl Stream<Item = io::Result<Bytes>> {
    let next = async |mut session: Session| match session.output.recv().await {
        Some(SessionOutput::Stdout(piece)) => Ok(Some((piece, session))),
        Some(SessionOutput::Exit(0)) => Ok(None),
        Some(SessionOutput::Stderr(why)) => Err(io::Error::other(String::from_utf8_lossy(&why).into_owned())),
        Some(SessionOutput::Exit(_)) | None => Err(io::Error::other("lost the connection to the volume's node")),
    };
    futures::stream::try_unfold(session, next).boxed()
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn interrupted_archive_never_ends_between_blocks() {
        let (input, mut received) = mpsc::channel(16);
        let (_sender, output) = mpsc::channel(1);
        let pieces = [Ok(Bytes::from(vec![0_u8; 4 * PIECE_BYTES_MAX])), Err(io::Error::other("disconnected"))];
        let sent = send(Session { pid: 0, input, output }, futures::stream::iter(pieces), || Ok(())).await;
        assert!(sent.is_err());

        let mut total = 0;
        while let Some(SessionInput::Data(piece)) = received.recv().await {
            total += piece.len();
            assert_eq!(total % TAR_BLOCK_BYTES, 1);
        }
        assert!(total > 0);
    }
}
