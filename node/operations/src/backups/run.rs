//! Makes one backup, applies the retention, and records the result.

use anyhow::{Context, anyhow, bail, ensure};
use shoal_api::timestamp::now_ms;
use shoal_cluster::intent::model::backups::{
    BackupFailure, BackupResult, BackupSchedule, BackupSpec, BackupSuccess, Retention,
};
use shoal_cluster::intent::model::volume::Identity;
use shoal_cluster::io::BackupCommand;
use shoal_cluster::knowledge::{Doubt, Step};
use shoal_cluster::{Command, ObjectId, Views};

use super::catalog::{Backup, Catalog, Origin, Position, short};
use super::lineage::{self, Memory};
use super::repository::{Contents, Saved};
use super::restic::Restic;
use super::retention::{self, Policy};
use super::volume::Source;
use super::{BackupAccess, findings, state};

/// A run is not retried after it has paused tasks for longer than this.
const HARMLESS_PAUSE_MS: u64 = 1_000;

pub(super) struct Run {
    node: BackupAccess,
    spec: BackupSpec,
    restic: Restic,
    origin: Origin,
    /// The request that this run answers. It is recorded at the end, which is what clients wait for.
    requests: u64,
    result: BackupResult,
    paused_ms: u64,
    /// What the cluster's state remembered before this run began to change its result.
    memory_of_state: Memory,
    /// The volume, once it has been captured.
    source: Option<Source>,
}

impl Run {
    /// Returns `None` until this node knows the schedule's volume.
    pub(super) fn new(node: &BackupAccess, views: &Views, schedule: &BackupSchedule, restic: Restic) -> Option<Self> {
        let about = &node.cluster().about;
        let volume = match &schedule.spec.volume {
            Some(name) => *views.backed_up_volumes.get(name)?,
            None => Identity { since_ms: 0, moves: 0 },
        };

        // A failure stays a problem until a run has succeeded.
        let status = views.backup_status(schedule, now_ms());
        let last = status.last();
        let result = BackupResult {
            run: last.map_or(0, |last| last.run).saturating_add(1),
            requests: last.map_or(0, |last| last.requests),
            started_ms: now_ms(),
            ended_ms: None,
            success: status.last_success().cloned(),
            failure: last.and_then(|last| last.failure.clone()),
            cleanup_failure: last.and_then(|last| last.cleanup_failure.clone()),
            mark: status.result_of(about.id).and_then(|own| own.mark.clone()),
            ..BackupResult::empty(schedule.id, about.id)
        };

        Some(Self {
            node: node.clone(),
            requests: schedule.requests,
            spec: schedule.spec.clone(),
            restic,
            origin: Origin { cluster: node.cluster_id(), node: about.name.to_string(), volume },
            result,
            paused_ms: 0,
            memory_of_state: Memory::of_state(&status, about.id),
            source: None,
        })
    }

    pub(super) async fn run_and_record(mut self) {
        if !record(&self.node, &self.result).await {
            return;
        }

        self.restic = self.node.cached(self.restic);
        match self.back_up().await {
            Ok(success) => {
                tracing::info!(snapshot = success.snapshot, bytes = success.bytes, "saved a backup");
                self.result.success = Some(success);
                self.result.failure = None;
                self.result.skips_retry = false;
            }
            Err(error) => self.result.failure = Some(failure(&self.node, self.result.failure.as_ref(), &error)),
        }

        self.result.ended_ms = Some(now_ms());
        self.result.requests = self.requests;
        record(&self.node, &self.result).await;
    }

