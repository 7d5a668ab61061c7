//! Keeps one snapshot of several volumes, from which a backup reads an archive for each volume and each target.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use serde::{Deserialize, Serialize};
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_containers::Runtime;
use tokio::sync::mpsc;

use super::backup::STALL_MAX;
use super::volume::send_directory;
use crate::tasks::{Session, SessionOutput, Tasks, VolumeRequest, WAITING_MAX};
use crate::volumes::Volumes;
use crate::volumes::snapshot::{self, PauseTooShort, PausedInVain, Subjects};

/// A snapshot of volumes of this node. It is removed when this value and all its archives are gone.
#[derive(Debug)]
pub struct Capture {
    taken: Taken,
    _session: Session,
}

/// The first output of the session is this or a [`CaptureError`], as the JSON of a `Result`.
#[derive(Debug, Serialize, Deserialize)]
struct Taken {
    directories: BTreeMap<VolumeName, PathBuf>,
    paused_ms: u64,
    /// Whether a volume is read in place, so that its tasks cannot start.
    blocks_tasks: bool,
}

/// The reason why a capture has failed.
#[derive(Clone, Debug, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct CaptureError {
    message: String,
    paused_ms: u64,
}

impl From<anyhow::Error> for CaptureError {
    fn from(error: anyhow::Error) -> Self {
        let paused_ms = error.downcast_ref::<PausedInVain>().map_or(0, |pause| pause.paused_ms);
        Self { message: format!("{error:#}"), paused_ms }
    }
}

impl Capture {
    /// Captures volumes and host directories at one instant.
    pub async fn take(own: &dyn Tasks, subjects: Subjects, pause_max: Duration) -> Result<Arc<Self>, CaptureError> {
        let mut session =
            own.volume(VolumeRequest::Capture { subjects, pause_max }).await.map_err(anyhow::Error::from)?;
        let taken: Result<Taken, CaptureError> = match session.output.recv().await {
            Some(SessionOutput::Stdout(json)) => serde_json::from_slice(&json).map_err(anyhow::Error::from)?,
            Some(SessionOutput::Stderr(error)) => Err(anyhow!("{}", String::from_utf8_lossy(&error)).into()),
            Some(SessionOutput::Exit(_)) | None => Err(anyhow!("the node is stopping").into()),
        };
        Ok(Arc::new(Self { taken: taken?, _session: session }))
    }

    /// Returns how long tasks were paused for the capture that has failed with this error.
    pub fn paused_ms_before(error: &anyhow::Error) -> u64 {
        error.downcast_ref::<CaptureError>().map_or(0, |error| error.paused_ms)
    }

    pub fn paused_ms(&self) -> u64 {
        self.taken.paused_ms
    }

    /// Returns a session whose output is the archive of one volume.
    pub fn archive(self: Arc<Self>, name: &VolumeName) -> anyhow::Result<Session> {
        let directory = self.taken.directories.get(name).context("the volume was not captured")?.clone();
        let (input, _) = mpsc::channel(1);
        let (sender, output) = mpsc::channel(WAITING_MAX);

        tokio::spawn(async move {
            let stall_max = if self.taken.blocks_tasks { STALL_MAX } else { Duration::MAX };
            let sent = send_directory(&directory, stall_max, &sender).await;
            drop(self);
            super::end_session(sent, &sender).await;
        });
        Ok(Session { pid: 0, input, output })
    }
}

/// Takes a snapshot, and keeps it until the future is dropped.
pub(super) async fn keep(
    runtime: &Runtime,
    volumes: &Volumes,
    subjects: &Subjects,
    pause_max: Duration,
    sender: &mpsc::Sender<SessionOutput>,
) -> anyhow::Result<()> {
    let snapshot = match snapshot::take(runtime, volumes, subjects, pause_max).await {
        Ok(snapshot) => snapshot,
        Err(error) => return report(Err(explain(error, subjects)), sender).await,
    };

    let mut directories = BTreeMap::new();
    for name in subjects.names() {
        let is_in_place = snapshot.in_place.contains_key(name);
        let directory = if is_in_place { volumes.path(name.as_str()) } else { snapshot.staging.path(name) };
        directories.insert(name.clone(), directory);
    }

    let paused_ms = snapshot.report.paused_ms;
    let taken = Taken { directories, paused_ms, blocks_tasks: !snapshot.in_place.is_empty() };
    report(Ok(taken), sender).await?;
    std::future::pending().await
}

async fn report(taken: Result<Taken, CaptureError>, sender: &mpsc::Sender<SessionOutput>) -> anyhow::Result<()> {
    let json = serde_json::to_vec(&taken)?;
    Ok(sender.send(SessionOutput::Stdout(json.into())).await?)
}

/// Adds the advice for a schedule.
fn explain(error: anyhow::Error, subjects: &Subjects) -> CaptureError {
    let needs_pause = error.is::<PauseTooShort>();
    let mut error = CaptureError::from(error);
    if needs_pause {
        let listed = subjects.names().map(VolumeName::as_str).collect::<Vec<_>>().join(" ");
        error.message += &format!(": raise the limit with `shoal backup schedule --pause-timeout DURATION {listed}`");
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_capture_reports_its_pause() {
        let paused_ms = |error| Capture::paused_ms_before(&explain(error, &Subjects::default()).into());
        assert_eq!(paused_ms(anyhow!("the disk is full")), 0);
        assert_eq!(paused_ms(anyhow!("too slow").context(PausedInVain { paused_ms: 5_000 })), 5_000);
    }
}
