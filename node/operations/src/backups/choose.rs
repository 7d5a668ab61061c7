//! Records an operator's choice between the branches of a repository.

use anyhow::Context;
use shoal_api::backups::Selection;
use shoal_cluster::ObjectId;

use super::catalog::{Backup, Catalog};
use super::choice::Choice;
use super::inspect::Opened;
use super::restic::Restic;
use super::{BackupAccess, findings};

/// Chooses the branch of a backup, or else of the schedule's last backup. Returns the ID of its newest backup.
pub async fn branch(node: &BackupAccess, selection: &Selection, snapshot: Option<String>) -> anyhow::Result<String> {
    let Opened { restic, catalog, schedule, .. } = Opened::of(node, selection).await?;
    catalog.check_complete()?;

    let last = schedule.and_then(|schedule| node.last_snapshot(schedule));
    let id = snapshot.or(last).context("no schedule has made a backup yet: name a backup with --snapshot")?;
    let backup = catalog.find(&id)?;
    record(node, &restic, &catalog, backup, None, schedule).await?;
    Ok(catalog.tip_of(backup).short_id())
}

/// Stores a choice, unless there is nothing to choose, and ends the problem of the schedule. See [`Choice::new`].
pub(super) async fn record(
    node: &BackupAccess,
    restic: &Restic,
    catalog: &Catalog,
    backup: &Backup,
    successor: Option<&str>,
    schedule: Option<ObjectId>,
) -> anyhow::Result<()> {
    if successor.is_some() || catalog.open_tips() != [catalog.tip_of(backup)] {
        restic.save_choice(&Choice::new(catalog, backup, successor)).await.context("cannot write to the repository")?;
    }
    if let Some(schedule) = schedule {
        findings::record(node, schedule, |findings| findings.branches = 1).await;
    }
    Ok(())
}