    async fn back_up(&mut self) -> anyhow::Result<BackupSuccess> {
        // The last run may have failed because the repository is full, so this comes before anything is written.
        if self.result.failure.is_some()
            && let Err(error) = self.make_room().await
        {
            tracing::info!(%error, "cannot clean up the repository after a failed backup");
        }

        // No task is paused for a repository that cannot be written.
        let catalog = self.restic.writable_catalog().await.context("cannot open the repository")?;
        if let Some(newer) = catalog.successor_of(&self.origin) {
            bail!("this copy is outdated, because node {} has taken over the volume", newer.origin.node);
        }

        let (position, Contents { archive, manifest, omissions }) = self.capture(&catalog).await?;
        let saved = self.restic.save(&self.origin, &position, archive, &manifest, || self.check_current()).await;
        let saved = saved.inspect_err(|_| self.restic.discard_cache())?;
        let snapshot = short(&saved.ids[0]);

        // This comes before the retention, because an incomplete backup must not displace a complete backup.
        ensure!(omissions.is_empty(), "snapshot {snapshot} lacks {}", omissions.join(", "));

        let cleaned = self.clean_up(catalog, &position, &saved).await;
        let previous = self.result.cleanup_failure.take();
        if let Err(error) = cleaned {
            self.result.cleanup_failure = Some(failure(&self.node, previous.as_ref(), &error));
        }

        // This comes last, so that the run also fails if the cleanup has removed the new backup.
        ensure!(self.restic.has(&saved).await?, "the repository has lost the new snapshot {snapshot}");
        Ok(BackupSuccess {
            snapshot,
            started_ms: self.result.started_ms,
            bytes: saved.bytes,
            paused_ms: self.paused_ms,
        })
    }

    /// Captures the data, and stores the mark of its backup. The mark comes before the upload, because after a crash,
    /// a backup that the data does not remember would look like the backup of newer data.
    async fn capture(&mut self, catalog: &Catalog) -> anyhow::Result<(Position, Contents)> {
        let Some(name) = self.spec.volume.clone() else {
            let fresh = lineage::first_branch(&self.origin.cluster);
            let position = self.position(&self.memory_of_state.clone(), catalog, fresh)?;
            let contents = state::capture(&self.node).await?;
            self.result.mark = Some(position.mark.clone());
            record(&self.node, &self.result).await;
            return Ok((position, contents));
        };

        let mut source = Source::find(&self.node, &name, self.origin.volume, &self.spec.target)?;
        let position = self.position(&source.memory(), catalog, lineage::random_name())?;

        // A copy that has failed has usually used up its pause, and would do so again.
        self.result.skips_retry = self.spec.pause_ms.is_some();
        let (contents, paused_ms) = source.capture(self.spec.pause_ms, &position.mark).await?;
        self.result.skips_retry = paused_ms > HARMLESS_PAUSE_MS;
        self.paused_ms = paused_ms;
        self.source = Some(source);
        Ok((position, contents))
    }

    /// Returns the position of the new backup.
    ///
    /// A restored machine has usually missed a backup, which is due as soon as it starts. That one run is left out,
    /// so that the operator can restore the newer data before the old data starts a branch.
    fn position(&mut self, memory: &Memory, catalog: &Catalog, fresh: String) -> anyhow::Result<Position> {
        let position = memory.next(catalog, &self.origin, fresh);
        let is_requested = self.requests > self.result.requests;

        if let Some(newer) = memory.left_behind(catalog, &position)
            && !is_requested
            && self.result.failure.is_none()
        {
            self.result.skips_retry = true;
            bail!(
                "the data has gone back to before snapshot {}: restore that backup, or the next backup starts a branch",
                newer.short_id()
            );
        }
        Ok(position)
    }

    fn check_current(&self) -> anyhow::Result<()> {
        self.source.as_ref().map_or(Ok(()), Source::check_current)
    }

    /// Records the branches, and applies the retention or says why that has to wait for a later run.
    async fn clean_up(&self, before: Catalog, position: &Position, saved: &Saved) -> anyhow::Result<()> {
        let keep = retention(&self.node.cluster().views(), self.result.schedule);
        let removes = keep.as_ref().is_ok_and(|keep| *keep != Retention::default());

        // The upload may have taken hours. The earlier list is enough if this backup has continued the only branch.
        let is_plain = before.tips().all(|tip| tip.mark().branch == position.mark.branch);
        let catalog = if removes || !is_plain { self.restic.catalog().await? } else { before };
        findings::record_branches(&self.node, self.result.schedule, &catalog).await;

        let keep = keep.context("they are kept until a later backup")?;
        if removes {
            catalog.check_complete()?;
            self.check_current()?;
            let branch = &catalog.find(&saved.ids[0])?.mark().branch;
            let policy = Policy { keep, now_ms: now_ms(), has_next: false };
            let expired: Vec<&Backup> = retention::expired(&catalog, branch, &self.origin.cluster, policy).collect();
            let forgotten = self.restic.forget(&catalog, &self.origin.cluster, &expired).await;
            forgotten.inspect_err(|_| self.restic.discard_cache())?;
        }
        Ok(())
    }

