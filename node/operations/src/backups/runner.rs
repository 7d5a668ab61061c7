//! Runs the backups that are due on this node, and records their results.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use shoal_api::escape::short_line;
use shoal_api::timestamp::now_ms;
use shoal_cluster::intent::model::backups::{
    BackupFailure, BackupResult, BackupSchedule, BackupSpec, BackupSuccess, Retention,
};
use shoal_cluster::intent::model::object::ObjectName;
use shoal_cluster::intent::model::volume::Identity;
use shoal_cluster::io::BackupCommand;
use shoal_cluster::knowledge::{Doubt, Step};
use shoal_cluster::{Command, ObjectId, Views};
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument;

use super::catalog::{Catalog, Origin};
use super::restic::Restic;
use super::{BackupAccess, state, volume};
use crate::describe::backups::{ERROR_BYTES_MAX, Status};

const INTERVAL: Duration = Duration::from_secs(1);

/// A run in the background. Each target has at most one, so a slow target does not delay the others.
struct Job {
    schedule: ObjectId,
    task: AbortOnDropHandle<()>,
}

/// Runs backups for as long as the daemon runs.
pub async fn run(node: BackupAccess) {
    let own = node.cluster().about.id;
    let mut jobs: BTreeMap<ObjectName, Job> = BTreeMap::new();

    loop {
        tokio::time::sleep(INTERVAL).await;
        // A job ends after its result is in the views, so read the views afterwards.
        jobs.retain(|_, job| !job.task.is_finished());
        let views = node.cluster().views();
        jobs.retain(|_, job| views.backups.schedules.iter().any(|schedule| schedule.id == job.schedule));
        if !views.settled || views.removed.contains_key(&own) {
            continue;
        }

        if let Some(mut result) = interrupted(&node, &views, &jobs) {
            result.failure = Some(failure(&node, result.failure.as_ref(), "the node stopped during the backup"));
            result.ended_ms = Some(now_ms());
            record(&node, &result).await;
            continue;
        }

        for run in due(&node, &views) {
            jobs.entry(run.spec.target.clone()).or_insert_with(|| run.start());
        }
    }
}

/// Returns the record of a run that a previous daemon has started.
fn interrupted(node: &BackupAccess, views: &Views, jobs: &BTreeMap<ObjectName, Job>) -> Option<BackupResult> {
    for result in views.backups.results.iter() {
        if result.node == node.cluster().about.id
            && result.ended_ms.is_none()
            && jobs.values().all(|job| job.schedule != result.schedule)
            && let Some(schedule) = views.backups.schedules.iter().find(|schedule| schedule.id == result.schedule)
        {
            return Some(BackupResult { requests: schedule.requests, ..result.clone() });
        }
    }
    None
}

/// Returns the runs that are due on this node, starting with the schedule that has not run for the longest time.
fn due(node: &BackupAccess, views: &Views) -> Vec<Run> {
    let now_ms = now_ms();
    let mut runs = Vec::new();
    for schedule in views.backups.schedules.iter() {
        if !views.encrypted.opens(&schedule.id, &node.cluster().about.id) {
            continue;
        }
        // Only this node has the data of its volumes, but other nodes may have a newer state of the cluster.
        if schedule.spec.volume.is_none() && views.knowledge.doubt(Step::Irreversible).is_some() {
            continue;
        }

        let status = Status::of(views, schedule, now_ms);
        if status.runner() == Some(node.cluster().about.id)
            && !status.is_running()
            && status.next_ms().is_some_and(|next_ms| next_ms <= now_ms)
            && let Some(run) = Run::new(node, views, schedule, &status)
        {
            runs.push((status.last().map(|last| last.started_ms), run));
        }
    }

    runs.sort_by_key(|(started_ms, _)| *started_ms);
    runs.into_iter().map(|(_, run)| run).collect()
}

struct Run {
    node: BackupAccess,
    spec: BackupSpec,
    restic: Restic,
    origin: Origin,
    /// The request that this run answers. It is recorded at the end, which is what clients wait for.
    requests: u64,
    result: BackupResult,
}

impl Run {
    /// Returns `None` until this node has received the credentials.
    fn new(node: &BackupAccess, views: &Views, schedule: &BackupSchedule, status: &Status<'_>) -> Option<Self> {
        let about = &node.cluster().about;
        let credentials = views.encrypted.open(&schedule.id, &about.id, &*about.vault)?;
        let volume = match &schedule.spec.volume {
            Some(name) => *views.backed_up_volumes.get(name)?,
            None => Identity { since_ms: 0, moves: 0 },
        };

        // A failure stays a problem until a run has succeeded.
        let last = status.last();
        let result = BackupResult {
            schedule: schedule.id,
            node: about.id,
            run: last.map_or(0, |last| last.run).saturating_add(1),
            requests: last.map_or(0, |last| last.requests),
            started_ms: now_ms(),
            ended_ms: None,
            success: status.last_success().cloned(),
            failure: last.and_then(|last| last.failure.clone()),
            cleanup_failure: last.and_then(|last| last.cleanup_failure.clone()),
        };

        Some(Self {
            node: node.clone(),
            requests: schedule.requests,
            spec: schedule.spec.clone(),
            restic: serde_json::from_slice(&credentials.0).ok()?,
            origin: Origin { cluster: node.cluster_id(), node: about.name.to_string(), volume },
            result,
        })
    }

