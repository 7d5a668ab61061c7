//! Records an operator's choice between the branches of a repository.

use anyhow::{Context, ensure};
use shoal_api::backups::Selection;
use shoal_cluster::intent::model::service::container::VolumeName;

use super::catalog::Backup;
use super::choice::{Choice, Fork};
use super::destination::copy_on;
use super::history::Opened;
use super::lineage::covers;
use super::setup::{check_ready, volume_of};
use super::target::Target;
use super::{BackupAccess, findings};

/// Chooses the branch of a backup, or else of the schedule's last backup. Returns the ID of its newest backup.
pub async fn branch(node: &BackupAccess, selection: &Selection, snapshot: Option<String>) -> anyhow::Result<String> {
    let cluster = node.cluster();
    check_ready(cluster)?;

    let volume = volume_of(selection)?;
    let target = Target::select(cluster, &cluster.views(), selection.target.as_deref(), volume.as_ref())?;
    let opened = Opened::of(node, target, volume.as_ref()).await?;
    let Opened { catalog, schedule, .. } = &opened;
    catalog.check_complete()?;

    let last = schedule.and_then(|schedule| node.last_snapshot(schedule));
    let means_current_data = snapshot.is_none();
    let id = snapshot.or(last).context("no schedule has made a backup yet: name a backup with --snapshot")?;
    let backup = catalog.find(&id)?;
    if means_current_data && let Some(name) = volume {
        check_descends(node, &name, catalog.tip_of(backup)).await?;
    }

    record(node, &opened, backup, None).await?;
    Ok(catalog.tip_of(backup).short_id())
}

/// Fails if a volume was replaced since its last backup, so that its data has no branch yet.
async fn check_descends(node: &BackupAccess, name: &VolumeName, tip: &Backup) -> anyhow::Result<()> {
    let holder = node.cluster().views().volumes.get(name).copied();
    let holder = holder.with_context(|| format!("the cluster has no volume {name}: name a backup with --snapshot"))?;
    let marks = copy_on(node, name, holder).await?.backups.unwrap_or_default();

    ensure!(
        !tip.is_marked() || marks.values().any(|mark| covers(mark, tip)),
        "the current data of volume {name} has no backup yet: run `shoal backup run {name}` first, or name a backup \
         with --snapshot"
    );
    Ok(())
}

/// Stores a choice, unless there is nothing to choose, and ends the problem of the schedule. See [`Choice::new`].
pub(super) async fn record(
    node: &BackupAccess,
    opened: &Opened,
    backup: &Backup,
    fork: Option<Fork<'_>>,
) -> anyhow::Result<()> {
    let Opened { restic, catalog, schedule, .. } = opened;
    let tip = catalog.tip_of(backup);
    if fork.is_some() || catalog.open_tips() != [tip] || catalog.is_replaced(tip) {
        restic.save_choice(&Choice::new(catalog, backup, fork)).await.context("cannot write to the repository")?;
    }
    if let Some(schedule) = schedule {
        findings::record(node, *schedule, |findings| findings.branches = 1).await;
    }
    Ok(())
}
