//! Lists the backups of a volume or of the cluster's state.

use std::collections::BTreeSet;

use anyhow::ensure;
use shoal_api::backups::{Retention, Selection, ShownSnapshot};
use shoal_api::timestamp::now_ms;

use super::BackupAccess;
use super::catalog::{Backup, short};
use super::history::{History, Opened};
use super::retention::{self, Policy};
use super::setup::{check_ready, volume_of};
use super::target::{NO_TARGET, Target};

/// The maximum number of unpaired snapshots that a list names for each target.
const UNPAIRED_MAX: usize = 5;

/// The context of an error whose cause is known to be a missing repository.
#[derive(Debug, thiserror::Error)]
#[error("the repository does not exist")]
pub struct NoRepository;

/// Lists the complete backups in the selected target or in all targets, each branch from its oldest backup on. It says
/// which of them `keep` would remove.
pub async fn snapshots(
    node: &BackupAccess,
    selection: &Selection,
    keep: Retention,
) -> anyhow::Result<Vec<ShownSnapshot>> {
    let cluster = node.cluster();
    check_ready(cluster)?;

    let volume = volume_of(selection)?;
    let views = cluster.views();
    let names = selection.target.as_deref().map_or_else(|| Target::names(&views, volume.as_ref()), |name| vec![name]);
    ensure!(!names.is_empty(), NO_TARGET);
    let targets = names.into_iter().map(|name| Target::select(cluster, &views, Some(name), None));
    let targets = targets.collect::<anyhow::Result<_>>()?;
    let history = History::read(node, targets, volume).await;

    let mut lists = Vec::new();
    for opened in history.into_complete()? {
        lists.push(list(node, &opened, keep)?);
    }
    // Scripts take the last line for the newest backup.
    lists.sort_by_key(|list| list.last().map(|last| last.time_ms));
    Ok(lists.concat())
}

fn list(node: &BackupAccess, opened: &Opened, keep: Retention) -> anyhow::Result<Vec<ShownSnapshot>> {
    let Opened { target, catalog, schedule, .. } = opened;
    if catalog.backups().next().is_none() {
        catalog.check_complete()?;
    }

    // Without a last backup, the next one may continue any of this cluster's branches.
    let cluster = node.cluster_id();
    let last = schedule.and_then(|schedule| catalog.find(&node.last_snapshot(schedule)?).ok());
    let open = catalog.open_tips();
    let continued = last.map_or_else(|| open.clone(), |last| vec![last]);

    let policy = Policy { keep, now_ms: now_ms(), has_next: true };
    let expired = continued.iter().flat_map(|tip| retention::expired(catalog, &tip.mark().branch, &cluster, policy));
    let expired: BTreeSet<&String> = expired.map(|backup| &backup.archive).collect();

    let mut unpaired: Vec<String> = catalog.unpaired().take(UNPAIRED_MAX).map(|one| short(&one.id)).collect();
    let mut tips: Vec<&Backup> = catalog.tips().collect();
    tips.sort_by_key(|tip| (open.contains(tip), tip.time_ms));
    let backups = tips.into_iter().flat_map(|tip| catalog.branch(&tip.mark().branch));

    let shown = backups.map(|backup| ShownSnapshot {
        id: backup.short_id(),
        target: target.name.to_string(),
        time_ms: backup.time_ms,
        bytes: backup.bytes,
        node: backup.origin.node.clone(),
        cluster: backup.origin.cluster.clone(),
        is_own_cluster: backup.origin.cluster == cluster,
        branch: backup.mark().branch.clone(),
        is_newest: open.contains(&backup),
        would_expire: expired.contains(&backup.archive),
        unreadable_files: catalog.unreadable.len(),
        unpaired: std::mem::take(&mut unpaired),
    });
    Ok(shown.collect())
}
