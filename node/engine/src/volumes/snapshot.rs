//! Captures volumes as they are at one instant, so that they can be archived at the client's speed.
//!
//! A copy is consistent only if nothing writes while it is made. This holds for clones too, because each file is
//! cloned separately. File times prove nothing, because writes through `mmap` need not change them. See
//! `docs/internals/storage.md#backups`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use shoal_api::snapshot::{PAUSE_MAX, SnapshotReport};
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_containers::{ContainerState, Runtime, RuntimeError};
use tokio::time::timeout;

use super::Volumes;
use super::gates::Closed;
use super::staging::Staging;

/// The longest pause for cloning files if the client has not asked for a pause.
const UNASKED_PAUSE_MAX: Duration = Duration::from_secs(5);
/// The time to wait for tasks that are starting, and for an export that reads a volume in place.
const GATE_TIMEOUT: Duration = Duration::from_mins(2);
/// If the daemon hangs, tasks resume by themselves this long after the limit of their pause.
const RESUME_MARGIN: Duration = Duration::from_secs(5);

/// Tasks write to a volume, and the client has not allowed a pause that is long enough to copy it.
#[derive(Debug, thiserror::Error)]
#[error(
    "containers or tasks can write to volume {0}, and the file system cannot clone it in a short pause: add --pause \
     to pause them while the volume is copied"
)]
pub(crate) struct PauseNeeded(VolumeName);

/// The context of an error that has occurred while tasks were paused.
#[derive(Debug, thiserror::Error)]
#[error("the snapshot has failed after a pause of {paused_ms} ms")]
pub(crate) struct PausedInVain {
    pub(crate) paused_ms: u64,
}

/// Volumes whose contents do not change for as long as this value exists.
#[derive(Debug)]
pub(crate) struct Snapshot {
    pub(crate) staging: Staging,
    /// Idle volumes that could not be copied, usually for lack of space. Their tasks wait until this is dropped.
    pub(crate) in_place: BTreeMap<VolumeName, Closed>,
    pub(crate) report: SnapshotReport,
}

/// The containers that can write to some volumes.
#[derive(Default)]
struct Writers {
    /// The runtimes of the tasks and of the standalone containers, each with the IDs of its writers.
    containers: Vec<(Runtime, Vec<String>)>,
    volumes: BTreeSet<VolumeName>,
}

impl Writers {
    fn count(&self) -> usize {
        self.containers.iter().map(|(_, ids)| ids.len()).sum()
    }
}

/// Takes a snapshot. `pause` is the longest pause that the client allows. Dropping the future resumes all tasks.
pub(crate) async fn take(
    runtime: &Runtime,
    volumes: &Volumes,
    names: &BTreeSet<VolumeName>,
    pause: Option<Duration>,
) -> anyhow::Result<Snapshot> {
    let _turn = volumes.gates.turn().await;
    let staging = Staging::create(volumes).await.context("cannot create a directory for the snapshot")?;
    let closed = timeout(GATE_TIMEOUT, volumes.gates.close(names)).await;
    let mut closed = closed.context("a starting task or another export is holding the volume: try again later")?;
    // An anonymous volume may have been removed with its container in the meantime.
    closed.retain(|name, _| volumes.find(name).is_some());

    let mut writers = Writers::default();
    for runtime in std::iter::once(runtime).chain(volumes.standalone_runtime.get()) {
        add_writers(&mut writers, runtime, volumes, names).await?;
    }

    let reflink = closed.keys().all(|name| staging.can_clone(&volumes.path(name.as_str())));
    let mut report = SnapshotReport { consistent: true, reflink, ..SnapshotReport::default() };

    if !writers.volumes.is_empty() {
        let paused = copy_paused(volumes, &staging, &writers, pause).await?;
        report.paused_tasks = writers.count() as u64;
        report.paused_ms = paused.as_millis() as u64;
        closed.retain(|name, _| !writers.volumes.contains(name));
    }

    let mut in_place = BTreeMap::new();
    for (name, gate) in closed {
        let copied = async {
            staging.check_space(&[volumes.path(name.as_str())]).await?;
            staging.copy(volumes, &name).await
        };
        if let Err(error) = copied.await {
            tracing::info!(volume = %name, %error, "exporting a volume in place; its tasks cannot start meanwhile");
            staging.discard(&name).await?;
            in_place.insert(name, gate);
        }
    }

    Ok(Snapshot { staging, in_place, report })
}

async fn add_writers(
    writers: &mut Writers,
    runtime: &Runtime,
    volumes: &Volumes,
    names: &BTreeSet<VolumeName>,
) -> anyhow::Result<()> {
    let mut ids = Vec::new();
    for container in runtime.list() {
        if matches!(container.state, ContainerState::Exited(_)) {
            continue;
        }
        let spec = match runtime.spec(&container.id) {
            Ok(spec) => spec,
            Err(RuntimeError::Missing(_)) => continue,
            Err(error) => return Err(error.into()),
        };

        let written = &volumes.written_by(&spec.mounts) & names;
        if !written.is_empty() {
            ids.push(container.id);
            writers.volumes.extend(written);
        }
    }

    writers.containers.push((runtime.clone(), ids));
    Ok(())
}

/// Copies the volumes of `writers` in one pause, and returns its duration.
async fn copy_paused(
    volumes: &Volumes,
    staging: &Staging,
    writers: &Writers,
    pause: Option<Duration>,
) -> anyhow::Result<Duration> {
    let path = |name: &VolumeName| volumes.path(name.as_str());
    let slow = writers.volumes.iter().find(|name| !staging.can_clone(&path(name)));
    if let (Some(name), None) = (slow, pause) {
        return Err(PauseNeeded(name.clone()).into());
    }
    staging.check_space(&writers.volumes.iter().map(path).collect::<Vec<PathBuf>>()).await?;

    if slow.is_none() {
        // Cloning a file first writes its dirty pages to disk. Most of that can be done before the pause.
        let directory = std::fs::File::open(staging.directory())?;
        tokio::task::spawn_blocking(move || rustix::fs::syncfs(directory)).await??;
    }

    let limit = pause.map_or(UNASKED_PAUSE_MAX, |limit| limit.min(PAUSE_MAX));
    let started = Instant::now();
    let copied = timeout(limit, async {
        let mut pauses = Vec::new();
        for (runtime, ids) in &writers.containers {
            pauses.push(runtime.pause(ids, limit + RESUME_MARGIN).await?);
        }

        for name in &writers.volumes {
            staging.copy(volumes, name).await?;
        }

        for paused in pauses {
            paused.resume().await?;
        }
        anyhow::Ok(())
    });
    let copied = copied.await;

    let duration = started.elapsed();
    tracing::info!(tasks = writers.count(), ms = duration.as_millis() as u64, "paused tasks for a snapshot");

    let first = writers.volumes.first().context("no volume has a writer")?;
    let error = match copied {
        Ok(Ok(())) => return Ok(duration),
        Ok(Err(error)) => error,
        Err(_) if pause.is_none() => PauseNeeded(first.clone()).into(),
        Err(_) => anyhow!(
            "the copy took longer than {limit:?}, so the tasks were resumed: raise the limit with --pause-timeout"
        ),
    };
    Err(error.context(PausedInVain { paused_ms: duration.as_millis() as u64 }))
}
