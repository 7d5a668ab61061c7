//! Captures volumes as they are at one instant, so that they can be archived at the client's speed.
//!
//! A copy is consistent only if nothing writes during its last pass. This holds for clones too, because each file is
//! cloned separately. See `docs/internals/storage.md#backups`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use shoal_api::snapshot::{PAUSE_MAX, SnapshotReport};
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_containers::{ContainerState, Runtime, RuntimeError};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::Volumes;
use super::gates::Closed;
use super::host_directory::{self, HostDirectory};
use super::mirror::Mirror;
use super::staging::Staging;

/// The time to wait for tasks that are starting, and for an export that reads a volume in place.
const GATE_TIMEOUT: Duration = Duration::from_mins(2);
/// If the daemon hangs, tasks resume by themselves this long after the limit of their pause.
const RESUME_MARGIN: Duration = Duration::from_secs(5);

/// The data that one snapshot captures.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subjects {
    pub volumes: BTreeSet<VolumeName>,
    pub host_directories: Vec<HostDirectory>,
}

impl Subjects {
    pub(crate) fn names(&self) -> impl Iterator<Item = &VolumeName> {
        self.volumes.iter().chain(self.host_directories.iter().map(|directory| &directory.home))
    }
}

/// The changes could not be copied within the limit of the pause.
#[derive(Debug, thiserror::Error)]
#[error("copying the changes took longer than {0:?}, so the tasks were resumed")]
pub(crate) struct PauseTooShort(Duration);

/// The context of an error that has occurred while tasks were paused.
#[derive(Debug, thiserror::Error)]
#[error("the snapshot has failed after a pause of {paused_ms} ms")]
pub(crate) struct PausedInVain {
    pub(crate) paused_ms: u64,
}

/// Volumes whose contents do not change for as long as this value exists.
#[derive(Debug)]
pub(crate) struct Snapshot {
    pub(crate) staging: Arc<Staging>,
    /// Idle volumes that could not be copied, usually for lack of space. Their tasks wait until this is dropped.
    pub(crate) in_place: BTreeMap<VolumeName, Closed>,
    pub(crate) report: SnapshotReport,
}

/// The containers that can write to the subjects.
#[derive(Default)]
struct Writers {
    /// The runtimes of the tasks and of the standalone containers, each with the IDs of its writers.
    containers: Vec<(Runtime, Vec<String>)>,
    /// The directories that are copied during the pause. They include all host directories, which are never read in
    /// place.
    directories: BTreeMap<VolumeName, PathBuf>,
}

type Mirrors = BTreeMap<VolumeName, Mirror>;

/// Takes a snapshot. Dropping the future resumes all tasks.
pub(crate) async fn take(
    runtime: &Runtime,
    volumes: &Volumes,
    subjects: &Subjects,
    pause_max: Duration,
) -> anyhow::Result<Snapshot> {
    let _turn = volumes.gates.turn().await;
    let staging = Arc::new(Staging::create(volumes).context("cannot create a directory for the snapshot")?);
    let copier = Copier { staging: &staging, cancelled: CancellationToken::new() };
    let _cancels_on_drop = copier.cancelled.clone().drop_guard();

    // Tasks can still start and stop during these passes, which may take hours.
    let mut mirrors = Mirrors::new();
    let busy = Writers::find(runtime, volumes, subjects)?.directories;
    let mut all = busy.clone();
    all.extend(subjects.volumes.iter().map(|name| (name.clone(), volumes.path(name.as_str()))));
    // If the disk has no room for all of them, the idle volumes get what is left after the pause.
    if all == busy || copier.add(&mut mirrors, &all).await.is_err() {
        copier.add(&mut mirrors, &busy).await?;
    }
    let mut mirrors = each(mirrors, Mirror::prepare).await?;
    if subjects.volumes.iter().any(|name| busy.contains_key(name) && staging.can_clone(&volumes.path(name.as_str()))) {
        // Cloning a file first writes its dirty pages to disk. Most of that can be done before the pause.
        let directory = staging.directory().to_owned();
        spawn_blocking(move || shoal_sys::file::sync_file_system(&directory)).await??;
    }

    let mut gates = subjects.volumes.clone();
    if !subjects.host_directories.is_empty() {
        gates.insert(host_directory::gate());
    }
    let closed = timeout(GATE_TIMEOUT, volumes.gates.close(&gates)).await;
    let mut closed = closed.context("a starting task or another export is holding the volume: try again later")?;

    // An anonymous volume may have been removed with its container in the meantime.
    let is_gone = |name: &VolumeName| subjects.volumes.contains(name) && volumes.find(name).is_none();
    mirrors.retain(|name, _| !is_gone(name));
    let writers = Writers::find(runtime, volumes, subjects)?;
    copier.add(&mut mirrors, &writers.directories).await?;
    let mut idle: Mirrors = mirrors.extract_if(.., |name, _| !writers.directories.contains_key(name)).collect();

    let reflink = subjects.volumes.iter().all(|name| staging.can_clone(&volumes.path(name.as_str())));
    let mut report = SnapshotReport { consistent: true, reflink, ..SnapshotReport::default() };
    let mirrors = if writers.count() == 0 {
        each(mirrors, Mirror::complete).await?
    } else {
        let (mirrors, paused) = complete_paused(mirrors, &writers, pause_max.min(PAUSE_MAX)).await?;
        report.paused_tasks = writers.count() as u64;
        report.paused_ms = paused.as_millis() as u64;
        mirrors
    };

    closed.retain(|name, _| subjects.volumes.contains(name) && !is_gone(name) && !mirrors.contains_key(name));
    copier.assemble(volumes, mirrors).await?;

    let mut in_place = BTreeMap::new();
    for (name, gate) in closed {
        let prepared = idle.remove_entry(&name).into_iter().collect();
        if let Err(error) = copier.copy_idle(volumes, &name, prepared).await {
            tracing::info!(volume = %name, %error, "exporting a volume in place; its tasks cannot start meanwhile");
            staging.discard(&name).await?;
            in_place.insert(name, gate);
        }
    }

    Ok(Snapshot { staging, in_place, report })
}