    fn start(self) -> Job {
        let span = tracing::info_span!("backup", schedule = self.spec.name());
        let schedule = self.result.schedule;
        Job { schedule, task: AbortOnDropHandle::new(tokio::spawn(self.run_and_record().instrument(span))) }
    }

    async fn run_and_record(mut self) {
        if !record(&self.node, &self.result).await {
            return;
        }

        match self.save().await {
            Ok((success, catalog)) => {
                tracing::info!(snapshot = success.snapshot, bytes = success.bytes, "saved a backup");
                self.result.success = Some(success);
                self.result.failure = None;
                record(&self.node, &self.result).await;

                let cleaned = self.clean_up(&catalog).await;
                let previous = self.result.cleanup_failure.take();
                if let Err(error) = cleaned {
                    self.result.cleanup_failure = Some(failure(&self.node, previous.as_ref(), &format!("{error:#}")));
                }
            }
            Err(error) => {
                self.result.failure = Some(failure(&self.node, self.result.failure.as_ref(), &format!("{error:#}")));
            }
        }

        self.result.ended_ms = Some(now_ms());
        self.result.requests = self.requests;
        record(&self.node, &self.result).await;
    }

    /// Applies the retention, or says why that has to wait for a later run.
    async fn clean_up(&self, catalog: &Catalog) -> anyhow::Result<()> {
        let keep = retention(&self.node.cluster().views(), self.result.schedule);
        self.restic.clean_up(catalog, &self.origin, keep.unwrap_or_default()).await?;
        keep.map(drop).context("they are kept until a later backup")
    }

    async fn save(&self) -> anyhow::Result<(BackupSuccess, Catalog)> {
        // No task is paused for a repository that cannot be reached.
        let catalog = self.restic.catalog().await.context("cannot open the repository")?;
        if let Some(newer) = catalog.successor_of(&self.origin) {
            bail!("this copy is outdated, because node {} has taken over the volume", newer.origin.node);
        }

        // A failed run can have saved the cluster's state without an image. That must not displace complete backups.
        let mut keep = retention(&self.node.cluster().views(), self.result.schedule).unwrap_or_default();
        if self.spec.volume.is_none() && keep != Retention::default() {
            keep.last = u32::MAX;
        }
        if self.result.failure.is_some()
            && let Err(error) = self.restic.make_room(&catalog, &self.origin, keep).await
        {
            tracing::info!(%error, "cannot clean up the repository after a failed backup");
        }

        let contents = match &self.spec.volume {
            Some(name) => volume::capture(&self.node, name, self.spec.pause_ms).await?,
            None => state::capture(&self.node).await?,
        };
        let id = self.restic.save(&self.origin, contents.archive, &contents.manifest).await?;

        let catalog = self.restic.catalog().await?;
        let backup = catalog.find(&id).context("the repository has lost the new backup")?;
        let snapshot = backup.short_id();
        ensure!(contents.omissions.is_empty(), "snapshot {snapshot} lacks {}", contents.omissions.join(", "));

        let started_ms = self.result.started_ms;
        Ok((BackupSuccess { snapshot, started_ms, bytes: backup.bytes, paused_ms: contents.paused_ms }, catalog))
    }
}

/// Returns the retention that this node may apply now. A run can take hours, so its own copy may be outdated.
///
/// A node in doubt may have missed a longer retention, or have given its backups wrong times.
fn retention(views: &Views, schedule: ObjectId) -> Result<Retention, Doubt> {
    let current = views.backups.schedules.iter().find(|current| current.id == schedule);
    let keep = current.map(|current| current.spec.keep).unwrap_or_default();
    match views.knowledge.doubt(Step::ByClock) {
        Some(doubt) if keep != Retention::default() => Err(doubt),
        _ => Ok(keep),
    }
}

fn failure(node: &BackupAccess, previous: Option<&BackupFailure>, error: &str) -> BackupFailure {
    tracing::warn!(error, "a step of a backup has failed");
    BackupFailure {
        error: short_line(&format!("on {}: {error}", node.cluster().about.name), ERROR_BYTES_MAX),
        in_a_row: previous.map_or(0, |previous| previous.in_a_row).saturating_add(1),
    }
}

/// Returns `false` if the schedule was removed or the node is stopping.
async fn record(node: &BackupAccess, result: &BackupResult) -> bool {
    let recorded = node.cluster().apply(Command::Backup(BackupCommand::Record(result.clone()))).await;
    recorded.inspect_err(|error| tracing::debug!(%error, "cannot record a backup")).is_ok()
}

#[cfg(test)]
mod tests {
    use shoal_cluster::knowledge::ClockCheck;
    use shoal_cluster::reports::standing::Standing;

    use super::*;

    #[test]
    fn node_in_doubt_removes_no_backup() {
        let id = ObjectId([1; 16]);
        let keep = Retention { last: 1, ..Retention::default() };
        let target = ObjectName::new("a").unwrap();
        let spec = BackupSpec { target, volume: None, cron: "@daily".into(), timezone: None, keep, pause_ms: None };
        let mut views = shoal_engine::testing::views();
        views.backups.schedules = [BackupSchedule { id, spec, since_ms: 0, requests: 1 }].into_iter().collect();
        assert_eq!(retention(&views, id), Ok(keep));

        views.knowledge.standing = Standing::Minority;
        assert_eq!(retention(&views, id), Err(Doubt::NoMajority));

        views.knowledge.standing = Standing::TakenOver;
        views.knowledge.clock_check = ClockCheck::Ahead;
        assert_eq!(retention(&views, id), Err(Doubt::ClockDisagrees));
    }
}
