//! Reads and writes the contents of a volume on any node as a tar archive.

use std::io;

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt};
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::intent::model::service::{Service, TaskSpec};
use shoal_cluster::name::Name;
use shoal_cluster::{NodeId, Views};
use shoal_engine::tasks::{
    PIECE_BYTES_MAX, Session, SessionInput, SessionOutput, StorageRequest, TaskError, VolumeRequest,
};
use shoal_engine::volumes::Marks;

use crate::cluster::ClusterAccess;
use crate::describe::names::{node_name, service_of};
use crate::describe::tasks;

/// The reason why a volume could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    #[error("volume {0} is a share: its data is not stored on a node")]
    Share(VolumeName),
    #[error("volume {name} is in use: run `shoal service scale {service}=0` first")]
    InUse { name: VolumeName, service: Name },
    #[error("node {node}: {reason}")]
    Refused { node: String, reason: TaskError },
    /// The archive's source or its destination failed during the transfer.
    #[error(transparent)]
    Interrupted(#[from] io::Error),
}

/// Starts a request on the node `at`.
pub async fn open(cluster: &ClusterAccess, at: NodeId, request: VolumeRequest) -> Result<Session, TransferError> {
    let node = node_name(&cluster.views(), &at);
    (cluster.task_router)(at).volume(request).await.map_err(|reason| TransferError::Refused { node, reason })
}

/// Tells the node `at` from which backups its copy of a volume descends.
pub async fn mark(cluster: &ClusterAccess, at: NodeId, name: &VolumeName, marks: Marks) -> Result<(), TransferError> {
    let node = node_name(&cluster.views(), &at);
    let session = (cluster.task_router)(at).storage(StorageRequest::Mark { name: name.clone(), marks }).await;
    finish(session.map_err(|reason| TransferError::Refused { node, reason })?).await
}

/// Sends an archive to an import session. The import is completed only if `confirm` succeeds at the end of the
/// archive.
pub async fn send(
    session: Session,
    archive: impl Stream<Item = io::Result<Bytes>>,
    confirm: impl FnOnce() -> Result<(), TransferError>,
) -> Result<(), TransferError> {
    let staged = stage(session, archive).await?;
    confirm()?;
    staged.commit().await
}

/// An import that lacks only its last bytes. The node discards it if this value is dropped.
pub(crate) struct Staged {
    session: Session,
    held: Bytes,
}

/// Sends almost all of an archive to an import session, and leaves the volume unchanged.
pub(crate) async fn stage(
    session: Session,
    archive: impl Stream<Item = io::Result<Bytes>>,
) -> Result<Staged, TransferError> {
    let mut archive = std::pin::pin!(archive);

    // Hold back the last bytes, so that an archive whose source fails at the very end is not accepted as complete.
    let mut held = Bytes::new();
    while let Some(piece) = archive.try_next().await? {
        held = [held, piece].concat().into();
        while held.len() >= 2 * PIECE_BYTES_MAX {
            if session.input.send(SessionInput::Data(held.split_to(PIECE_BYTES_MAX))).await.is_err() {
                finish(session).await?;
                return Err(io::Error::other("the node has ended the import before the end of the archive").into());
            }
        }
    }
    Ok(Staged { session, held })
}

impl Staged {
    /// Replaces the contents of the volume.
    pub(crate) async fn commit(self) -> Result<(), TransferError> {
        let Self { session, held } = self;
        let last = held.chunks(PIECE_BYTES_MAX).map(|piece| SessionInput::Data(held.slice_ref(piece)));
        for input in last.chain([SessionInput::End]) {
            // If sending fails, the session's output contains the reason.
            let _ = session.input.send(input).await;
        }
        finish(session).await
    }
}

/// Returns an error if a task uses the volume or is about to.
pub fn check_unused(views: &Views, name: &VolumeName) -> Result<(), TransferError> {
    let mounts = |service: &Service, task: &TaskSpec, slot| {
        task.container.volumes_of_slot(slot).any(|mounted| mounted == *name)
            || views.claims().uses_anonymous(service, task, slot, name)
    };
    let live = views.tasks.iter().filter(|task| task.reachable && !task.report.state.is_final());
    let running = live.filter_map(|task| {
        service_of(views, task).filter(|of| {
            tasks::spec_of(of, task.report.revision).is_some_and(|spec| mounts(of, spec, task.report.slot))
        })
    });

    let wanted = views
        .services
        .iter()
        .filter(|it| views.assignments.slots(&it.id).any(|(slot, _)| mounts(it, &it.spec.task, slot)));
    match running.chain(wanted).next().map(|service| &service.spec.name) {
        Some(user) => Err(TransferError::InUse { name: name.clone(), service: user.clone() }),
        None => Ok(()),
    }
}

/// Waits until a session has ended.
pub async fn finish(session: Session) -> Result<(), TransferError> {
    output(session).try_for_each(async |_| Ok(())).await.map_err(TransferError::Interrupted)
}

/// Returns a session's output as a stream, which ends with an error if the session failed.
pub fn output(session: Session) -> impl Stream<Item = io::Result<Bytes>> {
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
    use shoal_engine::testing::cluster::views;
    use tokio::sync::mpsc;

    use super::*;
    use crate::volumes::anonymous::tests::volume_of;

    #[test]
    fn anonymous_volume_is_in_use_while_its_slot_runs() {
        let views = views();
        assert!(check_unused(&views, &volume_of(&views.services[1], 1)).is_err());
        assert!(check_unused(&views, &volume_of(&views.services[0], 1)).is_ok());
    }

    #[tokio::test]
    async fn end_of_an_interrupted_archive_is_not_sent() {
        let (input, mut received) = mpsc::channel(16);
        let (_sender, output) = mpsc::channel(1);
        let pieces = [Ok(Bytes::from(vec![0_u8; 4 * PIECE_BYTES_MAX])), Err(io::Error::other("disconnected"))];
        let sent = send(Session { pid: 0, input, output }, futures::stream::iter(pieces), || Ok(())).await;
        assert!(sent.is_err());

        let mut total = 0;
        while let Some(SessionInput::Data(piece)) = received.recv().await {
            total += piece.len();
        }
        assert_eq!(total, 3 * PIECE_BYTES_MAX);
    }
}