struct Copier<'a> {
    staging: &'a Arc<Staging>,
    cancelled: CancellationToken,
}

impl Copier<'_> {
    /// Adds a mirror for each directory that has none, if the disk has room for them.
    async fn add(&self, mirrors: &mut Mirrors, directories: &BTreeMap<VolumeName, PathBuf>) -> anyhow::Result<()> {
        let mut new = directories.clone();
        new.retain(|name, _| !mirrors.contains_key(name));
        self.staging.check_space(&new.values().cloned().collect::<Vec<_>>()).await?;

        for (name, directory) in new {
            let mirror = Mirror::new(self.staging, &name, directory, self.cancelled.clone())?;
            mirrors.insert(name, mirror);
        }
        Ok(())
    }

    async fn assemble(&self, volumes: &Volumes, mirrors: Mirrors) -> anyhow::Result<()> {
        for (name, mirror) in mirrors {
            let destination = self.staging.add(volumes, &name)?;
            let assembled = spawn_blocking(move || mirror.assemble(&destination)).await?;
            assembled.with_context(|| format!("cannot copy volume {name}"))?;
        }
        Ok(())
    }

    /// `mirrors` has the mirror of the volume, if one was prepared.
    async fn copy_idle(&self, volumes: &Volumes, name: &VolumeName, mut mirrors: Mirrors) -> anyhow::Result<()> {
        self.add(&mut mirrors, &[(name.clone(), volumes.path(name.as_str()))].into()).await?;
        self.assemble(volumes, each(mirrors, Mirror::complete).await?).await
    }
}

/// Runs a pass of each mirror on another thread.
async fn each(mut mirrors: Mirrors, pass: fn(&mut Mirror) -> io::Result<()>) -> anyhow::Result<Mirrors> {
    let passes = spawn_blocking(move || {
        for (name, mirror) in &mut mirrors {
            pass(mirror).with_context(|| format!("cannot copy volume {name}"))?;
        }
        Ok(mirrors)
    });
    passes.await?
}

impl Writers {
    fn find(runtime: &Runtime, volumes: &Volumes, subjects: &Subjects) -> anyhow::Result<Self> {
        let mut writers = Self::default();
        for directory in &subjects.host_directories {
            writers.directories.insert(directory.home.clone(), directory.path.clone());
        }
        for runtime in std::iter::once(runtime).chain(volumes.standalone_runtime.get()) {
            writers.add(runtime, volumes, subjects)?;
        }
        Ok(writers)
    }

    fn add(&mut self, runtime: &Runtime, volumes: &Volumes, subjects: &Subjects) -> anyhow::Result<()> {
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

            let written = &volumes.written_by(&spec.mounts) & &subjects.volumes;
            let writes_to_host =
                subjects.host_directories.iter().any(|directory| directory.is_written_by(&spec.mounts));
            if writes_to_host || !written.is_empty() {
                ids.push(container.id);
            }
            for name in written {
                self.directories.insert(name.clone(), volumes.path(name.as_str()));
            }
        }

        self.containers.push((runtime.clone(), ids));
        Ok(())
    }

    fn count(&self) -> usize {
        self.containers.iter().map(|(_, ids)| ids.len()).sum()
    }
}

/// Fails if a container can write to a host directory.
pub(crate) fn check_unwritten(runtime: &Runtime, volumes: &Volumes, directory: &HostDirectory) -> anyhow::Result<()> {
    let subjects = Subjects { host_directories: vec![directory.clone()], ..Subjects::default() };
    let writers = Writers::find(runtime, volumes, &subjects)?;
    anyhow::ensure!(writers.count() == 0, "a container writes to {}: stop it first", directory.path.display());
    Ok(())
}

/// Completes the mirrors in one pause, and returns its duration.
async fn complete_paused(mirrors: Mirrors, writers: &Writers, limit: Duration) -> anyhow::Result<(Mirrors, Duration)> {
    let started = Instant::now();
    let completed = timeout(limit, async {
        let mut pauses = Vec::new();
        for (runtime, ids) in &writers.containers {
            pauses.push(runtime.pause(ids, limit + RESUME_MARGIN).await?);
        }

        let mirrors = each(mirrors, Mirror::complete).await?;

        for paused in pauses {
            paused.resume().await?;
        }
        anyhow::Ok(mirrors)
    });
    let completed = completed.await;

    let duration = started.elapsed();
    tracing::info!(tasks = writers.count(), ms = duration.as_millis() as u64, "paused tasks for a snapshot");

    let error = match completed {
        Ok(Ok(mirrors)) => return Ok((mirrors, duration)),
        Ok(Err(error)) => error,
        Err(_) => anyhow!(PauseTooShort(limit)),
    };
    Err(error.context(PausedInVain { paused_ms: duration.as_millis() as u64 }))
}
