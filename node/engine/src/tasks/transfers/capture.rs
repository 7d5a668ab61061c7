//! Keeps one snapshot of several volumes, from which a backup reads an archive for each volume and each target.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use serde::{Deserialize, Serialize};
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_containers::Runtime;
use tokio::sync::mpsc;

use super::backup::STALL_MAX;
use super::volume::send_directory;
use crate::tasks::{Session, SessionOutput, Tasks, VolumeRequest, WAITING_MAX};
use crate::volumes::Volumes;
use crate::volumes::snapshot::{self, PauseNeeded};

/// A snapshot of volumes of this node. It is removed when this value and all its archives are gone.
#[derive(Debug)]
pub struct Capture {
    taken: Taken,
    _session: Session,
}

/// The first output of the session, as JSON.
#[derive(Debug, Serialize, Deserialize)]
struct Taken {
    directories: BTreeMap<VolumeName, PathBuf>,
    paused_ms: u64,
    /// Whether a volume is read in place, so that its tasks cannot start.
    blocks_tasks: bool,
}

impl Capture {
    /// Captures volumes at one instant. Returns `None` if that needs a pause, and `pause` allows none.
    pub async fn take(
        own: &dyn Tasks,
        names: BTreeSet<VolumeName>,
        pause: Option<Duration>,
    ) -> anyhow::Result<Option<Arc<Self>>> {
        let mut session = own.volume(VolumeRequest::Capture { names, pause }).await?;
        match session.output.recv().await {
            Some(SessionOutput::Stdout(taken)) => {
                Ok(Some(Arc::new(Self { taken: serde_json::from_slice(&taken)?, _session: session })))
            }
            Some(SessionOutput::Exit(0)) => Ok(None),
            Some(SessionOutput::Stderr(error)) => bail!("{}", String::from_utf8_lossy(&error)),
            Some(SessionOutput::Exit(_)) | None => bail!("the node is stopping"),
        }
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

/// Takes a snapshot, and keeps it until the future is dropped. Returns at once if it would need a pause.
pub(super) async fn keep(
    runtime: &Runtime,
    volumes: &Volumes,
    names: &BTreeSet<VolumeName>,
    pause: Option<Duration>,
    sender: &mpsc::Sender<SessionOutput>,
) -> anyhow::Result<()> {
    let snapshot = match snapshot::take(runtime, volumes, names, pause).await {
        Err(error) if error.is::<PauseNeeded>() => return Ok(()),
        other => other?,
    };

    let mut directories = BTreeMap::new();
    for name in names {
        let is_in_place = snapshot.in_place.contains_key(name);
        let directory = if is_in_place { volumes.path(name.as_str()) } else { snapshot.staging.path(name) };
        directories.insert(name.clone(), directory);
    }

    let paused_ms = snapshot.report.paused_ms;
    let taken = Taken { directories, paused_ms, blocks_tasks: !snapshot.in_place.is_empty() };
    sender.send(SessionOutput::Stdout(serde_json::to_vec(&taken)?.into())).await?;
    std::future::pending().await
}
