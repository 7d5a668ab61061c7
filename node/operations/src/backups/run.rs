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
use shoal_engine::tasks::Capture;
use tokio::sync::OwnedRwLockReadGuard;

use super::capture::{Captured, Ticket, pause_max_of};
use super::catalog::{Catalog, Origin, Position, short};
use super::choice::Choice;
use super::lineage::{self, Memory};
use super::repository::Contents;
use super::restic::Restic;
use super::retention::{self, Policy};
use super::volume::Source;
use super::{BackupAccess, coverage, findings, state};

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
    /// What the cluster's state remembered before this run began to change its result.
    memory_of_state: Memory,
}

impl Run {
    /// Returns `None` until this node knows the schedule's volume.
    pub(super) fn new(
        node: &BackupAccess,
        views: &Views,
        schedule: &BackupSchedule,
        restic: Restic,
        follows_change: bool,
    ) -> Option<Self> {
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
            state_digest: last.and_then(|last| last.state_digest),
            ..BackupResult::empty(schedule.id, about.id)
        };

        Some(Self {
            node: node.clone(),
            requests: schedule.requests,
            spec: schedule.spec.clone(),
            restic,
            origin: Origin { cluster: node.cluster_id(), node: about.name.to_string(), volume, follows_change },
            result,
            memory_of_state: Memory::of_state(&status, about.id),
        })
    }

    pub(super) async fn run_and_record(mut self, ticket: Ticket) {
        if !record(&self.node, &self.result).await {
            return;
        }

        self.restic = self.node.cached(self.restic);
        match self.back_up(ticket).await {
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

    async fn back_up(&mut self, ticket: Ticket) -> anyhow::Result<BackupSuccess> {
        // The volume can have become a share since it was scheduled. Its directory then has only outdated data.
        if let Some(name) = &self.spec.volume {
            coverage::check_supported(&self.node.cluster().views(), name)?;
        }
        self.note_state();

        // The last run may have failed because the repository is full, so this comes before anything is written.
        if self.result.failure.is_some()
            && let Err(error) = self.make_room().await
        {
            tracing::info!(%error, "cannot clean up the repository after a failed backup");
        }

        // No task is paused for a repository that cannot be written.
        let catalog = self.restic.writable_catalog().await.context("cannot open the repository")?;
        if let Some(newer) = catalog.successor_of(&self.origin, self.node.cluster().views().knowledge) {
            bail!("this copy is outdated, because node {} has taken over the volume", newer.origin.node);
        }

        let mut unscheduled = Vec::new();
        if self.spec.volume.is_none() {
            unscheduled = coverage::extend(&self.node, &self.spec.target).await;
            self.note_state();
        }

        let (position, Captured { contents, paused_ms, source, .. }) = self.capture(&catalog, ticket).await?;
        let Contents { archive, manifest, mut omissions } = contents;
        omissions.extend(unscheduled);
        let saved = self.restic.save(&self.origin, &position, archive).await;
        let saved = saved.inspect_err(|_| self.restic.discard_cache())?;
        let snapshot = short(&saved.id);

        // A restore that is running decides whether this data is still current, and may be reading an old backup.
        let _no_restore = self.exclude_restores().await;
        source.as_ref().map_or(Ok(()), Source::check_current)?;
        let manifest = self.restic.complete(&self.origin, &position, &saved, &manifest).await?;

        // This comes before the retention, because an incomplete backup must not displace a complete backup.
        ensure!(omissions.is_empty(), "snapshot {snapshot} lacks {}", omissions.join(", "));

        // The upload may have taken hours. The earlier list is enough if this backup has continued the only branch,
        // and nothing will be removed.
        let keep = retention(&self.node.cluster().views(), self.result.schedule);
        let removes = keep.is_ok_and(|keep| keep != Retention::default());
        let is_plain = catalog.tips().all(|tip| tip.mark().branch == position.mark.branch);
        let catalog = if is_plain && !removes {
            self.restic.extended(catalog, &[saved.id.clone(), manifest]).await?
        } else {
            self.restic.catalog().await?
        };
        let catalog = self.choose_imported(catalog, &saved.id, source.as_ref()).await?;
        let backup = catalog.find(&saved.id).context("the repository has lost the new backup")?;
        findings::record_branches(&self.node, self.result.schedule, &catalog).await;

        let cleaned = self.clean_up(&catalog, &backup.mark().branch, keep, source.as_ref()).await;
        let previous = self.result.cleanup_failure.take();
        if let Err(error) = cleaned {
            self.result.cleanup_failure = Some(failure(&self.node, previous.as_ref(), &error));
        }
        Ok(BackupSuccess { snapshot, started_ms: self.result.started_ms, bytes: saved.bytes, paused_ms })
    }

    /// Chooses the branch that imported contents have just started. The operator has decided that with the import,
    /// unless another cluster uses the repository too.
    async fn choose_imported(&self, catalog: Catalog, id: &str, source: Option<&Source>) -> anyhow::Result<Catalog> {
        let Ok(backup) = catalog.find(id) else { return Ok(catalog) };
        let is_first =
            backup.mark().number == 1 && source.and_then(Source::imported_branch) == Some(&backup.mark().branch);
        let open = catalog.open_tips();
        let is_own = open.iter().all(|tip| tip.origin.cluster == self.origin.cluster);
        if !is_first || !is_own || open.len() < 2 || catalog.check_complete().is_err() {
            return Ok(catalog);
        }

        self.restic.save_choice(&Choice::new(&catalog, backup, None)).await?;
        self.restic.catalog().await
    }

    /// Remembers which state this run tries to save. It comes before the capture, so that no change is missed.
    fn note_state(&mut self) {
        if self.spec.volume.is_none() {
            let cluster = self.node.cluster();
            self.result.state_digest = state::digest(cluster, &cluster.views()).or(self.result.state_digest);
        }
    }

    /// Captures the data, and stores the mark of its backup. The mark comes before the upload, because after a crash,
    /// a backup that the data does not remember would look like the backup of newer data.
    async fn capture(&mut self, catalog: &Catalog, ticket: Ticket) -> anyhow::Result<(Position, Captured)> {
        let source = self.source().await?;
        let mut position = match &source {
            Some(source) => {
                let fresh = source.imported_branch().cloned().unwrap_or_else(lineage::random_name);
                self.position(&source.memory(), catalog, fresh)?
            }
            None => {
                let fresh = lineage::first_branch(&self.origin.cluster);
                self.position(&self.memory_of_state.clone(), catalog, fresh)?
            }
        };

        let captured = ticket.redeem(self.spec.clone(), source, position.mark.clone()).await;
        let paused_ms = captured.as_ref().map_or_else(Capture::paused_ms_before, |captured| captured.paused_ms);
        // A copy that has used up its pause would do so again.
        let has_timed_out = captured.is_err() && u128::from(paused_ms) >= pause_max_of(&self.spec).as_millis();
        self.result.skips_retry = has_timed_out || paused_ms > HARMLESS_PAUSE_MS;

        let captured = captured?;
        position.mark.token.clone_from(&captured.token);

        if captured.source.is_none() {
            self.result.mark = Some(position.mark.clone());
            record(&self.node, &self.result).await;
        }
        Ok((position, captured))
    }

    async fn source(&self) -> anyhow::Result<Option<Source>> {
        let Some(name) = &self.spec.volume else { return Ok(None) };
        Source::find(&self.node, name, self.origin.volume, &self.spec.target).await.map(Some)
    }

    /// Waits until the volume is not being restored. No restore begins until the result is dropped.
    async fn exclude_restores(&self) -> Vec<OwnedRwLockReadGuard<()>> {
        self.node.volumes.volumes.backup_gates.enter(&self.spec.volume.iter().cloned().collect()).await
    }

    /// Returns the position of the new backup.
    ///
    /// A restored machine has usually missed a backup, which is due as soon as it starts. That one run is left out,
    /// so that the operator can restore the newer data before the old data starts a branch.
    fn position(&mut self, memory: &Memory, catalog: &Catalog, fresh: String) -> anyhow::Result<Position> {
        let position = memory.next(catalog, &self.origin, fresh);
        let is_requested = self.requests > self.result.requests;

        if let Some(newer) = memory.left_behind(catalog, &self.origin.cluster, &position)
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

    /// Applies the retention, or says why that has to wait for a later run.
    async fn clean_up(
        &self,
        catalog: &Catalog,
        branch: &str,
        keep: Result<Retention, Obstacle>,
        source: Option<&Source>,
    ) -> anyhow::Result<()> {
        let keep = keep.context("they are kept until a later backup")?;
        if keep == Retention::default() {
            return Ok(());
        }

        catalog.check_complete()?;
        source.map_or(Ok(()), Source::check_current)?;
        self.restic.forget(&self.expired(catalog, branch, keep)).await
    }

    /// Returns the IDs of the snapshots that a retention removes from a branch.
    fn expired<'a>(&self, catalog: &'a Catalog, branch: &str, keep: Retention) -> Vec<&'a str> {
        let policy = Policy { keep, now_ms: now_ms(), has_next: false };
        let expired = retention::expired(catalog, branch, &self.origin.cluster, policy);
        expired.flat_map(|backup| [backup.manifest.as_str(), backup.archive.as_str()]).collect()
    }

    /// Removes what the failed run has left, and applies a retention that an operator has lowered to make room.
    async fn make_room(&self) -> anyhow::Result<()> {
        self.restic.unlock().await?;
        let _no_restore = self.exclude_restores().await;
        let keep = retention(&self.node.cluster().views(), self.result.schedule)?;
        if keep == Retention::default() {
            return Ok(());
        }

        let catalog = self.restic.catalog().await?;
        catalog.check_complete()?;

        // A failed run can have saved the cluster's state without an image. That must not displace complete backups.
        let mut ids = Vec::new();
        let mut last_mark = self.memory_of_state.own.clone();
        if let Some(source) = self.source().await? {
            let memory = source.memory();
            let branch = memory.next(&catalog, &self.origin, lineage::random_name()).mark.branch;
            ids = self.expired(&catalog, &branch, keep);
            last_mark = memory.own;
        }

        // If the run has failed before its capture, the mark still names the last success.
        if let Some(archive) = last_mark.and_then(|mark| catalog.interrupted(&mark))
            && self.result.success.as_ref().is_none_or(|success| success.snapshot != short(&archive.id))
        {
            ids.push(&archive.id);
        }

        if ids.is_empty() { self.restic.prune().await } else { self.restic.forget(&ids).await }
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
            coverage: Default::default(),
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
