//! Opens the repository that an operator has selected, and lists its backups.

use std::collections::BTreeSet;

use anyhow::Context;
use shoal_api::backups::{Retention, Selection, ShownSnapshot, subject};
use shoal_api::timestamp::now_ms;
use shoal_cluster::ObjectId;

use super::BackupAccess;
use super::catalog::{Backup, Catalog};
use super::restic::Restic;
use super::retention::{self, Policy};
use super::setup::{check_ready, volume_of};
use super::target::Target;

/// The context of an error whose cause is known to be a missing repository.
#[derive(Debug, thiserror::Error)]
#[error("the repository does not exist")]
pub struct NoRepository;

/// A repository with its catalog.
pub(super) struct Opened {
    pub(super) target: Target,
    pub(super) restic: Restic,
    pub(super) catalog: Catalog,
    /// The schedule with which this cluster writes to the repository.
    pub(super) schedule: Option<ObjectId>,
}

impl Opened {
    pub(super) async fn of(node: &BackupAccess, selection: &Selection) -> anyhow::Result<Self> {
        let cluster = node.cluster();
        check_ready(cluster)?;

        let views = cluster.views();
        let volume = volume_of(selection)?;
        let target = Target::select(cluster, &views, selection.target.as_deref(), volume.as_ref())?;
        let restic = node.cached(target.repository(volume.as_ref()));
        let catalog = match restic.catalog().await {
            Err(error) if target.lacks(&restic, &error).await => Err(error.context(NoRepository)),
            other => other,
        };
        let catalog =
            catalog.with_context(|| format!("cannot list the backups of {}", subject(selection.volume.as_deref())))?;

        let mut schedules = views.backups.schedules.iter();
        let schedule = schedules.find(|one| one.spec.volume == volume && one.spec.target == target.name);
        Ok(Self { target, restic, catalog, schedule: schedule.map(|schedule| schedule.id) })
    }
}

/// Lists the complete backups, each branch from its oldest backup on, and says which of them `keep` would remove.
pub async fn snapshots(
    node: &BackupAccess,
    selection: &Selection,
    keep: Retention,
) -> anyhow::Result<Vec<ShownSnapshot>> {
    let Opened { catalog, schedule, .. } = Opened::of(node, selection).await?;
    if catalog.backups().next().is_none() {
        catalog.check_complete()?;
    }

    // Without a last backup, the next one may continue any of this cluster's branches.
    let cluster = node.cluster_id();
    let last = schedule.and_then(|schedule| catalog.find(&node.last_snapshot(schedule)?).ok());
    let open = catalog.open_tips();
    let continued = last.map_or_else(|| open.clone(), |last| vec![last]);

    let policy = Policy { keep, now_ms: now_ms(), has_next: true };
    let expired = continued.iter().flat_map(|tip| retention::expired(&catalog, &tip.mark().branch, &cluster, policy));
    let expired: BTreeSet<&String> = expired.map(|backup| &backup.archive).collect();

    // Scripts take the last line for the newest backup.
    let mut tips: Vec<&Backup> = catalog.tips().collect();
    tips.sort_by_key(|tip| (open.contains(tip), tip.time_ms));
    let backups = tips.into_iter().flat_map(|tip| catalog.branch(&tip.mark().branch));

    let shown = backups.map(|backup| ShownSnapshot {
        id: backup.short_id(),
        time_ms: backup.time_ms,
        bytes: backup.bytes,
        node: backup.origin.node.clone(),
        cluster: backup.origin.cluster.clone(),
        is_own_cluster: backup.origin.cluster == cluster,
        branch: backup.mark().branch.clone(),
        is_newest: open.contains(&backup),
        would_expire: expired.contains(&backup.archive),
        unreadable_files: catalog.unreadable.len(),
    });
    Ok(shown.collect())
}