    /// Removes what a failed run has left, and applies a retention that an operator has lowered to make room.
    async fn make_room(&self) -> anyhow::Result<()> {
        self.restic.unlock().await?;
        let keep = retention(&self.node.cluster().views(), self.result.schedule)?;
        if keep == Retention::default() {
            return Ok(());
        }

        // A failed run can have saved the cluster's state without an image. That must not displace complete backups.
        let catalog = self.restic.catalog().await?;
        let mut expired = Vec::new();
        if let Some(name) = &self.spec.volume {
            let memory = Source::find(&self.node, name, self.origin.volume, &self.spec.target)?.memory();
            let branch = memory.next(&catalog, &self.origin, lineage::random_name()).mark.branch;
            let policy = Policy { keep, now_ms: now_ms(), has_next: false };
            expired.extend(retention::expired(&catalog, &branch, &self.origin.cluster, policy));
        }

        if !self.restic.forget(&catalog, &self.origin.cluster, &expired).await? {
            self.restic.prune().await?;
        }
        Ok(())
    }
}

/// Returns the retention that this node may apply now. A run can take hours, so its own copy may be outdated.
///
/// A node in doubt may have missed a longer retention, or have given its backups wrong times.
fn retention(views: &Views, schedule: ObjectId) -> Result<Retention, Obstacle> {
    let current = views.backups.schedules.iter().find(|current| current.id == schedule);
    let Some(current) = current.filter(|current| current.spec.keep != Retention::default()) else {
        return Ok(Retention::default());
    };

    let keep = current.spec.keep;
    let has_periods = keep != Retention { last: keep.last, ..Retention::default() };
    if let Some(doubt) = views.knowledge.doubt(if has_periods { Step::ByClock } else { Step::Deletion }) {
        return Err(Obstacle::Doubt(doubt));
    }
    if views.backup_status(current, now_ms()).findings().error.is_some() {
        return Err(Obstacle::Damaged);
    }
    Ok(keep)
}

/// The reason why no backup may be removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Obstacle {
    #[error(transparent)]
    Doubt(Doubt),
    /// New backups reuse the damaged pieces, so an older backup may be the only intact one.
    #[error("the last verification has failed, so new backups may be damaged too")]
    Damaged,
}

/// Records the failure of a run that a previous daemon has started.
pub(super) async fn record_interrupted(node: &BackupAccess, mut result: BackupResult) {
    result.failure = Some(failure(node, result.failure.as_ref(), &anyhow!("the node stopped during the backup")));
    result.ended_ms = Some(now_ms());
    record(node, &result).await;
}

fn failure(node: &BackupAccess, previous: Option<&BackupFailure>, error: &anyhow::Error) -> BackupFailure {
    BackupFailure {
        error: node.describe_error(error),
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
    use shoal_cluster::intent::model::object::ObjectName;
    use shoal_cluster::knowledge::ClockCheck;
    use shoal_cluster::knowledge::Coverage;

    use super::*;

    #[test]
    fn node_in_doubt_removes_no_backup() {
        let id = ObjectId([1; 16]);
        let keep = Retention { daily: 1, ..Retention::default() };
        let target = ObjectName::new("a").unwrap();
        let spec = BackupSpec {
            target,
            volume: None,
            cron: "@daily".into(),
            timezone: None,
            keep,
            pause_ms: None,
            verify_ms: None,
        };
        let mut views = shoal_engine::testing::views();
        views.backups.schedules =
            [BackupSchedule { id, spec, since_ms: 0, requests: 1, known_slots: 0 }].into_iter().collect();
        assert_eq!(retention(&views, id), Ok(keep));

        views.knowledge.state = Coverage::Partial;
        assert_eq!(retention(&views, id), Err(Obstacle::Doubt(Doubt::NoMajority)));

        views.knowledge.state = Coverage::Managers;
        views.knowledge.clock_check = ClockCheck::Ahead;
        assert_eq!(retention(&views, id), Err(Obstacle::Doubt(Doubt::ClockDisagrees)));
    }
}
